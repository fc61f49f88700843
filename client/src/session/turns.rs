//! Limits how many sessions of one client resume at a time.
//!
//! When a member fails, all of its sessions need a new stream. Thousands of simultaneous attempts would delay the
//! heartbeats of the other sessions, and of those that have just resumed.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

const MAX_RESUMING: usize = 32;
/// A session with less time, such as a registration, may need all of it for the attempt itself.
const MIN_AVAILABLE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Turns(Semaphore);

impl Turns {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(MAX_RESUMING))
    }

    /// Waits for a turn, which lasts until it is dropped. Returns `None` once the session needs none, or is running out of
    /// time. `available` counts from its last confirmed heartbeat, and `silence` has passed since then.
    pub(super) async fn await_turn(
        &self,
        available: Duration,
        silence: Duration,
        is_needed: impl Fn() -> bool,
    ) -> Option<SemaphorePermit<'_>> {
        if available < MIN_AVAILABLE {
            return None;
        }

        // The jitter keeps many sessions from giving up at once.
        let max_wait = available.mul_f64(rand::random_range(1.0 / 2.0..5.0 / 6.0));
        let no_longer_needed = async {
            while is_needed() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = no_longer_needed => None,
            turn = timeout(max_wait.saturating_sub(silence), self.0.acquire()) => turn.ok()?.ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn a_session_waits_for_a_turn_unless_it_is_running_out_of_time() {
        let turns = Turns::new();
        let await_turn = |silence| turns.await_turn(HOUR, silence, || true);
        let mut resuming = Vec::new();
        for _ in 0..MAX_RESUMING {
            resuming.push(await_turn(Duration::ZERO).await.expect("a turn is free"));
        }

        assert!(timeout(Duration::from_millis(20), await_turn(Duration::ZERO)).await.is_err());
        assert!(await_turn(HOUR * 5 / 6).await.is_none());

        resuming.pop();
        assert!(await_turn(Duration::ZERO).await.is_some());
    }

    #[tokio::test]
    async fn a_lock_that_is_requested_meanwhile_ends_the_wait() {
        let turns = Turns(Semaphore::new(0));
        let has_no_lock = Cell::new(true);

        let waiting = turns.await_turn(HOUR, Duration::ZERO, || has_no_lock.replace(false));
        assert!(timeout(Duration::from_secs(60), waiting).await.expect("the wait ends").is_none());
    }

    #[tokio::test]
    async fn a_session_with_a_short_grace_period_takes_no_turn() {
        assert!(Turns::new().await_turn(Duration::from_millis(600), Duration::ZERO, || true).await.is_none());
    }
}
