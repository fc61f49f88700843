//! The membership and version part of [`super::model`]. It is deliberately simple and shares only types with the
//! server.

use std::collections::{BTreeMap, BTreeSet};

use conclave_state::{
    error::Error,
    members::{Joined, Member},
    state::Reply,
    version::{AgreedVersions, Version},
};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};

/// A Raft configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    pub voters: BTreeSet<MemberId>,
    pub learners: BTreeSet<MemberId>,
    /// The old voters of a joint configuration, whose majority is also needed.
    pub outgoing: BTreeSet<MemberId>,
}

impl Config {
    /// Whether these are enough to elect and to commit.
    pub fn is_quorum(&self, of: impl Fn(&MemberId) -> bool) -> bool {
        let max = |set: &BTreeSet<MemberId>| set.iter().filter(|one| of(one)).count() > set.len() / 2;
        max(&self.voters) && (self.outgoing.is_empty() || max(&self.outgoing))
    }

    /// Checks exhaustively that every quorum of `self` intersects every quorum of `other`.
    #[must_use]
    pub fn intersects(&self, other: &Self) -> bool {
        let sets = [&self.voters, &self.outgoing, &other.voters, &other.outgoing];
        let all: Vec<_> = sets.into_iter().flatten().collect::<BTreeSet<_>>().into_iter().collect();
        let index = |one: &MemberId| all.binary_search(&one).expect("the member is in the list");
        (0_u32..1 << all.len()).all(|some| {
            let is_in = |one: &MemberId| some & 1 << index(one) != 0;
            !(self.is_quorum(is_in) && other.is_quorum(|one| !is_in(one)))
        })
    }
}

/// The member table, Raft configuration and agreed versions.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    pub members: BTreeMap<MemberId, Member>,
    pub removed: BTreeSet<MemberId>,
    pub config: Config,
    pub agreed: AgreedVersions,
    /// Each member's last reported feature level.
    levels: BTreeMap<MemberId, u32>,
}

impl Default for Table {
    fn default() -> Self {
        Self {
            members: BTreeMap::new(),
            removed: BTreeSet::new(),
            config: Config::default(),
            agreed: AgreedVersions::FIRST,
            levels: BTreeMap::new(),
        }
    }
}

impl Table {
    #[must_use]
    pub fn of(initial_members: &[Member]) -> Self {
        let members: BTreeMap<_, _> = initial_members.iter().map(|member| (member.id, member.clone())).collect();
        let config = Config { voters: members.keys().copied().collect(), ..Config::default() };
        Self { members, config, ..Self::default() }
    }

    #[must_use]
    pub fn list(&self) -> Vec<Member> {
        self.members.values().cloned().collect()
    }

    fn listed(&self) -> Result<Reply, Error> {
        Ok(Reply::Members(self.list()))
    }

    /// Applies a command. `of_raft`: the entry is a Raft configuration change. `own_term`: it was proposed in the
    /// entry's term.
    pub(super) fn apply(&mut self, kind: &Kind, of_raft: bool, own_term: bool) -> Result<Reply, Error> {
        match kind {
            Kind::MemberPublish(r) => {
                let member = self.members.get_mut(&MemberId(r.id)).ok_or(Error::MemberNotFound)?;
                (member.name, member.client_urls) = (r.name.clone(), r.client_urls.clone());
                Ok(Reply::Done)
            }
            Kind::MemberVersion(r) if self.members.contains_key(&MemberId(r.member)) => {
                self.levels.insert(MemberId(r.member), r.level);
                Ok(Reply::Done)
            }
            Kind::MemberVersion(_) => Err(Error::MemberNotFound),
            Kind::MemberUpdate(r) => {
                let id = self.find(r.id)?.id;
                self.free(id, &r.peer_urls)?;
                self.members.get_mut(&id).expect("found").peer_urls.clone_from(&r.peer_urls);
                self.listed()
            }
            Kind::MemberJoin(r) if !r.voter => {
                let id = self.find(r.id)?.id;
                if self.is_first_join(id, r)? {
                    self.members.get_mut(&id).expect("found").joined = Joined::As(r.incarnation);
                }
                self.listed()
            }
            Kind::ClusterVersion(_) | Kind::AgreedLevel(_) | Kind::Downgrade(_) => self.apply_version(kind, own_term),
            _ if !of_raft => Err(Error::NotCapable),
            Kind::MemberAdd(r) => self.add(r),
            Kind::MemberJoin(r) => self.join(r),
            Kind::MemberRemove(r) => self.remove(r),
            Kind::MemberPromote(r) => self.promote(r),
            Kind::MemberReplace(r) => self.replace(r),
            _ => unreachable!("only membership and version commands reach here"),
        }
    }

