//! Limits the rate of background work, with one token bucket for each class of work.
//!
//! A job does a bounded amount of work, charges its cost, and pauses for the delay that it gets back. Jobs of one class
//! therefore take turns. A stage of the event loop leaves the pause to its caller, so the simulator runs the same code.
//!
//! See `docs/internals/decisions/storage.md`.

use std::{
    sync::{Condvar, Mutex},
    time::{Duration, Instant},
};

use conclave_storage::sync::lock;

use crate::host::Host;

/// A bucket holds the tokens of this period. It spans several Raft ticks, so a job that wakes late keeps its rate.
const BURST: Duration = Duration::from_millis(50);

/// Bytes that a long job charges at a time, so that concurrent jobs get similar shares.
pub const QUANTUM_BYTES: u64 = 1 << 20;

/// A kind of work that has its own rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkClass {
    /// Sending snapshots and old log entries. Measured in bytes.
    Recovery,
    /// Backups, scrubbing, rewriting compacted history and deleting files. Measured in bytes.
    Background,
    /// Revoking expired leases. Measured in leases.
    LeaseExpiry,
}

impl WorkClass {
    pub const ALL: [Self; 3] = [Self::Recovery, Self::Background, Self::LeaseExpiry];

    /// Returns the value of the `class` label in metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Recovery => "recovery",
            Self::Background => "background",
            Self::LeaseExpiry => "lease_expiry",
        }
    }
}

/// The limit per second of each [`WorkClass`]. Zero means no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThrottleRates {
    pub recovery_bytes: u64,
    pub background_bytes: u64,
    pub expired_leases: u64,
    /// Backups are not limited while the member applies no writes.
    pub exempt_idle_backups: bool,
}

#[derive(Debug, Default)]
struct Bucket {
    /// When the bucket will be full again. `None` before its first use.
    full_at: Option<Instant>,
    waited: Duration,
}

impl Bucket {
    /// Takes tokens, and returns the time until the bucket is out of debt.
    ///
    /// Tokens are measured by the time that it takes to refill them. At 10 MB/s, 1 MB has a `cost` of 100 ms. A full
    /// bucket covers [`BURST`] of that, and the job must wait for the rest.
    fn take(&mut self, cost: Duration, now: Instant) -> Duration {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + cost;
        let delay = full_at.saturating_duration_since(now + BURST);
        self.full_at = Some(full_at);
        self.waited += delay;
        delay
    }
}

/// A member's throttle. The default has no limits.
#[derive(Debug, Default)]
pub struct Throttle {
    rates: ThrottleRates,
    host: Host,
    buckets: [Mutex<Bucket>; WorkClass::ALL.len()],
    is_stopped: Mutex<bool>,
    stopped: Condvar,
}

impl Throttle {
    pub fn new(rates: ThrottleRates, host: Host) -> Self {
        Self { rates, host, ..Self::default() }
    }

    /// Returns the limit per second, if there is one.
    pub fn rate(&self, class: WorkClass) -> Option<u64> {
        let rate = match class {
            WorkClass::Recovery => self.rates.recovery_bytes,
            WorkClass::Background => self.rates.background_bytes,
            WorkClass::LeaseExpiry => self.rates.expired_leases,
        };
        (rate > 0).then_some(rate)
    }

    /// Charges `cost`, and returns how long the job must pause before it does more.
    #[must_use]
    pub fn charge(&self, class: WorkClass, cost: u64) -> Duration {
        let Some(rate) = self.rate(class) else { return Duration::ZERO };
        if cost == 0 {
            return Duration::ZERO;
        }

        let refill_time = Duration::from_nanos(cost.saturating_mul(1_000_000_000) / rate);
        lock(&self.buckets[class as usize]).take(refill_time, self.host.now())
    }

    /// Like [`Self::charge`], for a part of a backup. `is_idle` means that no write was applied while it was read.
    #[must_use]
    pub fn charge_backup(&self, bytes: u64, is_idle: bool) -> Duration {
        if is_idle && self.rates.exempt_idle_backups {
            Duration::ZERO
        } else {
            self.charge(WorkClass::Background, bytes)
        }
    }

    /// Blocks for a delay that [`Self::charge`] returned, or until the member stops.
    pub fn pause(&self, delay: Duration) {
        if !delay.is_zero() {
            drop(self.stopped.wait_timeout_while(lock(&self.is_stopped), delay, |is_stopped| !*is_stopped));
        }
    }

    /// Ends all current and future pauses, so that they do not delay a shutdown.
    pub fn stop(&self) {
        *lock(&self.is_stopped) = true;
        self.stopped.notify_all();
    }

    /// Returns the sum of the delays imposed on a class.
    #[must_use]
    pub fn waited(&self, class: WorkClass) -> Duration {
        lock(&self.buckets[class as usize]).waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn a_job_keeps_its_rate_even_if_it_wakes_late() {
        for late in [Duration::ZERO, BURST / 2] {
            let (mut bucket, start) = (Bucket::default(), Instant::now());
            let end = (0..100).fold(start, |now, _| now + bucket.take(SECOND, now) + late);
            assert_eq!(end - start, 100 * SECOND - BURST + late);
        }
    }

    #[test]
    fn jobs_share_a_bucket_and_idle_time_saves_only_one_burst() {
        let (mut bucket, start) = (Bucket::default(), Instant::now());
        for now in [start, start + DAY] {
            let delays = [BURST, SECOND, SECOND].map(|cost| bucket.take(cost, now));
            assert_eq!(delays, [Duration::ZERO, SECOND, 2 * SECOND]);
        }
        assert_eq!(bucket.waited, 6 * SECOND);
    }

    #[test]
    fn classes_are_independent_and_zero_is_unlimited() {
        let rates = ThrottleRates { background_bytes: 1_000, expired_leases: 10, ..Default::default() };
        let throttle = Throttle::new(rates, Host::default());
        let delays = WorkClass::ALL.map(|class| throttle.charge(class, 1_000));
        assert_eq!(delays, [Duration::ZERO, SECOND - BURST, 100 * SECOND - BURST]);
        assert_eq!(WorkClass::ALL.map(|class| throttle.waited(class)), delays);
    }

    #[test]
    fn only_an_idle_member_can_exempt_a_backup() {
        for (exempt_idle_backups, is_idle, waits) in [(true, true, false), (true, false, true), (false, true, true)] {
            let rates = ThrottleRates { background_bytes: 1_000, exempt_idle_backups, ..Default::default() };
            assert_eq!(Throttle::new(rates, Host::default()).charge_backup(1_000, is_idle) > Duration::ZERO, waits);
        }
    }

    #[test]
    fn stopping_ends_a_pause() {
        let (throttle, (done, ended)) = (std::sync::Arc::new(Throttle::default()), std::sync::mpsc::channel());
        let paused = throttle.clone();
        std::thread::spawn(move || {
            paused.pause(DAY);
            done.send(())
        });
        throttle.stop();
        assert_eq!(ended.recv_timeout(60 * SECOND), Ok(()));
    }
}
