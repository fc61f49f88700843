//! Measures how stale this member's data may be, and decides when a member without a leader may serve it.
//!
//! A linearizable read proves that the member has every write from before the read began. Contact with the leader would
//! not: a member that hears its leader can still be far behind.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_node::handle::Handle;
use conclave_storage::sync::lock;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Registry;

const PROOF_INTERVAL: Duration = Duration::from_millis(250);
/// A member that is current has a [`Registry::staleness`] below this.
pub const STALENESS_RESOLUTION: Duration = PROOF_INTERVAL.saturating_mul(2);
/// The staleness at which watchers are told to try another member. It leaves time for a few elections.
pub const CUT_OFF_AFTER: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(crate) struct Freshness {
    /// When the last successful linearizable read began.
    current_at: Mutex<Option<Instant>>,
    serves_without_leader: AtomicBool,
}

impl Freshness {
    /// Keeps `current_at` up to date. Never completes.
    pub(crate) async fn measure(&self, handle: &Handle) {
        loop {
            let started = Instant::now();
            if handle.linearizable().await.is_ok() {
                *lock(&self.current_at) = Some(started);
            }
            sleep_until(started + PROOF_INTERVAL).await;
        }
    }

    /// Completes when the member is ready, or has restarted without a quorum and may serve lookups from its disk.
    pub(crate) async fn wait_until_readable(&self, handle: &Handle) {
        let ready = || handle.readiness().wait_for(|readiness| readiness.obstacle().is_none());
        while timeout(Duration::from_secs(1), ready()).await.is_err() {
            // The member needs a leader only to confirm a few entries, none of which changes users, alarms or members.
            if handle.lacks_only_recent_data() {
                return self.serves_without_leader.store(true, Relaxed);
            }
        }
    }
}

impl Registry {
    /// The longest time for which this member may have lacked an acknowledged write. The data that a member starts with
    /// can have any age.
    #[must_use]
    pub fn staleness(&self) -> Duration {
        lock(&self.freshness.current_at).map_or(Duration::MAX, |current_at| current_at.elapsed())
    }

    /// Completes when the member has not been current for `limit`, counted from the call at the earliest.
    pub async fn stale_for(&self, limit: Duration) {
        let limit = limit.max(STALENESS_RESOLUTION);
        let mut remaining = Some(limit);
        while let Some(time) = remaining {
            sleep(time).await;
            // Sleep until the staleness could reach the limit. This is `None` once it has exceeded it.
            remaining = limit.checked_sub(self.staleness());
        }
    }

    /// Whether lookups may be served although the member still waits for a leader after a crash.
    #[must_use]
    pub fn serves_without_leader(&self, handle: &Handle) -> bool {
        self.freshness.serves_without_leader.load(Relaxed) && handle.readiness().get().waits_only_for_leader()
    }
}