    /// The leader leaves the joint configuration.
    pub(super) fn leave(&mut self) {
        let gone: Vec<_> = self.config.outgoing.difference(&self.config.voters).copied().collect();
        self.config.outgoing.clear();
        gone.into_iter().for_each(|id| self.forget(id));
    }

    fn forget(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.removed.insert(id);
    }

    fn find(&self, id: u64) -> Result<&Member, Error> {
        self.members.get(&MemberId(id)).ok_or(Error::MemberNotFound)
    }

    fn free(&self, but: MemberId, urls: &[String]) -> Result<(), Error> {
        let mut others = self.members.values().filter(|member| member.id != but);
        let taken = others.any(|member| member.peer_urls.iter().any(|url| urls.contains(url)));
        if taken { Err(Error::PeerURLExist) } else { Ok(()) }
    }

    /// Voters as clients count them, without `but`: how many, and how many of them have started.
    fn voters(&self, but: MemberId) -> (usize, usize) {
        let voters = self.members.values().filter(|member| !member.learner && member.id != but);
        let started: Vec<_> = voters.map(|member| !member.name.is_empty()).collect();
        (started.len(), started.iter().filter(|started| **started).count())
    }

    /// Rejects changes during a joint configuration.
    fn single(&self) -> Result<(), Error> {
        if self.config.outgoing.is_empty() { Ok(()) } else { Err(Error::Unhealthy) }
    }

    fn add(&mut self, r: &entry::MemberAdd) -> Result<Reply, Error> {
        let id = MemberId(r.id);
        let (voters, started) = self.voters(MemberId(0));
        if r.strict && !r.learner && (voters, started) != (1, 1) && started <= voters.div_ceil(2) {
            return Err(Error::MemberNotEnoughStarted);
        }
        if self.removed.contains(&id) || id == MemberId(0) {
            return Err(Error::MemberNotFound);
        }
        if self.members.contains_key(&id) {
            return Err(Error::MemberExist);
        }
        self.free(id, &r.peer_urls)?;
        let learners =
            self.members.values().filter(|member| member.learner && member.read_replica == r.read_replica).count();
        if r.learner && learners >= r.max_learners as usize {
            return Err(if r.read_replica { Error::TooManyReadReplicas } else { Error::TooManyLearners });
        }
        self.single()?;
        self.config.learners.insert(id);
        let member = Member {
            learner: r.learner,
            read_replica: r.read_replica,
            joined: Joined::Unclaimed,
            ..Member::initial(id, r.peer_urls.clone())
        };
        self.members.insert(id, member);
        self.listed()
    }

    /// Validates a join and returns whether it is the member's first.
    fn is_first_join(&self, id: MemberId, r: &entry::MemberJoin) -> Result<bool, Error> {
        let member = &self.members[&id];
        match member.joined {
            Joined::Unclaimed if member.learner == r.voter => Err(Error::Unhealthy),
            Joined::Unclaimed if r.incarnation != 0 => Ok(true),
            Joined::As(known) if known == r.incarnation => Ok(false),
            _ => Err(Error::MemberExist),
        }
    }

    fn join(&mut self, r: &entry::MemberJoin) -> Result<Reply, Error> {
        let id = self.find(r.id)?.id;
        if self.is_first_join(id, r)? {
            self.gets_a_vote(id)?;
            self.members.get_mut(&id).expect("found").joined = Joined::As(r.incarnation);
        }
        self.listed()
    }

    fn gets_a_vote(&mut self, id: MemberId) -> Result<(), Error> {
        self.single()?;
        if !self.config.voters.insert(id) {
            return Err(Error::Unhealthy);
        }
        self.config.learners.remove(&id);
        Ok(())
    }

    fn remove(&mut self, r: &entry::MemberRemove) -> Result<Reply, Error> {
        let (id, learner) = (MemberId(r.id), self.find(r.id)?.learner);
        let (others, started) = self.voters(id);
        if !learner && (others == 0 || (r.strict && started <= others / 2)) {
            return Err(Error::MemberNotEnoughStarted);
        }
        self.single()?;
        if self.config.voters.iter().all(|voter| *voter == id) {
            return Err(Error::Unhealthy);
        }
        self.config.voters.remove(&id);
        self.config.learners.remove(&id);
        self.forget(id);
        self.listed()
    }

