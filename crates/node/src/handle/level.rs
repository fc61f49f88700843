//! Tells request handlers which [feature level](conclave_state::version) the cluster has agreed on.
//!
//! Every proposal needs the level, so the handle caches it. The level never decreases, so the store is read again only
//! if the cached value is too low.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use conclave_replica::raft::driver::TICK_MS;
use conclave_state::{state, version};

use super::Handle;

/// How long requests wait for a new cluster to agree on its feature level.
const FIRST_LEVEL_WAIT_MS: u64 = 1_500;

impl Handle {
    /// Returns the cluster's agreed version and feature level, as of this member's applied index.
    #[must_use]
    #[inline]
    pub fn agreed_versions(&self) -> version::AgreedVersions {
        version::cluster(&self.read_view().view)
    }

    /// Returns whether the cluster has agreed on a feature level. Waits briefly in a new cluster.
    pub async fn has_level(&self, level: u32) -> bool {
        if !self.is_at_level(level) {
            self.wait_for_first_level().await;
        }
        self.is_at_level(level)
    }

    /// Returns whether the cluster has agreed on `level`. Reads the store only until it has.
    pub(super) fn is_at_level(&self, level: u32) -> bool {
        if self.known_level.load(Relaxed) >= level {
            return true;
        }
        let agreed = self.agreed_versions().level;
        self.known_level.fetch_max(agreed, Relaxed);
        agreed >= level
    }

    /// Returns the level of the last finalized upgrade, if there was one. Reads the store at most once a second.
    pub(super) fn finalized_level(&self) -> Option<u32> {
        if self.known_level.load(Relaxed) < state::LEVEL {
            let now_s = self.shared.coarse_ms() / 1_000;
            if self.finalization_checked_s.swap(now_s, Relaxed) != now_s {
                self.known_level.fetch_max(self.agreed_versions().level, Relaxed);
            }
        }
        let level = self.known_level.load(Relaxed).min(state::LEVEL);
        (level > version::LAST_AUTOMATIC_LEVEL).then_some(level)
    }

    /// Waits for a new cluster to agree on its feature level, which happens a moment after it begins to serve requests.
    ///
    /// The agreement needs every initial member. If a member is absent, the wait times out, and requests proceed at
    /// level 1. All requests of a handle share one deadline, so only the first requests are delayed.
    pub(super) async fn wait_for_first_level(&self) {
        let shared = &self.shared;
        // The simulator polls most requests outside a runtime, where there are no timers.
        if shared.host.simulator.is_some() {
            return;
        }
        let until_ms = *self.level_deadline_ms.get_or_init(|| shared.now_ms() + FIRST_LEVEL_WAIT_MS);
        while shared.now_ms() < until_ms && self.agreed_versions() == version::AgreedVersions::FIRST {
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
    }
}
