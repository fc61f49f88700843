//! A latency histogram with 64 buckets per doubling: quantiles are within 2%, using a few kB.

use std::time::Duration;

/// Log2 of the buckets per doubling.
const STEPS: u32 = 6;

#[derive(Clone, Debug, Default)]
pub(in crate::commands) struct Times {
    counts: Vec<u64>,
    count: u64,
    max: f64,
    /// The mean so far, and the sum of squared distances to it (Welford).
    mean: f64,
    spread: f64,
}

impl Times {
    pub(in crate::commands) fn add(&mut self, time: Duration) {
        let place = place(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        if self.counts.len() <= place {
            self.counts.resize(place + 1, 0);
        }
        self.counts[place] += 1;
        self.count += 1;
        let seconds = time.as_secs_f64();
        self.max = self.max.max(seconds);
        let off = seconds - self.mean;
        self.mean += off / self.count as f64;
        self.spread += off * (seconds - self.mean);
    }

    pub(in crate::commands) fn count(&self) -> u64 {
        self.count
    }

    /// This and the following statistics are in seconds, and 0 without samples.
    pub(in crate::commands) fn max(&self) -> f64 {
        self.max
    }

    pub(in crate::commands) fn mean(&self) -> f64 {
        self.mean
    }

    pub(in crate::commands) fn deviation(&self) -> f64 {
        if self.count == 0 { 0.0 } else { (self.spread / self.count as f64).sqrt() }
    }

    /// Returns an upper bound on the quantile `part`.
    pub(in crate::commands) fn quantile(&self, part: f64) -> f64 {
        let rank = (self.count as f64 * part).ceil() as u64;
        let mut sum = 0;
        let found = self.counts.iter().position(|count| {
            sum += count;
            sum >= rank.max(1)
        });
        found.map_or(0.0, |place| (end(place) as f64 / 1e9).min(self.max))
    }
}

/// Returns the bucket index: exact up to 64, and by the top seven bits above that.
fn place(nanos: u64) -> usize {
    let doublings = nanos.checked_ilog2().unwrap_or(0).saturating_sub(STEPS);
    let place = (u64::from(doublings) << STEPS) + (nanos >> doublings);
    usize::try_from(place).expect("the histogram has about 4,000 buckets")
}

/// Returns a bucket's largest value.
fn end(place: usize) -> u64 {
    let doublings = (place >> STEPS).saturating_sub(1);
    let first = (place - (doublings << STEPS)) as u64;
    ((first + 1) << doublings).wrapping_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_narrow() {
        let mut nanos = 0;
        for expected in 0..3_000 {
            assert_eq!(place(nanos), expected, "{nanos}");
            let last = end(expected);
            assert_eq!(place(last), expected, "{last}");
            assert!((last - nanos) * 64 <= nanos, "{nanos} to {last}");
            nanos = last + 1;
        }
        assert_eq!(end(place(u64::MAX)), u64::MAX);
    }

    #[test]
    fn statistics_match_known_samples() {
        let mut times = Times::default();
        (1..=1_000).for_each(|n| times.add(Duration::from_millis(n)));
        for (part, seconds) in [(0.5, 0.5), (0.99, 0.99), (0.999, 0.999)] {
            let found = times.quantile(part);
            assert!(found >= seconds && found < seconds * 1.02, "{part}: {found}");
        }
        assert_eq!((times.quantile(1.0), times.max(), times.count()), (1.0, 1.0, 1_000));
        assert!((times.mean() - 0.5005).abs() < 1e-9, "{}", times.mean());
        assert!((times.deviation() - 0.288_675).abs() < 1e-6, "{}", times.deviation());
        let none = Times::default();
        assert_eq!((none.quantile(0.5), none.max(), none.deviation()), (0.0, 0.0, 0.0));
    }
}
