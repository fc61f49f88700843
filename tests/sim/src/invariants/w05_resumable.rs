//! W5: a watcher that resumes on any member receives nothing before its resume revision.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId, event_revision};

#[derive(Default)]
pub(super) struct Resumable(BTreeMap<WatcherId, Revision>);

impl Invariant for Resumable {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Watch(watcher, Watch::Opened { start, .. }) => drop(self.0.insert(*watcher, *start)),
            Observation::Watch(watcher, Watch::Delivered { events, .. }) => {
                let start = self.0.get(watcher).copied().unwrap_or_default();
                for event in events {
                    let at = event_revision(event);
                    must(at >= start, || format!("watcher {watcher} resumed at {start} but got {at}"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
