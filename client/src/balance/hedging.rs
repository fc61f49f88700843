//! Estimates tail latency, to decide when to hedge a call.

use std::{collections::VecDeque, ops::RangeInclusive, time::Duration};

use super::error::{Error, check};

/// Number of recent calls tracked: enough for ten above the 99th percentile.
const WINDOW: usize = 1_024;
/// Minimum samples needed to estimate tail latency.
const MIN_CALLS: usize = 100;
/// Buckets per doubling of latency, for a precision of 1/16.
const STEPS: u64 = 16;

/// Computes how long to wait before sending a hedged call to another instance.
///
/// The delay is a latency quantile of the last 1,024 calls, overestimated by at most 1/16 and clamped to a range. At
/// 0.95, one call in twenty is hedged. Until 100 calls are recorded, the delay is the range's maximum. The quantile
/// lags a sudden slowdown, so charge each hedge to the [`RetryBudget`](super::RetryBudget). Recording is O(1), and a
/// query scans at most 459 counters. Uses at most 3 KiB.
///
/// Source: Dean and Barroso, "The tail at scale", 2013; buckets as in HdrHistogram.
#[derive(Debug)]
pub struct HedgeDelay {
    quantile: f64,
    range: RangeInclusive<Duration>,
    /// Buckets of the latest calls, the oldest first.
    latest: VecDeque<u16>,
    /// Number of recent calls in each bucket.
    counts: Vec<u16>,
}

impl HedgeDelay {
    /// Creates an estimator. `quantile` is from 0.5 to 0.999, and `range` ends at one hour or less.
    pub fn new(quantile: f64, range: RangeInclusive<Duration>) -> Result<Self, Error> {
        check("quantile", quantile, 0.5..=0.999)?;
        let max = range.end().as_secs_f64();
        check("longest delay in seconds", max, 0.0..=3_600.0)?;
        check("shortest delay in seconds", range.start().as_secs_f64(), 0.0..=max)?;
        let counts = vec![0; bucket(*range.end()) + 1];
        Ok(Self { quantile, range, latest: VecDeque::with_capacity(WINDOW), counts })
    }

    /// Records a call's latency. For a call cancelled because its hedge finished first, pass the time it ran.
    pub fn record(&mut self, latency: Duration) {
        if self.latest.len() == WINDOW {
            let oldest = self.latest.pop_front().expect("the window is not empty");
            self.counts[usize::from(oldest)] -= 1;
        }
        // Longer latencies count as the range's maximum.
        let bucket = bucket(latency.min(*self.range.end()));
        self.counts[bucket] += 1;
        self.latest.push_back(bucket as u16);
    }

    /// Returns how long to wait for a response before hedging.
    pub fn delay(&self) -> Duration {
        let min = *self.range.start();
        let max = *self.range.end();
        if self.latest.len() < MIN_CALLS {
            return max;
        }

        let rank = (self.quantile * self.latest.len() as f64).ceil() as u32;
        let cumulative = self.counts.iter().scan(0, |sum, count| {
            *sum += u32::from(*count);
            Some(*sum)
        });
        let bucket = cumulative.take_while(|sum| *sum < rank).count();
        bucket_end(bucket).clamp(min, max)
    }
}

/// Returns a latency's bucket. Buckets come in groups of 16: `doublings` selects the group, and `step` the bucket in
/// it.
///
/// | `doublings` | Microseconds | Width of a bucket |
/// |---|---|---|
/// | 0 | 0 to 15 | 1 |
/// | 1 | 16 to 31 | 1 |
/// | 2 | 32 to 63 | 2 |
/// | 3 | 64 to 127 | 4 |
///
/// An hour is in bucket 458.
fn bucket(time: Duration) -> usize {
    let micros = time.as_micros() as u64;
    let doublings = u64::from((micros / STEPS).checked_ilog2().map_or(0, |log| log + 1));
    let step = if doublings == 0 { micros } else { (micros >> (doublings - 1)) - STEPS };
    (doublings * STEPS + step) as usize
}

/// The time at which the next bucket begins.
fn bucket_end(bucket: usize) -> Duration {
    let doublings = bucket as u64 / STEPS;
    let step = bucket as u64 % STEPS + 1;
    Duration::from_micros(if doublings == 0 { step } else { (STEPS + step) << (doublings - 1) })
}
