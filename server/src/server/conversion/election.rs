//! Elects the one member whose etcd data becomes the cluster's.
//!
//! An administrator migrates by stopping etcd and starting Conclave on each member's data directory. Each member then
//! runs this election before it starts Raft. The winner is the *source*. Its conversion is *committed* once the new
//! cluster commits its first entry.
//!
//! A member that sees a voter with a more up-to-date log votes for it, durably and only once. Votes pass along: if A votes for B and B
//! for C, then C has both. A member that has not voted wins when it has a majority.
//!
//! Each member's chain of votes ends at exactly one member, so two members cannot both have a majority. Nor can the
//! election get stuck in a split vote: if B and C each have a minority, the one with the older log can still vote for
//! the other, and its supporters follow.
//!
//! A vote goes only to a member of higher rank (`Ballot::rank`). The chains therefore have no cycles, and the winner's
//! log is at least as up to date as that of each supporter.
//!
//! Before it votes, a member *blocks* etcd: it writes a file that keeps etcd from starting in the directory. Its etcd
//! log thus cannot grow beyond the winner's afterwards. No member votes before a majority has started as Conclave, so
//! an administrator who gives up earlier can simply start etcd again.
//!
//! Each member publishes its state as a [`Ballot`] on its peer port, and polls the ballots of the others.

use std::{collections::BTreeSet, io::ErrorKind, time::Duration};

use conclave_net::tls::Dialer;
use conclave_node::{
    datadir::{Conversion, ConversionSource, DataDirError, etcd},
    startup::join::{JoinRequest, JoinResponse},
};
use conclave_offline::restore::EtcdDir;
use conclave_state::members::Member;
use conclave_storage::types::MemberId;
use futures::future::join_all;
use tokio::sync::watch;

use crate::peer::{
    self,
    announcement::{self, Announcement, Ballot},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// This member has won, and converts its own data.
    Convert,
    /// Start as a voter without data.
    Follow(ConversionSource),
    /// Ask this running member to admit the local one under its existing etcd ID. Learners do so, and all members of a
    /// cluster whose running members have no record of their conversion's source.
    Join(MemberId),
}

/// The responses of the other members to one round of requests.
#[derive(Default)]
struct Round {
    ballots: Vec<Ballot>,
    /// Each source, with the member that announced it.
    sources: Vec<(MemberId, ConversionSource)>,
    /// A member that has a leader but announces no source.
    serving: Option<MemberId>,
    /// For the log: why each member that is not serving sent no ballot.
    missing: Vec<String>,
}

/// Whether `members` are a majority of every set. There are several sets if a membership change may be uncommitted.
fn is_majority(members: &BTreeSet<MemberId>, voter_sets: &[BTreeSet<MemberId>]) -> bool {
    voter_sets.iter().all(|voters| 2 * voters.intersection(members).count() > voters.len())
}

impl Ballot {
    /// Orders members by how up to date their logs are: by the term and index of the last entry. The ID breaks ties.
    fn rank(&self) -> ((u64, u64), u64) {
        (self.log_end, self.member)
    }

    /// Returns the member to vote for now: the highest-ranked voter among `others`, if it outranks this member. Returns
    /// `None` if this member has already voted, or no majority is waiting yet.
    fn choose_vote(&self, others: &[Self]) -> Option<u64> {
        let best = others.iter().filter(|other| other.is_voter).max_by_key(|other| other.rank())?;
        // This member's list of voters may be outdated, so it is enough that `best` sees a majority.
        let has_majority = self.sees_majority || best.sees_majority;
        (self.vote.is_none() && has_majority && best.rank() > self.rank()).then_some(best.member)
    }

    /// Returns whether this member has not voted, and has a majority. Its supporters are itself, the members that voted
    /// for it, those that voted for one of them, and so on.
    fn has_won(&self, others: &[Self], voter_sets: &[BTreeSet<MemberId>]) -> bool {
        let mut supporters = BTreeSet::from([MemberId(self.member)]);

        // Each pass follows the votes one step further, and no chain is longer than the list.
        for _ in others {
            for other in others.iter().filter(|other| other.rank() < self.rank()) {
                if other.vote.is_some_and(|vote| supporters.contains(&MemberId(vote))) {
                    supporters.insert(MemberId(other.member));
                }
            }
        }
        self.is_voter && self.vote.is_none() && is_majority(&supporters, voter_sets)
    }

