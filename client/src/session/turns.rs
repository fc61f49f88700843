//! Limits how many sessions of one client resume at a time.
//!
//! When a member fails, all of its sessions need a new stream. Thousands of simultaneous attempts would delay the
//! heartbeats of the other sessions, and of those that have just resumed.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

const MAX_RESUMING: usize = 32;

pub(crate) struct Turns(Semaphore);

impl Turns {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(MAX_RESUMING))
    }

    /// Waits for a turn, which lasts until it is dropped. Returns `None` if the session must go without one, because it
    /// is running out of time. `available` counts from its last confirmed heartbeat, and `silence` has passed since then.
    pub(super) async fn await_turn(&self, available: Duration, silence: Duration) -> Option<SemaphorePermit<'_>> {
        // The jitter keeps many sessions from giving up at once.
        let max_wait = available.mul_f64(rand::random_range(1.0 / 2.0..5.0 / 6.0));
        timeout(max_wait.saturating_sub(silence), self.0.acquire()).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn a_session_waits_for_a_turn_unless_it_is_running_out_of_time() {
        let turns = Turns::new();
        let mut resuming = Vec::new();
        for _ in 0..MAX_RESUMING {
            resuming.push(turns.await_turn(HOUR, Duration::ZERO).await.expect("a turn is free"));
        }

        assert!(timeout(Duration::from_millis(20), turns.await_turn(HOUR, Duration::ZERO)).await.is_err());
        assert!(turns.await_turn(HOUR, HOUR * 5 / 6).await.is_none());

        resuming.pop();
        assert!(turns.await_turn(HOUR, Duration::ZERO).await.is_some());
    }
}
