//! W4: a revision is never split across responses.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct AtomicRevisions(BTreeMap<WatcherId, Revision>);

impl Invariant for AtomicRevisions {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, Watch::Delivered { events, .. }) = observation else { return Ok(()) };
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return Ok(()) };
        let before = self.0.insert(*watcher, event_revision(last)).unwrap_or_default();
        must(event_revision(first) > before, || format!("watcher {watcher}: revision {before} comes in two responses"))
    }
}
