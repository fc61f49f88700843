//! Measures how long each node has been failing its liveness check.
//!
//! Every member measures, so an election does not restart the wait. Nothing is stored, so a restarted member starts at zero.

use std::{collections::HashMap, time::Duration};

use conclave_registry::liveness::FailedNode;

const MIN_TICK: Duration = Duration::from_millis(100);
const MAX_TICK: Duration = Duration::from_secs(60);

pub(crate) struct FailureTimes {
    limit: Duration,
    failed_for: HashMap<FailedNode, Duration>,
}

impl FailureTimes {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, failed_for: HashMap::new() }
    }

    /// The time between two calls of [`Self::advance`].
    pub(crate) fn tick(&self) -> Duration {
        (self.limit / 10).clamp(MIN_TICK, MAX_TICK)
    }

    /// Counts one tick against the `failed` nodes, and forgets all others. Returns those that have reached the limit.
    pub(crate) fn advance(&mut self, failed: Vec<FailedNode>) -> Vec<FailedNode> {
        let advanced = failed.into_iter().map(|node| {
            let time = self.failed_for.get(&node).map_or(Duration::ZERO, |time| *time + self.tick());
            (node, time)
        });
        self.failed_for = advanced.collect();
        self.failed_for.iter().filter(|(_, time)| **time >= self.limit).map(|(node, _)| node.clone()).collect()
    }
}
