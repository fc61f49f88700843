//! W1: a watcher receives changes in revision order.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Ordered(BTreeMap<WatcherId, Revision>);

impl Invariant for Ordered {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, Watch::Delivered { revision, events }) = observation else { return Ok(()) };
        let last = self.0.entry(*watcher).or_default();
        for event in events {
            let at = event_revision(event);
            must(at >= *last, || format!("watcher {watcher} got revision {at} after {last}"))?;
            *last = at;
        }
        must(*last <= *revision, || format!("watcher {watcher}: a header at {revision} for events up to {last}"))
    }
}
