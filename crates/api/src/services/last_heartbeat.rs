//! Tells any thread for how long the client of a session stream has been silent.

use std::sync::Mutex;

use conclave_state::session::Terms;
use conclave_storage::sync::lock;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct LastHeartbeat {
    arrived: Mutex<Instant>,
    overdue_ms: u64,
}

impl LastHeartbeat {
    /// The start of a stream counts as a heartbeat.
    pub(super) fn new(terms: Terms) -> Self {
        Self { arrived: Mutex::new(Instant::now()), overdue_ms: terms.overdue_ms() }
    }

    pub(super) fn record(&self) {
        *lock(&self.arrived) = Instant::now();
    }

    pub(crate) fn silent_ms(&self) -> u64 {
        lock(&self.arrived).elapsed().as_millis() as u64
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.silent_ms() > self.overdue_ms
    }
}
