//! W10: after healing, every watcher has received all matching events or a compaction notice (etcd issue 17529). `liveness`
//! sets the deadline.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Watch, WatcherId, Wish, event_revision};

#[derive(Default)]
pub(super) struct ReachesHead(BTreeMap<WatcherId, (Wish, Revision)>);

impl Invariant for ReachesHead {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        match seen {
            Seen::Watch(watcher, Watch::Opened { wish, start }) => {
                self.0.insert(*watcher, (wish.clone(), *start));
            }
            Seen::Watch(watcher, watch) => {
                let Some((_, next)) = self.0.get_mut(watcher) else { return Ok(()) };
                match watch {
                    Watch::Created { revision } if *next == Revision(0) => *next = revision.next(),
                    Watch::Told { events, .. } => {
                        *next = events.last().map_or(*next, |last| event_revision(last).next())
                    }
                    _ => {}
                }
            }
            Seen::Settled(_) => {
                for (watcher, (wish, next)) in &self.0 {
                    let owed = truth.owed(wish, *next).next().map(|(at, _)| at);
                    must(owed.is_none(), || format!("watcher {watcher} of {wish:?} never got {owed:?}"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
