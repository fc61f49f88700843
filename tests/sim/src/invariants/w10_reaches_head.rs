//! W10: after healing, every watcher has received all matching events or a compaction notice (etcd issue 17529). `liveness`
//! sets the deadline.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatchOptions, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct ReachesHead(BTreeMap<WatcherId, (WatchOptions, Revision)>);

impl Invariant for ReachesHead {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Watch(watcher, Watch::Opened { options, start }) => {
                self.0.insert(*watcher, (options.clone(), *start));
            }
            Observation::Watch(watcher, watch) => {
                let Some((_, next)) = self.0.get_mut(watcher) else { return Ok(()) };
                match watch {
                    Watch::Created { revision } if *next == Revision(0) => *next = revision.next(),
                    Watch::Delivered { events, .. } => {
                        *next = events.last().map_or(*next, |last| event_revision(last).next())
                    }
                    _ => {}
                }
            }
            Observation::Settled(_) => {
                for (watcher, (options, next)) in &self.0 {
                    let pending = committed.expected_events(options, *next).next().map(|(at, _)| at);
                    must(pending.is_none(), || format!("watcher {watcher} of {options:?} never got {pending:?}"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
