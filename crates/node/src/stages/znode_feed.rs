//! Passes on the effects of applied ZooKeeper commands.
//!
//! The apply stage collects the effects of a batch in a [`ZnodeFeed`], and then calls `publish`. That reports the
//! written bytes to the storage quota, and session changes to the *lessor*, which runs the timers of leases and
//! sessions. Last, it gives the new tree and its changes to the *subscriber*, the ZooKeeper front end.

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
    /// Ends a batch, once reads can see it. The subscriber gets a new view of the store even if no znode has changed,
    /// because its old view would keep deleted data on disk.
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
