//! Lets a request wake the thread that refreshes a source's keys, and wait for the result.

use std::{
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use conclave_storage::sync::lock;
use tokio::sync::watch;

/// Decides when one source is read next.
#[derive(Default)]
pub struct RefreshSchedule {
    state: Mutex<State>,
    requested: Condvar,
    finished: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    is_requested: bool,
    /// The earliest start of the next refresh. It lies in the past while a refresh runs.
    allowed_at: Option<Instant>,
}

impl RefreshSchedule {
    /// Releases the requests that waited for the last refresh, and blocks until the next one is due.
    ///
    /// That is after `max_interval`, or sooner on request, but never before `min_interval`.
    pub fn wait_until_due(&self, min_interval: Duration, max_interval: Duration) {
        lock(&self.state).allowed_at = Some(Instant::now() + min_interval);
        self.finished.send_replace(());
        thread::sleep(min_interval);

        let remaining = max_interval.saturating_sub(min_interval);
        let woken = self.requested.wait_timeout_while(lock(&self.state), remaining, |state| !state.is_requested);
        let (mut state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        state.is_requested = false;
    }

    /// Asks for a refresh. Returns a future for its end, unless it cannot start before `deadline`.
    pub(super) fn request(self: Arc<Self>, deadline: Instant) -> Option<impl Future<Output = ()>> {
        let mut finished = self.finished.subscribe();
        let is_in_time = {
            let mut state = lock(&self.state);
            state.is_requested = true;
            state.is_due_before(deadline)
        };
        self.requested.notify_one();

        is_in_time.then_some(async move {
            // The sender lives in `self`, so neither wait can fail.
            let _ = finished.changed().await;
            // That refresh may have begun before the request, and missed the key.
            let is_due_again = lock(&self.state).is_due_before(deadline);
            if is_due_again {
                let _ = finished.changed().await;
            }
        })
    }
}

impl State {
    fn is_due_before(&self, deadline: Instant) -> bool {
        self.is_requested && self.allowed_at.is_none_or(|allowed_at| allowed_at < deadline)
    }
}
