//! Passes the effects of applied ZooKeeper commands to the lessor and the front end.

use std::sync::Arc;

use conclave_state::znode::{Changes, Tree};

use crate::runtime::{shared::Shared, stats::Stats};

/// Minimum interval between logs about soft quotas.
const QUOTA_LOG_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct ZnodeFeed {
    /// The effects of the current batch.
    pub(super) changes: Changes,
    next_quota_log_ms: u64,
}

impl ZnodeFeed {
    /// Ends a batch whose view is published. The subscriber gets every view, because an old one would pin deleted data.
    pub(super) fn publish(&mut self, shared: &Shared) {
        let changes = std::mem::take(&mut self.changes);
        if changes.version_bytes > 0 {
            shared.quota.add_znode_writes((changes.version_bytes + changes.event_bytes) as u64);
        }
        if !changes.sessions.is_empty() {
            shared.lessor.follow_sessions(&changes.sessions, shared.now_ms());
            Stats::add(&shared.stats.zookeeper_sessions_expired, changes.expired);
        }
        if let Some(path) = &changes.over_quota
            && shared.coarse_ms() >= self.next_quota_log_ms
        {
            self.next_quota_log_ms = shared.coarse_ms() + QUOTA_LOG_MS;
            tracing::warn!(target: "conclave", path, "znodes exceed their soft quota");
        }
        if let Some(subscriber) = shared.znode_subscriber.get() {
            subscriber.applied(Arc::new(Tree::new(shared.published.load().view.clone())), changes);
        }
    }
}
