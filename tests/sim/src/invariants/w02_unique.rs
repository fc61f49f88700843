//! W2: a watcher receives each change once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Unique(BTreeMap<WatcherId, BTreeSet<(Revision, Bytes)>>);

impl Invariant for Unique {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, Watch::Delivered { events, .. }) = observation else { return Ok(()) };
        let reported = self.0.entry(*watcher).or_default();
        for event in events {
            let key = event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
            let at = event_revision(event);
            must(reported.insert((at, key.clone())), || format!("watcher {watcher} got {key:?} at {at} twice"))?;
        }
        Ok(())
    }
}
