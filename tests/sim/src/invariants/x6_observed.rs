//! X6: a watcher of the wait queue sees holders in order, on any member.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::event::EventType;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::{
    holders,
    observation::{Watch, WatcherId},
};

#[derive(Default)]
pub(super) struct Observed(BTreeMap<WatcherId, QueueView>);

/// An observer's view of the wait queue.
#[derive(Default)]
struct QueueView {
    /// The create revision of each waiter key.
    keys: BTreeMap<Bytes, i64>,
    last: i64,
}

impl Invariant for Observed {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Watch(watcher, Watch::Opened { options, .. }) if options.range == holders::queue_range() => {
                self.0.entry(*watcher).or_default();
            }
            Observation::Watch(watcher, Watch::Delivered { events, .. }) => {
                let Some(queue) = self.0.get_mut(watcher) else { return Ok(()) };
                for event in events {
                    let kv = event.kv.clone().unwrap_or_default();
                    if event.r#type() == EventType::Put {
                        queue.keys.insert(kv.key, kv.create_revision);
                    } else {
                        queue.keys.remove(&kv.key);
                    }
                }
                if let Some(first) = queue.keys.values().min() {
                    must(*first >= queue.last, || {
                        format!("the holder of {first} is seen after that of {}", queue.last)
                    })?;
                    queue.last = *first;
                }
            }
            // After a compaction, track only the waiters that join later.
            Observation::Watch(watcher, Watch::Compacted { .. }) => {
                if let Some(queue) = self.0.get_mut(watcher) {
                    queue.keys.clear();
                }
            }
            _ => {}
        }
        Ok(())
    }
}