    /// Returns how to enter a cluster that other members already run, or `None` to continue the election.
    ///
    /// A committed source is always acceptable. An uncommitted one must list this member as a voter, and its log must
    /// be at least as up to date, or following it could lose acknowledged writes. The cases:
    ///
    /// - The best acceptable source lists this member as a voter: follow it.
    /// - It does not: join through the member that announced it.
    /// - No source is announced: join through a member that has a leader, if there is one.
    /// - Only unacceptable sources are announced: wait.
    fn way_to_enter(&self, round: &Round) -> Option<Outcome> {
        let is_voter = |source: &ConversionSource| source.voters.contains(&self.member);
        let is_acceptable = |source: &ConversionSource| {
            let is_up_to_date = source.log_end >= self.log_end;
            // A source that names this member is an attempt that it has abandoned.
            let is_abandoned = source.member == self.member;
            source.committed || (is_voter(source) && is_up_to_date && !is_abandoned)
        };
        let acceptable = round.sources.iter().filter(|(_, source)| is_acceptable(source));
        // `attempt` is a random number, which breaks ties alike on all members.
        match acceptable.max_by_key(|(_, source)| (source.committed, source.log_end, source.attempt)) {
            Some((_, source)) if is_voter(source) => Some(Outcome::Follow(source.clone())),
            Some((running, _)) => Some(Outcome::Join(*running)),
            None if round.sources.is_empty() => round.serving.map(Outcome::Join),
            None => None,
        }
    }
}

/// One member's side of the election.
pub(super) struct Election<'a> {
    pub(super) etcd: &'a EtcdDir,
    pub(super) conversion: Conversion,
    pub(super) dialer: &'a Dialer,
    pub(super) announce: watch::Sender<Option<Ballot>>,
}

