//! Counters and histograms with one writer at a time. An update takes no locked instruction.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::Text;

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub fn add(&self, amount: u64) {
        self.0.store(self.get().wrapping_add(amount), Relaxed);
    }

    #[must_use]
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A histogram of durations whose `BUCKETS` upper bounds start at `FIRST_US` microseconds and double, like etcd's.
#[derive(Debug)]
pub struct Durations<const FIRST_US: u64, const BUCKETS: usize> {
    buckets: [Counter; BUCKETS],
    above: Counter,
    sum_us: Counter,
}

impl<const FIRST_US: u64, const BUCKETS: usize> Default for Durations<FIRST_US, BUCKETS> {
    fn default() -> Self {
        Self {
            buckets: std::array::from_fn(|_| Counter::default()),
            above: Counter::default(),
            sum_us: Counter::default(),
        }
    }
}

impl<const FIRST_US: u64, const BUCKETS: usize> Durations<FIRST_US, BUCKETS> {
    pub fn observe(&self, duration: Duration) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        // The number of doublings of the first bound that it takes to reach `us`.
        let bucket = u64::BITS - (us.saturating_sub(1) / FIRST_US).leading_zeros();
        self.buckets.get(bucket as usize).unwrap_or(&self.above).add(1);
        self.sum_us.add(us);
    }

    /// Adds the sum of `all` to the open family. As in etcd, a labelled series appears with its first observation.
    pub fn write<'a>(text: &mut Text, labels: &[(&str, &str)], all: impl IntoIterator<Item = &'a Self>) {
        let mut counts = vec![0; BUCKETS + 1];
        let mut sum_us = 0.0;
        for one in all {
            counts.iter_mut().zip(one.buckets.iter().chain([&one.above])).for_each(|(sum, count)| *sum += count.get());
            sum_us += one.sum_us.get() as f64;
        }
        if labels.is_empty() || counts.iter().any(|count| *count > 0) {
            let bounds: [_; BUCKETS] = std::array::from_fn(|bucket| (FIRST_US << bucket) as f64 / 1e6);
            text.histogram(labels, &bounds, &counts, sum_us / 1e6);
        }
    }
}
