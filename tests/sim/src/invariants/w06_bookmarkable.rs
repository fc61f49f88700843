//! W6: a progress notification follows all events up to its revision, and none of them arrives later.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatchOptions, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Bookmarkable(BTreeMap<WatcherId, WatcherState>);

#[derive(Default)]
struct WatcherState {
    options: Option<WatchOptions>,
    delivered: Revision,
    progress: Revision,
}

impl Invariant for Bookmarkable {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, watch) = observation else { return Ok(()) };
        let state = self.0.entry(*watcher).or_default();
        match watch {
            Watch::Opened { options, start } => {
                *state = WatcherState {
                    options: Some(options.clone()),
                    delivered: state.delivered.max(Revision((start.0 - 1).max(0))),
                    progress: state.progress,
                };
            }
            Watch::Created { revision } if state.delivered == Revision(0) => state.delivered = *revision,
            Watch::Delivered { events, .. } => {
                for event in events {
                    let at = event_revision(event);
                    must(at > state.progress, || {
                        format!("watcher {watcher} got {at} after progress at {}", state.progress)
                    })?;
                    state.delivered = state.delivered.max(at);
                }
            }
            Watch::Progress { revision } => {
                let pending = state
                    .options
                    .as_ref()
                    .and_then(|options| committed.expected_events(options, state.delivered.next()).next());
                must(pending.as_ref().is_none_or(|(at, _)| at > revision), || {
                    format!("watcher {watcher} has progress at {revision}, but events only up to {}", state.delivered)
                })?;
                state.progress = state.progress.max(*revision);
            }
            Watch::Compacted { compacted } => state.delivered = state.delivered.max(Revision(compacted.0 - 1)),
            Watch::Created { .. } => {}
        }
        Ok(())
    }
}