impl Election<'_> {
    /// Waits until this member has won, or can enter the winner's cluster.
    pub(super) async fn run(mut self) -> Result<Outcome, DataDirError> {
        let (cluster, id) = self.etcd.wal.ids();
        let membership = &self.etcd.membership;
        let mut own = Ballot {
            cluster: cluster.0,
            member: id.0,
            is_voter: membership.members.iter().any(|member| member.id == id && !member.learner),
            log_end: self.etcd.wal.end(),
            sees_majority: false,
            vote: self.conversion.vote,
        };
        // Repeat a stored vote, because an old directory may hold one without the file that blocks etcd.
        if let Some(member) = own.vote {
            self.vote(member)?;
        }
        self.announce.send_replace(Some(own));

        let mut last_logged = None;
        loop {
            let round = self.poll_all().await;
            if let Some(outcome) = own.way_to_enter(&round) {
                return Ok(outcome);
            }

            let waiting = round.ballots.iter().map(|ballot| MemberId(ballot.member)).chain([id]).collect();
            own.sees_majority = is_majority(&waiting, &membership.voter_sets);
            // Store the vote before announcing it. Otherwise this member could be counted, crash, and vote for another.
            if let Some(member) = own.choose_vote(&round.ballots) {
                self.vote(member)?;
                own.vote = Some(member);
            }
            self.announce.send_replace(Some(own));
            if own.has_won(&round.ballots, &membership.voter_sets) {
                return Ok(Outcome::Convert);
            }

            let missing = round.missing.join("; ");
            if last_logged.as_ref() != Some(&missing) {
                tracing::info!(missing, "waiting for the other etcd members to start as Conclave");
                last_logged = Some(missing);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Blocks etcd, and then stores the vote durably.
    fn vote(&mut self, member: u64) -> Result<(), DataDirError> {
        let paths = &self.etcd.paths;
        etcd::block(&paths.data_dir)?;
        self.conversion.vote = Some(member);
        self.conversion.write(&paths.data_dir)?;

        let flags = paths.flags();
        let hint = format!(
            "etcd can no longer start here. To return to etcd, or if that member is lost, stop the waiting members \
             and run `conclavectl conversion abandon {flags}` on each"
        );
        tracing::info!(member = format_args!("{member:x}"), hint, "voted for another member's etcd data");
        Ok(())
    }

    /// Returns whether `source` is obsolete, because it lacks entries that this member's etcd log has committed. That
    /// happens if the cluster went back to etcd, and the announcing member missed the rollback.
    ///
    /// Only a source that lists this member as a voter is checked. One that `--force-new-cluster` made may lack entries
    /// on purpose, and it lists no other voters.
    fn has_etcd_served_since(&self, source: &ConversionSource) -> bool {
        let (_, own_id) = self.etcd.wal.ids();
        let (_, source_last_index) = source.log_end;
        source.voters.contains(&own_id.0) && self.etcd.wal.committed() > source_last_index
    }

    async fn poll_all(&self) -> Round {
        let (cluster, own_id) = self.etcd.wal.ids();
        let others = self.etcd.membership.members.iter().filter(|member| member.id != own_id);
        let responses = join_all(others.clone().map(|member| poll(self.dialer, cluster.0, member))).await;

        let mut round = Round::default();
        for (member, response) in others.zip(responses) {
            match response {
                Ok(Some(Announcement::Waiting(ballot))) => round.ballots.push(ballot),
                Ok(Some(Announcement::Converted(source))) if self.has_etcd_served_since(&source) => {
                    round.missing.push(format!("{}: etcd has served since its conversion", member.peer_urls.join(",")));
                }
                Ok(Some(Announcement::Converted(source))) => {
                    // This reason is logged only if the source is not acceptable, and a committed one always is.
                    round.missing.push(format!("{}: its conversion has not committed", member.peer_urls.join(",")));
                    round.sources.push((member.id, source));
                }
                Ok(None) => round.serving = Some(member.id),
                Err(reason) => round.missing.push(reason),
            }
        }
        round
    }
}

/// Returns the member's announcement, or `None` if it has none but is part of the running Conclave cluster.
async fn poll(dialer: &Dialer, cluster: u64, member: &Member) -> Result<Option<Announcement>, String> {
    let is_expected = |announcement: &Announcement| match announcement {
        Announcement::Waiting(ballot) => (ballot.cluster, ballot.member) == (cluster, member.id.0),
        Announcement::Converted(source) => source.cluster == cluster,
    };
    let mut errors = Vec::new();
    for url in &member.peer_urls {
        match announcement::fetch(dialer, url).await {
            Ok(Some(announcement)) if is_expected(&announcement) => return Ok(Some(announcement)),
            Ok(Some(_)) => errors.push(format!("{url}: it has another member or cluster ID")),
            Ok(None) if has_leader(dialer, cluster, member, url).await => return Ok(None),
            Ok(None) => errors.push(format!("{url}: it is not waiting to convert")),
            // A peer checks the source address after the TLS handshake, and then closes without a reason.
            Err(error)
                if url.starts_with("https:")
                    && matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
            {
                errors.push(format!(
                    "{url}: it closed the connection; check that this member's peer certificate names the address \
                     that it connects from"
                ));
            }
            Err(error) => errors.push(format!("{url}: {error}")),
        }
    }
    Err(errors.join(", "))
}

/// Sends a join request that claims no member ID, and so changes nothing. Only a Conclave member with a leader can
/// respond to it.
async fn has_leader(dialer: &Dialer, cluster: u64, member: &Member, url: &str) -> bool {
    // An HTTP server reads up to the end of a line before it rejects a request, so etcd may never respond.
    const TIMEOUT: Duration = Duration::from_secs(1);

    let request = JoinRequest { peer_urls: member.peer_urls.clone(), claim: None };
    let response = tokio::time::timeout(TIMEOUT, peer::request_join(dialer, url, &request)).await;
    matches!(response, Ok(Ok((theirs, response))) if theirs.0 == cluster && response != JoinResponse::Unavailable)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_source_with_an_older_log_is_followed_only_after_its_commit() {
        let own = Ballot { cluster: 1, member: 1, is_voter: true, log_end: (2, 9), sees_majority: false, vote: None };
        for (member, log_end, committed, follows) in [
            (2, (2, 9), false, true),
            (2, (3, 1), false, true),
            (2, (2, 8), false, false),
            (2, (2, 8), true, true),
            (1, (2, 9), false, false),
        ] {
            let source = ConversionSource { member, log_end, committed, voters: vec![1, 2, 3], ..Default::default() };
            let round = Round { sources: vec![(MemberId(3), source.clone())], ..Round::default() };
            assert_eq!(own.way_to_enter(&round), follows.then_some(Outcome::Follow(source)));
        }
    }

    #[test]
    fn exactly_one_up_to_date_member_wins_under_any_partitions() {
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..2_000 {
            let size = random.random_range(1..=7_usize);
            let ballot = |member| {
                let log_end = (random.random_range(1..3), random.random_range(1..4));
                Ballot { cluster: 1, member, is_voter: true, log_end, sees_majority: true, vote: None }
            };
            let mut all: Vec<_> = (0..size as u64).map(ballot).collect();
            let voters = [(0..size as u64).map(MemberId).collect()];
            let mut winners = BTreeSet::new();

            // The members take turns: four rounds with random partitions, and then two without.
            for step in 0..6 * size {
                let own = step % size;
                let is_healed = step >= 4 * size;
                if winners.contains(&own) {
                    continue;
                }

                let waiting = (0..size).filter(|other| *other != own && !winners.contains(other));
                let reachable = waiting.filter(|_| is_healed || random.random_bool(0.4));
                let others: Vec<_> = reachable.map(|other| all[other]).collect();
                all[own].vote = all[own].choose_vote(&others).or(all[own].vote);
                if all[own].has_won(&others, &voters) {
                    let not_ahead = all.iter().filter(|other| other.log_end <= all[own].log_end).count();
                    assert!(2 * not_ahead > size, "the winner must be as up to date as a majority: {all:?}");
                    winners.insert(own);
                }
            }
            assert_eq!(winners.len(), 1, "{all:?}");
        }
    }
}
