//! X6: a watcher of the wait queue sees holders in order, on any member.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_proto::mvccpb::event::EventType;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::{
    holders,
    observation::{Watch, WatcherId},
};

#[derive(Default)]
pub(super) struct Observed(BTreeMap<WatcherId, Line>);

/// An observer's view of the wait queue.
#[derive(Default)]
struct Line {
    /// The create revision of each waiter key.
    places: BTreeMap<Bytes, i64>,
    last: i64,
}

impl Invariant for Observed {
    fn see(&mut self, seen: &Seen, _: &Truth) -> Verdict {
        match seen {
            Seen::Watch(watcher, Watch::Opened { wish, .. }) if wish.range == holders::line() => {
                self.0.entry(*watcher).or_default();
            }
            Seen::Watch(watcher, Watch::Told { events, .. }) => {
                let Some(line) = self.0.get_mut(watcher) else { return Ok(()) };
                for event in events {
                    let kv = event.kv.clone().unwrap_or_default();
                    if event.r#type() == EventType::Put {
                        line.places.insert(kv.key, kv.create_revision);
                    } else {
                        line.places.remove(&kv.key);
                    }
                }
                if let Some(first) = line.places.values().min() {
                    must(*first >= line.last, || format!("the holder of {first} is seen after that of {}", line.last))?;
                    line.last = *first;
                }
            }
            // After a compaction, track only the waiters that join later.
            Seen::Watch(watcher, Watch::Compacted { .. }) => {
                if let Some(line) = self.0.get_mut(watcher) {
                    line.places.clear();
                }
            }
            _ => {}
        }
        Ok(())
    }
}
