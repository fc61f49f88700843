//! The invariants, one per file. Each checks observations ([`Observation`]) in order against the committed history. They do
//! not depend on the simulator, so they also check recordings of real processes.
//!
//! - Raft: one leader per term, append-only leaders, log matching, leader completeness, state machine safety, durable
//!   votes, overlapping quorums, own-term commits, quorum durability, a correct applied index, no votes during
//!   recovery, liveness, and current membership for candidates.
//! - Keys: strict serializability, durability, revisions, transactions, fields, compaction, hashes, at-most-once
//!   execution, monotonic reads, no new entries for ended calls, and five minutes of history near the quota.
//! - Watches: ordered, unique, reliable, atomic, resumable, bookmarkable, filtered, never early, notified of
//!   compaction, complete, monotonic, and accurate.
//! - Sessions: promises are kept, and reported ends are true.
//! - Leases: expiry is never early or late, atomic, final and bound to its term; TTLs stay within the grant.
//! - Locks: one holder with increasing tokens, fencing, a live key at acquisition, ordered observation, and
//!   handovers that stop only the named holder.
//! - Users: no access without permission or with an old token, and no outsider on the peer port.
//! - Cluster: membership, one history, members without a vote, snapshots and feature levels.
//!
//! `tests.rs` checks that the invariants accept real histories and reject mutated ones.

mod r01_one_leader;
mod r02_append_only;
mod r03_log_matching;
mod r04_leader_completeness;
mod r05_same_state;
mod r06_votes_last;
mod r07_quorums;
mod r08_own_term;
mod r09_on_a_quorum;
mod r10_applied_is_true;
mod r11_corrupt_is_silent;
mod r13_current_membership;

mod k10_ended_calls;
mod k11_five_minutes;
mod k1_serializable;
mod k2_durable;
mod k3_revisions;
mod k4_atomic;
mod k5_fields;
mod k6_compaction;
mod k7_hashes;
mod k8_once;
mod k9_monotonic;

mod w01_ordered;
mod w02_unique;
mod w03_reliable;
mod w04_atomic;
mod w05_resumable;
mod w06_bookmarkable;
mod w07_as_requested;
mod w08_not_before;
mod w09_compacted;
mod w10_reaches_head;
mod w11_never_back;
mod w12_true;

mod l1_never_early;
mod l2_atomic;
mod l4_final;
mod l5_stale_leaders;
mod l6_as_granted;
mod l7_committed_ends;

mod x10_handovers;
mod x3_fenced;
mod x4_alive;
mod x6_observed;
mod x7_true_ends;
mod x9_promises_kept;
mod x_locks;

mod a1_authorized;
mod a2_old_tokens;
mod a3_outsiders;

mod m1_members;
mod m2_non_voters;
mod m3_one_history;
mod s1_snapshots;
mod v1_levels;

mod logs;

#[cfg(test)]
mod tests;

use super::{
    committed::CommittedHistory,
    observation::{Observation, Outcome},
};

/// The result of a check. An error describes the violation.
pub type CheckResult = Result<(), String>;

/// A stateful check over a sequence of observations.
pub trait Invariant {
    /// # Errors
    /// Describes the violation.
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult;
}

/// The checker: all invariants and their shared committed history.
pub struct Checker {
    committed: CommittedHistory,
    all: Vec<(&'static str, Box<dyn Invariant>)>,
}

impl Default for Checker {
    fn default() -> Self {
        Self::new()
    }
}

impl Checker {
    #[must_use]
    pub fn new() -> Self {
        Self { committed: CommittedHistory::new(), all: all() }
    }

    /// Omits L1 and K11, for histories without the members' clock readings.
    #[must_use]
    pub fn without_clocks() -> Self {
        Self {
            committed: CommittedHistory::new(),
            all: all().into_iter().filter(|(name, _)| !name.starts_with("L1 ") && !name.starts_with("K11 ")).collect(),
        }
    }

    /// Creates a checker with only the named invariant.
    #[cfg(test)]
    fn of(family: &str) -> Self {
        let all: Vec<_> = all().into_iter().filter(|(name, _)| name.starts_with(family)).collect();
        assert_eq!(all.len(), 1, "{family} names one invariant");
        Self { committed: CommittedHistory::new(), all }
    }

    #[must_use]
    pub fn committed(&self) -> &CommittedHistory {
        &self.committed
    }

