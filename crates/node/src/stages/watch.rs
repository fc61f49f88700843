//! The watch thread, which sends changes to watchers.
//!
//! The [`Hub`] holds all watchers of this member. Its input, the *inbox*, receives changes from the apply stage and
//! requests from watch streams. This thread steps the hub when input arrives, and periodically for progress
//! notifications.
//!
//! Waking this thread takes longer than delivering a small revision. So if a batch has only one entry, the apply stage
//! first tries to deliver its changes itself ([`deliver_now`]).

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use conclave_state::{
    mvcc::Change,
    watch::{Hub, HubOptions},
};
use conclave_storage::{sync::lock, types::Revision};

use crate::runtime::shared::Shared;

/// Maximum interval between checks of the header term and of progress deadlines.
const MAX_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct WatchStage {
    shared: Arc<Shared>,
    hub: Arc<Mutex<Hub>>,
}

impl WatchStage {
    pub(crate) fn new(shared: Arc<Shared>, options: HubOptions) -> Self {
        let hub = Hub::new(options, &shared.published.load_full());
        shared.stats.watching.get_or_init(|| hub.stats());
        Self { shared, hub: Arc::new(Mutex::new(hub)) }
    }

    /// Runs until the inbox is stopped.
    pub(crate) fn run(mut self) {
        self.shared.hub.get_or_init(|| Arc::downgrade(&self.hub));
        let mut more = false;
        while self.shared.watch_inbox.wait(if more { Duration::ZERO } else { self.idle_timeout() }) {
            more = self.step();
        }
    }

    fn idle_timeout(&self) -> Duration {
        let due =
            lock(&self.hub).next_tick_ms().map(|due| Duration::from_millis(due.saturating_sub(self.shared.now_ms())));
        due.unwrap_or(MAX_WAIT).min(MAX_WAIT)
    }

    /// Returns whether another step is due at once.
    pub(crate) fn step(&mut self) -> bool {
        let shared = &self.shared;
        let mut hub = lock(&self.hub);
        hub.set_term(shared.term());
        hub.step(&shared.watch_inbox, &|| shared.published.load_full(), shared.now_ms())
    }
}

/// Tries to deliver a revision on the calling thread. Never waits for the watch thread.
pub(super) fn deliver_now(shared: &Shared, revision: Revision, changes: &Arc<[Change]>) -> bool {
    let Some(hub) = shared.hub.get().and_then(std::sync::Weak::upgrade) else { return false };
    let Ok(mut hub) = hub.try_lock() else { return false };
    hub.set_term(shared.term());
    hub.deliver_now(&shared.watch_inbox, revision, changes)
}
