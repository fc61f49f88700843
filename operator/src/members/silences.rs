//! Since when nobody leads, and since when a member has not been heard of.
//!
//! This is kept in the process and nowhere else. An operator that starts anew counts from its first look, so it gives up on
//! nobody too early.

use std::collections::BTreeMap;

use super::Answers;
use crate::plan::MemberId;

/// Of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Silences {
    /// Nobody has led since then.
    nobody_leads_s: Option<u64>,
    noted_s: u64,
    silent_s: BTreeMap<MemberId, u64>,
}

impl Silences {
    /// After each look. While nobody leads nobody says who is silent, so no silence begins or ends.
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

    /// None: somebody led when it was looked last.
    #[must_use]
    pub fn nobody_leads_s(&self) -> Option<u64> {
        self.nobody_leads_s
    }

    #[must_use]
    pub fn silent_since_s(&self, member: MemberId) -> Option<u64> {
        self.silent_s.get(&member).copied()
    }
}