    fn promote(&mut self, r: &entry::MemberPromote) -> Result<Reply, Error> {
        let (id, learner) = (MemberId(r.id), self.find(r.id)?.learner);
        let (voters, started) = self.voters(MemberId(0));
        if self.members[&id].read_replica {
            return Err(Error::ReadReplicaCannotVote);
        }
        if r.not_ready {
            return Err(Error::LearnerNotReady);
        }
        if r.strict && started < voters.div_ceil(2) {
            return Err(Error::MemberNotEnoughStarted);
        }
        if !learner {
            return Err(Error::MemberNotLearner);
        }
        self.gets_a_vote(id)?;
        self.members.get_mut(&id).expect("found").learner = false;
        self.listed()
    }

    fn replace(&mut self, r: &entry::MemberReplace) -> Result<Reply, Error> {
        let (old, new) = (self.find(r.old)?, self.find(r.new)?);
        if new.read_replica {
            return Err(Error::ReadReplicaCannotVote);
        }
        if !new.learner || old.learner {
            return Err(Error::MemberNotLearner);
        }
        if r.not_ready {
            return Err(Error::LearnerNotReady);
        }
        self.single()?;
        let (old, new) = (old.id, new.id);
        if !self.config.voters.contains(&old) {
            return Err(Error::Unhealthy);
        }
        self.config.outgoing = self.config.voters.clone();
        self.config.voters.remove(&old);
        self.config.voters.insert(new);
        self.config.learners.remove(&new);
        self.members.get_mut(&new).expect("found").learner = false;
        self.listed()
    }

    /// Returns the highest feature level that all voters support, once each has reported its own.
    pub(crate) fn level_of_voters(&self) -> Option<u32> {
        let voters = self.members.values().filter(|member| !member.learner);
        voters.map(|voter| self.levels.get(&voter.id).copied()).min().flatten()
    }

    fn apply_version(&mut self, kind: &Kind, own_term: bool) -> Result<Reply, Error> {
        let version = |major, minor| Version { major, minor, patch: 0 };
        match kind {
            Kind::ClusterVersion(r) if own_term => self.agreed.cluster = Some(version(r.major, r.minor)),
            Kind::AgreedLevel(r) if own_term && self.level_of_voters() >= Some(r.level) => {
                self.agreed.level = self.agreed.level.max(r.level);
            }
            Kind::Downgrade(r) if r.enabled => {
                let cluster = self.agreed.cluster.ok_or(Error::ClusterVersionUnavailable)?;
                if (cluster.major, cluster.minor) != (r.major, r.minor + 1) {
                    return Err(Error::InvalidDowngradeTargetVersion);
                }
                if self.agreed.downgrade.is_some() {
                    return Err(Error::DowngradeInProcess);
                }
                self.agreed.downgrade = Some(version(r.major, r.minor));
            }
            Kind::Downgrade(_) => {
                self.agreed.downgrade.take().ok_or(Error::NoInflightDowngrade)?;
            }
            _ => {}
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(voters: &[u64], outgoing: &[u64]) -> Config {
        let set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        Config { voters: set(voters), learners: BTreeSet::new(), outgoing: set(outgoing) }
    }

    /// Quorums overlap after one change but not after two. A joint configuration overlaps both of its sides.
    #[test]
    fn quorums_overlap_when_one_voter_differs() {
        let three = config(&[1, 2, 3], &[]);
        assert!(
            three.intersects(&three)
                && three.intersects(&config(&[1, 2, 3, 4], &[]))
                && three.intersects(&config(&[1, 2], &[]))
        );
        assert!(!three.intersects(&config(&[1, 2, 3, 4, 5], &[])) && !three.intersects(&config(&[1], &[])));
        let (joint, after) = (config(&[1, 2, 4], &[1, 2, 3]), config(&[1, 2, 4], &[]));
        assert!(
            three.intersects(&joint) && joint.intersects(&after) && config(&[1], &[2]).intersects(&config(&[2], &[]))
        );
        assert!(!config(&[1], &[]).intersects(&config(&[2], &[])));
    }
}
