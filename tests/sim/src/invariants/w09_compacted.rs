//! W9: a watcher that needs compacted history gets a valid compacted revision, and nothing after it (etcd issues 18089
//! and 19179). W10 checks that the notification arrives.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Compacted(BTreeMap<WatcherId, WatcherState>);

#[derive(Default)]
struct WatcherState {
    /// The next revision needed; 0 before the first response if no start was given.
    next: Revision,
    ended: bool,
}

impl Invariant for Compacted {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, watch) = observation else { return Ok(()) };
        let state = self.0.entry(*watcher).or_default();
        if let Watch::Opened { start, .. } = watch {
            *state = WatcherState { next: *start, ended: false };
            return Ok(());
        }
        must(!state.ended, || format!("watcher {watcher} was canceled by a compaction but got {watch:?}"))?;
        match watch {
            Watch::Created { revision } if state.next == Revision(0) => state.next = revision.next(),
            Watch::Delivered { events, .. } => state.next = events.last().map_or(state.next, event_revision).next(),
            Watch::Compacted { compacted } => {
                must(state.next < *compacted && *compacted <= committed.position().compacted, || {
                    format!("watcher {watcher} got a compaction at {compacted} but needs {}", state.next)
                })?;
                state.ended = true;
            }
            _ => {}
        }
        Ok(())
    }
}
