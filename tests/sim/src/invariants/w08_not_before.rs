//! W8: a watcher with a future start revision receives no earlier events or progress (etcd issue 20221).

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct NotBefore(BTreeMap<WatcherId, Revision>);

impl Invariant for NotBefore {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, watch) = observation else { return Ok(()) };
        let first = match watch {
            Watch::Opened { start, .. } => {
                self.0.insert(*watcher, *start);
                return Ok(());
            }
            Watch::Delivered { events, .. } => events.first().map(event_revision),
            Watch::Progress { revision } => Some(*revision),
            _ => None,
        };
        let start = self.0.get(watcher).copied().unwrap_or_default();
        must(first.is_none_or(|first| first >= start), || {
            format!("watcher {watcher} started at {start} but got {first:?}: {watch:?}")
        })
    }
}