    /// # Errors
    /// The invariant that is broken, and how.
    pub fn observe(&mut self, observation: &Observation) -> CheckResult {
        if let Observation::Bootstrapped(initial_members) = observation {
            self.committed.found(initial_members);
        }
        if let Observation::Rebootstrapped(params) = observation {
            self.committed.rebootstrap(params);
        }
        if let Observation::Decided(decided) = observation {
            self.committed
                .decide(decided)
                .map_err(|reason| format!("cannot extend the committed history: {reason}"))?;
        }
        for (name, invariant) in &mut self.all {
            invariant.observe(observation, &self.committed).map_err(|reason| format!("{name} is broken: {reason}"))?;
        }
        Ok(())
    }
}

fn all() -> Vec<(&'static str, Box<dyn Invariant>)> {
    vec![
        // A second history also breaks Raft's invariants, but this one names the cause.
        ("M3 (one history for each cluster ID)", Box::<m3_one_history::OneHistory>::default()),
        ("R1 (one leader per term)", Box::<r01_one_leader::OneLeader>::default()),
        ("R2 (leaders only append)", Box::<r02_append_only::AppendOnly>::default()),
        ("R3 (logs match)", Box::<r03_log_matching::LogMatching>::default()),
        ("R4 (leaders are complete)", Box::<r04_leader_completeness::Completeness>::default()),
        ("R5 (state machine safety)", Box::<r05_same_state::SameState>::default()),
        ("R6 (votes are durable)", Box::<r06_votes_last::VotesLast>::default()),
        ("R7 (quorums overlap)", Box::<r07_quorums::Quorums>::default()),
        ("R8 (leaders commit through their own term)", Box::<r08_own_term::OwnTerm>::default()),
        ("R9 (durable on a quorum)", Box::<r09_on_a_quorum::OnAQuorum>::default()),
        ("R10 (state matches the applied index)", Box::<r10_applied_is_true::AppliedIsTrue>::default()),
        ("R11 (corrupt members do not vote or ack)", Box::<r11_corrupt_is_silent::CorruptIsSilent>::default()),
        ("R13 (candidates know the membership)", Box::<r13_current_membership::CurrentMembership>::default()),
        ("K1 (strict serializability)", Box::<k1_serializable::Serializable>::default()),
        ("K2 (durability)", Box::<k2_durable::Durable>::default()),
        ("K3 (revisions)", Box::<k3_revisions::Revisions>::default()),
        ("K4 (transactions are atomic)", Box::<k4_atomic::Atomic>::default()),
        ("K5 (fields)", Box::<k5_fields::Fields>::default()),
        ("K6 (compaction)", Box::<k6_compaction::Compaction>::default()),
        ("K7 (hashes)", Box::<k7_hashes::Hashes>::default()),
        ("K8 (once)", Box::<k8_once::Once>::default()),
        ("K9 (served state never goes back)", Box::<k9_monotonic::Monotonic>::default()),
        ("K10 (ended calls submit nothing)", Box::<k10_ended_calls::EndedCalls>::default()),
        ("K11 (five minutes of history stay)", Box::<k11_five_minutes::FiveMinutes>::default()),
        ("W1 (ordered)", Box::<w01_ordered::Ordered>::default()),
        ("W2 (unique)", Box::<w02_unique::Unique>::default()),
        ("W3 (reliable)", Box::<w03_reliable::Reliable>::default()),
        ("W4 (atomic)", Box::<w04_atomic::AtomicRevisions>::default()),
        ("W5 (resumable)", Box::<w05_resumable::Resumable>::default()),
        ("W6 (bookmarkable)", Box::<w06_bookmarkable::Bookmarkable>::default()),
        ("W7 (options are honoured)", Box::<w07_as_requested::AsRequested>::default()),
        ("W8 (nothing before its start)", Box::<w08_not_before::NotBefore>::default()),
        ("W9 (compaction is reported)", Box::<w09_compacted::Compacted>::default()),
        ("W10 (all events are delivered)", Box::<w10_reaches_head::ReachesHead>::default()),
        ("W11 (revisions never regress)", Box::<w11_never_back::NeverBack>::default()),
        ("W12 (events match history)", Box::<w12_true::True>::default()),
        ("L1 (never early)", Box::<l1_never_early::NeverEarly>::default()),
        ("L2 (expiry deletes all keys)", Box::<l2_atomic::AtomicLeases>::default()),
        ("L4 (expiry is final)", Box::<l4_final::Final>::default()),
        ("L5 (stale leaders)", Box::<l5_stale_leaders::StaleLeaders>::default()),
        ("L6 (as granted)", Box::<l6_as_granted::AsGranted>::default()),
        ("L7 (a committed end stops renewals)", Box::<l7_committed_ends::CommittedEnds>::default()),
        ("X1, X2 (a lock has one holder)", Box::<x_locks::Locks>::default()),
        ("X3 (fenced)", Box::<x3_fenced::Fenced>::default()),
        ("X4 (holders have a live key, and X5: in order)", Box::<x4_alive::Alive>::default()),
        ("X6 (observed in order)", Box::<x6_observed::Observed>::default()),
        ("X7 (reported ends are true)", Box::<x7_true_ends::TrueEnds>::default()),
        ("X9 (promises are kept)", Box::<x9_promises_kept::PromisesKept>::default()),
        ("X10 (handovers stop nobody in vain)", Box::<x10_handovers::Handovers>::default()),
        ("A1 (permissions are enforced)", Box::<a1_authorized::Authorized>::default()),
        ("A2 (old tokens)", Box::<a2_old_tokens::OldTokens>::default()),
        ("A3 (outsiders are refused)", Box::<a3_outsiders::Outsiders>::default()),
        ("M1 (members)", Box::<m1_members::Members>::default()),
        ("M2 (only voters decide)", Box::<m2_non_voters::NonVoters>::default()),
        ("S1 (snapshots are complete)", Box::<s1_snapshots::Snapshots>::default()),
        ("V1 (levels)", Box::<v1_levels::Levels>::default()),
    ]
}

/// Returns the error from `reason` unless `holds` is true.
pub(crate) fn must(holds: bool, reason: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(reason()) }
}
