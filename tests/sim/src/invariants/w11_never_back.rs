//! W11: header revisions on a stream never decrease, even across a snapshot install (etcd issue 15271).

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Watch, WatcherId};

#[derive(Default)]
pub(super) struct NeverBack(BTreeMap<WatcherId, Revision>);

impl Invariant for NeverBack {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Watch(watcher, watch) = observation else { return Ok(()) };
        let revision = match watch {
            Watch::Opened { .. } => {
                self.0.remove(watcher);
                return Ok(());
            }
            Watch::Created { revision } | Watch::Delivered { revision, .. } | Watch::Progress { revision } => *revision,
            Watch::Compacted { .. } => return Ok(()),
        };
        let before = self.0.insert(*watcher, revision).unwrap_or_default();
        must(revision >= before, || format!("the member of watcher {watcher} went back from {before} to {revision}"))
    }
}
