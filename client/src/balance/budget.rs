//! Limits retries to a fraction of recent calls.

use std::time::{Duration, Instant};

use super::error::{Error, check};

/// The window slides in tenths, as in Finagle.
const SLOTS: usize = 10;
/// Cost of one retry, scaled so that a ratio of 0.001 is representable.
const RETRY_COST: i64 = 1_000;

/// Limits a client's retries to a fraction of its calls, so that they do not worsen an overload.
///
/// Each window allows `ratio` retries per call, plus `min_per_second` for clients that call rarely. Unused budget
/// expires with the window. A *hedge*, which is a second attempt sent while the first is still running, costs as much
/// as a retry. Each method takes constant time.
///
/// Source: Finagle's `RetryBudget`.
#[derive(Debug)]
pub struct RetryBudget {
    /// Credit added per call.
    deposit: i64,
    /// Credit available regardless of calls.
    reserve: i64,
    slot_duration: Duration,
    /// Ring buffer of deposits minus withdrawals per time slot.
    slots: [i64; SLOTS],
    current: usize,
    /// When the current slot began.
    since: Instant,
}

impl RetryBudget {
    /// Creates a budget. `ratio` is from 0 to 10, `min_per_second` at most a million, and `window` from a second to an
    /// hour. Finagle uses 0.2, 10 and 10 s.
    pub fn new(ratio: f64, min_per_second: u32, window: Duration, now: Instant) -> Result<Self, Error> {
        check("ratio", ratio, 0.0..=10.0)?;
        check("min_per_second", f64::from(min_per_second), 0.0..=1e6)?;
        check("window in seconds", window.as_secs_f64(), 1.0..=3_600.0)?;
        let deposit = (ratio * RETRY_COST as f64).round() as i64;
        let reserve = (f64::from(min_per_second) * window.as_secs_f64() * RETRY_COST as f64) as i64;
        Ok(Self { deposit, reserve, slot_duration: window / SLOTS as u32, slots: [0; SLOTS], current: 0, since: now })
    }

    /// Records the first attempt of a call.
    pub fn deposit(&mut self, now: Instant) {
        self.advance(now);
        self.slots[self.current] = self.slots[self.current].saturating_add(self.deposit);
    }

    /// Deducts one retry from the budget. Returns false if the budget is exhausted.
    #[must_use = "send the retry only if the budget allows it"]
    pub fn withdraw(&mut self, now: Instant) -> bool {
        self.advance(now);
        let balance = self.slots.iter().fold(self.reserve, |sum, slot| sum.saturating_add(*slot));
        if balance < RETRY_COST {
            return false;
        }
        self.slots[self.current] -= RETRY_COST;
        true
    }

    /// Moves to the slot that contains `now`, clearing expired slots.
    fn advance(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.since).as_nanos() / self.slot_duration.as_nanos();
        if passed >= SLOTS as u128 {
            self.slots = [0; SLOTS];
            self.since = now;
            return;
        }
        for _ in 0..passed {
            self.current = (self.current + 1) % SLOTS;
            self.slots[self.current] = 0;
            self.since += self.slot_duration;
        }
    }
}
