//! W1: a watcher receives changes in revision order.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Ordered(BTreeMap<WatcherId, Revision>);

impl Invariant for Ordered {
    fn see(&mut self, seen: &Seen, _: &Truth) -> Verdict {
        let Seen::Watch(watcher, Watch::Told { revision, events }) = seen else { return Ok(()) };
        let last = self.0.entry(*watcher).or_default();
        for event in events {
            let at = event_revision(event);
            must(at >= *last, || format!("watcher {watcher} got revision {at} after {last}"))?;
            *last = at;
        }
        must(*last <= *revision, || format!("watcher {watcher}: a header at {revision} for events up to {last}"))
    }
}
