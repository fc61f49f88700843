//! R9: every applied entry, and so every acknowledged write, is synced on a quorum and would survive a cluster-wide
//! power loss.

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct OnAQuorum;

impl Invariant for OnAQuorum {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Stored { slot, holders } = observation else { return Ok(()) };
        let (now, before) = committed.configs(slot.index);
        let enough = [now, before].into_iter().any(|config| config.is_quorum(|one| holders.contains(one)));
        must(enough, || {
            format!("entry {} of term {} is applied, but synced on {holders:?} of {now:?} only", slot.index, slot.term)
        })
    }
}
