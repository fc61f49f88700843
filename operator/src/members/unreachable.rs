//! Tracks how long a cluster has had no leader, and how long each member has been unreachable.
//!
//! This state is only in memory. A restarted operator counts from its first observation, so it never gives up on a
//! member too early.

use std::collections::BTreeMap;

use super::MemberResponses;
use crate::plan::MemberId;

/// The outage start times of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnreachableSince {
    /// The time since which there has been no leader.
    leaderless_since_s: Option<u64>,
    /// Whether a member refused the operator in the previous observation.
    was_refused: bool,
    /// The time of the previous observation.
    observed_s: u64,
    /// For each member that the leader cannot reach, when that was first observed.
    silent_s: BTreeMap<MemberId, u64>,
}

impl UnreachableSince {
    /// Records an observation. Only the leader reports reachability, so without one no member's outage starts or ends.
    pub fn record(&mut self, now_s: u64, responses: &MemberResponses) {
        let elapsed_s = now_s.saturating_sub(self.observed_s);
        self.observed_s = now_s;

        // The cluster may have had a leader for as long as the operator was refused, so the two are timed separately.
        if self.was_refused != responses.refusal.is_some() {
            self.was_refused = responses.refusal.is_some();
            self.leaderless_since_s = None;
        }

        let Some(leader_view) = &responses.leader_view else {
            // A restarted member rejects calls while it replays its log, and may be the leader. That time does not count
            // as leaderless, so the start of the outage moves forward by it. Resetting the start instead would let a
            // member that keeps crashing during its replay prevent a quorum recovery for ever.
            let paused_s = if responses.replaying { elapsed_s } else { 0 };
            self.leaderless_since_s = Some(self.leaderless_since_s.map_or(now_s, |since_s| since_s + paused_s));
            return;
        };

        self.leaderless_since_s = None;
        let silent = leader_view.progress.values().filter(|member| !member.alive).map(|member| MemberId(member.id));
        self.silent_s = silent.map(|id| (id, self.silent_s.get(&id).copied().unwrap_or(now_s))).collect();
    }

    /// Returns since when there has been no leader, or `None` if the last observation found one.
    #[must_use]
    pub fn leaderless_since_s(&self) -> Option<u64> {
        self.leaderless_since_s
    }

    #[must_use]
    pub fn silent_since_s(&self, member: MemberId) -> Option<u64> {
        self.silent_s.get(&member).copied()
    }
}
