//! The watch thread. Steps the hub when input arrives, and periodically for progress notifications.

use std::{sync::Arc, time::Duration};

use conclave_state::watch::{Hub, HubOptions};

use crate::runtime::shared::Shared;

/// Maximum interval between checks of the header term and of progress deadlines.
const MAX_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct WatchThread {
    shared: Arc<Shared>,
    hub: Hub,
}

impl WatchThread {
    pub(crate) fn new(shared: Arc<Shared>, options: HubOptions) -> Self {
        let hub = Hub::new(options, &shared.published.load_full());
        shared.stats.watching.get_or_init(|| hub.stats());
        Self { shared, hub }
    }

    /// Runs until the inbox is stopped.
    pub(crate) fn run(mut self) {
        let mut more = false;
        while self.shared.inbox.wait(if more { Duration::ZERO } else { self.idle_timeout() }) {
            more = self.step();
        }
    }

    fn idle_timeout(&self) -> Duration {
        let due = self.hub.next_tick_ms().map(|due| Duration::from_millis(due.saturating_sub(self.shared.now_ms())));
        due.unwrap_or(MAX_WAIT).min(MAX_WAIT)
    }

    /// Returns whether another step is due at once.
    pub(crate) fn step(&mut self) -> bool {
        let shared = &self.shared;
        self.hub.set_term(shared.term());
        self.hub.step(&shared.inbox, &|| shared.published.load_full(), shared.now_ms())
    }
}
