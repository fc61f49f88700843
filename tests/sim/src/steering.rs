//! Steers a run towards the [`Situation`] that its seed draws.
//!
//! The simulator has no etcd files, TLS or proxies, so it draws only values that need none of them.

use conclave_state::members::{Member, READ_REPLICA_LEVEL};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};
use rand::RngExt;

use super::{
    options::Options,
    situation::{Access, Condition, Data, Origin, Role, Route, Situation, Store},
    world::World,
};

/// Lower seeds draw no situation, so those that tests have saved keep their meaning.
pub const FIRST_SEED_WITH_SITUATION: u64 = 1_000;

impl Options {
    /// Draws the seed's situation, and enables the faults and clients that it needs.
    pub(super) fn with_situation(mut self, seed: u64) -> Self {
        if seed < FIRST_SEED_WITH_SITUATION {
            return self;
        }
        let situation = Situation::draw(seed, |situation| self.supports(situation));
        self.situation = Some(situation);

        self.levels |= situation.origin == Origin::Upgraded;
        self.changes |=
            matches!(situation.origin, Origin::Replaced | Origin::Recovered) || situation.role == Role::Replica;
        self.zookeeper |= situation.data == Data::All;
        match situation.condition {
            Condition::Healthy => {}
            Condition::NoSpace => self.alarms = true,
            Condition::NoQuorum => self.partitions = true,
            Condition::ApplyBehind => self.apply_stalls = true,
            Condition::WrongClock => self.clock_jumps = true,
        }
        self
    }

    /// The store and the access follow from the options that the seed has drawn already.
    fn supports(&self, situation: &Situation) -> bool {
        let needs_peers = situation.origin == Origin::Replaced
            || situation.role == Role::Follower
            || situation.condition == Condition::NoQuorum;
        situation.origin != Origin::Converted
            && (situation.origin != Origin::Recovered || self.members == 1)
            && matches!(situation.data, Data::Keys | Data::Services | Data::All)
            && situation.route == Route::Direct
            && situation.store == if self.log_cuts && self.snapshots { Store::Snapshot } else { Store::First }
            && situation.access == if self.users { Access::Revoked } else { Access::Open }
            && (situation.condition != Condition::WrongClock || self.drift)
            && (!needs_peers || self.members > 1)
            && self.theme.is_none_or(|theme| theme.allows(situation))
    }

    pub(super) fn has_origin(&self, origin: Origin) -> bool {
        self.situation.is_some_and(|situation| situation.origin == origin)
    }
}

impl World {
    /// Returns the member that faults prefer: one with the situation's role, or else the leader.
    pub(super) fn member_under_test(&self) -> Option<MemberId> {
        let role = self.options.situation.unwrap_or_default().role;
        let has_role = |member: &&Member| match role {
            Role::Leader => Some(member.id) == self.leader,
            Role::Follower => Some(member.id) != self.leader && !member.learner,
            Role::Replica => member.read_replica,
        };
        self.checker.committed().table().members.values().find(has_role).map(|member| member.id).or(self.leader)
    }

    /// With service data, sends half of the transactions and grants as the registry does in a full store. The registry
    /// itself needs real time and tasks, so only its commands are simulated.
    pub(super) fn mix_in_registry_writes(&mut self, command: Kind) -> Kind {
        let has_services = matches!(self.options.situation.unwrap_or_default().data, Data::Services | Data::All);
        match command {
            Kind::Txn(txn) if has_services && self.rng.random() => Kind::EssentialTxn(txn),
            Kind::LeaseGrant(grant) if has_services && self.rng.random() => Kind::EssentialLeaseGrant(grant),
            other => other,
        }
    }

    /// Often returns the next membership change that the situation needs.
    pub(super) fn change_towards_situation(&mut self, members: &[Member], is_full: bool) -> Option<Kind> {
        let situation = self.options.situation?;
        if self.rng.random_ratio(1, 3) {
            return None;
        }
        let lacks_replica = situation.role == Role::Replica
            && self.checker.committed().table().agreed.level >= READ_REPLICA_LEVEL
            && !members.iter().any(|member| member.read_replica);
        if !lacks_replica {
            let old = self.remaining_founder().filter(|_| situation.origin == Origin::Replaced)?;
            if let Some(new) = members.iter().find(|member| member.learner && !member.read_replica) {
                return self.replace_voter(old, new.id);
            }
        }
        match (!is_full).then(|| self.add(true))? {
            Kind::MemberAdd(add) => Some(Kind::MemberAdd(entry::MemberAdd { read_replica: lacks_replica, ..add })),
            other => Some(other),
        }
    }

    pub(super) fn remaining_founder(&self) -> Option<MemberId> {
        let members = &self.checker.committed().table().members;
        self.first.iter().map(|founder| founder.id).find(|id| members.contains_key(id))
    }
}
