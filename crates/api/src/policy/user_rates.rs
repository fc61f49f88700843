//! Limits each user's request rate with a token bucket that holds one second's allowance.
//!
//! Renewals of leases, sessions and health checks are exempt, so a throttled user keeps them. No limit applies while
//! authentication is disabled.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use conclave_state::error::Error;

/// At this many buckets, the full ones are evicted.
const EVICTION_THRESHOLD: usize = 10_000;

/// A member's per-user rate limiters.
#[derive(Debug)]
pub(crate) struct UserRateLimiter {
    /// `None` means unlimited.
    per_second: Option<f64>,
    buckets: Mutex<HashMap<String, Bucket>>,
}

/// A token bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bucket {
    remaining: f64,
    at: Instant,
}

impl Bucket {
    pub(crate) fn full(now: Instant, per_second: f64) -> Self {
        Self { remaining: per_second, at: now }
    }

    pub(crate) fn has_token(self) -> bool {
        self.remaining >= 1.0
    }

    pub(crate) fn take(&mut self) {
        self.remaining -= 1.0;
    }

    pub(crate) fn refilled(self, now: Instant, per_second: f64) -> Self {
        let gained = now.saturating_duration_since(self.at).as_secs_f64() * per_second;
        Self { remaining: (self.remaining + gained).min(per_second), at: now }
    }
}

impl UserRateLimiter {
    /// A rate of 0 means unlimited.
    pub(crate) fn new(per_second: u32) -> Self {
        Self { per_second: (per_second > 0).then_some(per_second.into()), buckets: Mutex::default() }
    }

    /// Charges one request to an existing user.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if the user exceeds the rate.
    pub(crate) fn take(&self, user: &str, now: Instant) -> Result<(), Error> {
        let Some(per_second) = self.per_second else { return Ok(()) };
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if buckets.len() >= EVICTION_THRESHOLD && !buckets.contains_key(user) {
            buckets.retain(|_, bucket| bucket.refilled(now, per_second).remaining < per_second);
        }

        let found = buckets.get(user).copied().unwrap_or_else(|| Bucket::full(now, per_second));
        let mut bucket = found.refilled(now, per_second);
        let is_allowed = bucket.has_token();
        if is_allowed {
            bucket.take();
        }
        buckets.insert(user.to_owned(), bucket);
        if is_allowed { Ok(()) } else { Err(Error::RequestTooManyRequests) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_user_has_a_separate_rate_limit() {
        let (limiter, started) = (UserRateLimiter::new(3), Instant::now());
        let take = |user, ms| limiter.take(user, started + Duration::from_millis(ms)).is_ok();
        assert_eq!([take("a", 0), take("a", 0), take("a", 0), take("a", 0)], [true, true, true, false]);
        assert!(take("b", 0), "another one");
        assert!(!take("a", 300) && take("a", 400) && !take("a", 400), "a third of a second is one more");
        assert_eq!([0; 4].map(|_| take("a", 60_000)), [true, true, true, false], "what was not asked is not saved up");
        assert!((0..100).all(|_| UserRateLimiter::new(0).take("a", started).is_ok()));
    }

    #[test]
    fn idle_users_are_evicted() {
        let (limiter, started) = (UserRateLimiter::new(1), Instant::now());
        for n in 0..3 * EVICTION_THRESHOLD {
            assert!(limiter.take(&n.to_string(), started + Duration::from_millis(n as u64)).is_ok());
        }
        assert!(limiter.buckets.lock().expect("the lock is not poisoned").len() <= EVICTION_THRESHOLD);
    }
}
