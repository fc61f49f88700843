//! Tracks how long a cluster has had no leader, and how long each member has been unreachable.
//!
//! This state is only in memory. A restarted operator counts from its first observation, so it never gives up on a
//! member too early.

use std::collections::BTreeMap;

use super::Answers;
use crate::plan::MemberId;

/// The outage start times of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Silences {
    /// The time since which there has been no leader.
    nobody_leads_s: Option<u64>,
    noted_s: u64,
    silent_s: BTreeMap<MemberId, u64>,
}

impl Silences {
    /// Records an observation. Only the leader reports reachability, so without one no member's outage starts or ends.
    pub fn note(&mut self, now_s: u64, answers: &Answers) {
        let elapsed_s = now_s.saturating_sub(std::mem::replace(&mut self.noted_s, now_s));
        let Some(led) = &answers.led else {
            // A replay is not a lost quorum. The clock pauses instead of restarting, so that a member which keeps crashing
            // during its replay cannot prevent a recovery.
            let paused_s = if answers.replaying { elapsed_s } else { 0 };
            self.nobody_leads_s = Some(self.nobody_leads_s.map_or(now_s, |since_s| since_s + paused_s));
            return;
        };
        self.nobody_leads_s = None;
        let silent = led.progress.values().filter(|member| !member.alive).map(|member| MemberId(member.id));
        self.silent_s = silent.map(|id| (id, self.silent_s.get(&id).copied().unwrap_or(now_s))).collect();
    }

    /// Returns since when there has been no leader, or `None` if the last observation found one.
    #[must_use]
    pub fn nobody_leads_s(&self) -> Option<u64> {
        self.nobody_leads_s
    }

    #[must_use]
    pub fn silent_since_s(&self, member: MemberId) -> Option<u64> {
        self.silent_s.get(&member).copied()
    }
}
