//! Decides from the delay of renewals whether a member can accept more sessions. Pure: callers pass `now_ms`.
//!
//! The *load* is the mean delay as a share of its limit, and a member is full at 1. Three rules keep other causes of
//! delay from counting:
//!
//! - A member with few sessions has no load, because refusing new ones would not help it.
//! - The load is the lower of two successive periods. After an election, the delayed renewals end in one burst.
//! - No delay counts as more than twice the limit, so a few slow clients cannot fill a member.

/// With fewer sessions, a slow member has another cause.
pub const MIN_SESSIONS: u64 = 2_000;
/// A period lasts until it has both this length and this many renewals.
const PERIOD_MS: u64 = 1_000;
const MIN_RENEWALS: u32 = 100;
/// A load is forgotten after this time. A full member stays full for as long, so that it can work off its backlog.
const MEMORY_MS: u64 = 5_000;

const FULL: f64 = 1.0;
const MAX_SAMPLE: f64 = 2.0;

/// One member's sessions, and the recent delay of their renewals.
#[derive(Debug, Default)]
pub struct SessionLoad {
    sessions: u64,
    period: Period,
    previous_mean: f64,
    load: f64,
    measured_ms: u64,
}

#[derive(Debug, Default)]
struct Period {
    began_ms: u64,
    renewals: u32,
    sum: f64,
}

impl SessionLoad {
    pub fn add_session(&mut self) {
        self.sessions += 1;
    }

    pub fn remove_session(&mut self) {
        self.sessions -= 1;
    }

    /// Records a renewal that has just ended. `delay_ms` comes from [`Hold::delay_ms`](super::Hold::delay_ms).
    pub fn record(&mut self, now_ms: u64, delay_ms: u64, limit_ms: u64) {
        if now_ms >= self.period.began_ms + MEMORY_MS {
            // Renewals are too rare to be the load.
            self.period = Period { began_ms: now_ms, ..Period::default() };
            self.previous_mean = 0.0;
        }

        self.period.renewals += 1;
        self.period.sum += (delay_ms as f64 / limit_ms.max(1) as f64).min(MAX_SAMPLE);
        if now_ms < self.period.began_ms + PERIOD_MS || self.period.renewals < MIN_RENEWALS {
            return;
        }

        let mean = self.period.sum / f64::from(self.period.renewals);
        let load = mean.min(self.previous_mean);
        self.previous_mean = mean;
        self.period = Period { began_ms: now_ms, ..Period::default() };
        if load >= FULL || !self.is_full(now_ms) {
            self.load = load;
            self.measured_ms = now_ms;
        }
    }

    /// Returns the load, from 0 to 2.
    #[must_use]
    pub fn get(&self, now_ms: u64) -> f64 {
        if self.sessions >= MIN_SESSIONS && now_ms < self.measured_ms + MEMORY_MS { self.load } else { 0.0 }
    }

    #[must_use]
    pub fn is_full(&self, now_ms: u64) -> bool {
        self.get(now_ms) >= FULL
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const LIMIT_MS: u64 = 500;

    fn with_sessions(sessions: u64) -> SessionLoad {
        SessionLoad { sessions, ..SessionLoad::default() }
    }

    /// Records a renewal in each millisecond, and returns whether the member was ever full.
    fn renew(load: &mut SessionLoad, times_ms: Range<u64>, delay_ms: impl Fn(u64) -> u64) -> bool {
        times_ms.fold(false, |was_full, now_ms| {
            load.record(now_ms, delay_ms(now_ms), LIMIT_MS);
            was_full || load.is_full(now_ms)
        })
    }

    #[test]
    fn a_member_is_full_while_renewals_are_late_and_a_little_longer() {
        let mut load = with_sessions(MIN_SESSIONS);
        assert!(!renew(&mut load, 0..3_001, |_| 250));
        assert_eq!(load.get(3_000), 0.5);

        assert!(renew(&mut load, 3_001..5_001, |_| 600));
        renew(&mut load, 5_001..9_000, |_| 0);
        assert!(load.is_full(9_000));
        assert!(!renew(&mut load, 10_000..12_000, |_| 0));
    }

    #[test]
    fn a_member_without_renewals_does_not_stay_full() {
        let mut load = with_sessions(MIN_SESSIONS);
        assert!(renew(&mut load, 0..3_000, |_| 600));
        assert_eq!(load.get(3_000 + MEMORY_MS), 0.0);
    }

    #[test]
    fn few_sessions_or_few_renewals_never_fill_a_member() {
        assert!(!renew(&mut with_sessions(MIN_SESSIONS - 1), 0..10_000, |_| 9_000));

        let mut load = with_sessions(MIN_SESSIONS);
        for now_ms in (0..60_000).step_by(100) {
            load.record(now_ms, 9_000, LIMIT_MS);
            assert!(!load.is_full(now_ms));
        }
    }

    #[test]
    fn neither_an_election_nor_a_slow_minority_fills_a_member() {
        let mut load = with_sessions(MIN_SESSIONS);
        assert!(!renew(&mut load, 0..2_500, |_| 100));
        for _ in 0..MIN_SESSIONS {
            load.record(4_500, 2_000, LIMIT_MS);
        }
        assert!(!renew(&mut load, 4_500..9_000, |_| 100));
        assert!(!renew(&mut load, 9_000..20_000, |now_ms| if now_ms % 3 == 0 { 60_000 } else { 100 }));
    }
}
