//! Latency statistics, accurate to three significant digits.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Longer times are recorded as this: one day.
const MAX_NANOS: u64 = 86_400_000_000_000;

#[derive(Clone, Debug)]
pub(crate) struct Times {
    histogram: Histogram<u64>,
    /// Exact, whereas the histogram rounds up.
    max: Duration,
}

impl Default for Times {
    fn default() -> Self {
        Self { histogram: Histogram::new_with_max(MAX_NANOS, 3).expect("the bounds are valid"), max: Duration::ZERO }
    }
}

impl Times {
    pub(crate) fn add(&mut self, time: Duration) {
        self.max = self.max.max(time);
        self.histogram.saturating_record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    pub(crate) fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// This and the following statistics are in seconds, and 0 without samples.
    pub(crate) fn max(&self) -> f64 {
        self.max.as_secs_f64()
    }

    pub(crate) fn mean(&self) -> f64 {
        self.histogram.mean() / 1e9
    }

    pub(crate) fn deviation(&self) -> f64 {
        self.histogram.stdev() / 1e9
    }

    /// Returns an upper bound on the quantile `part`.
    pub(crate) fn quantile(&self, part: f64) -> f64 {
        (self.histogram.value_at_quantile(part) as f64 / 1e9).min(self.max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_match_known_samples() {
        let mut times = Times::default();
        (1..=1_000).for_each(|n| times.add(Duration::from_millis(n)));
        for (part, seconds) in [(0.5, 0.5), (0.99, 0.99), (0.999, 0.999), (1.0, 1.0)] {
            let found = times.quantile(part);
            assert!(found >= seconds && found < seconds * 1.001, "{part}: {found}");
        }
        assert_eq!((times.quantile(1.0), times.count()), (times.max(), 1_000));
        assert!((times.mean() - 0.5005).abs() < 1e-4, "{}", times.mean());
        assert!((times.deviation() - 0.288_675).abs() < 1e-4, "{}", times.deviation());
        let none = Times::default();
        assert_eq!((none.quantile(0.5), none.max(), none.deviation()), (0.0, 0.0, 0.0));
    }
}
