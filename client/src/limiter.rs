//! A rate limit shared between processes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    Error,
    store::{Attempts, KeyPrefix, Store, encode, require},
};

const RECIPE: &str = "rate-limiter";
/// Key for the time at which all granted permits are replenished, in Unix nanoseconds.
const REPLENISHED_AT: &str = "paid";

/// A rate of `permits` per `per_ms`, allowing `burst` permits at once after an idle period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    pub permits: u32,
    pub per_ms: u32,
    pub burst: u32,
}

impl Rate {
    fn checked(self) -> Result<Self, Error> {
        require(self.permits.min(self.per_ms).min(self.burst) > 0, "permits, time and burst must be above 0")
            .map(|()| self)
    }

    /// Returns the new `replenished_ns` after taking `permits`, or the milliseconds to wait.
    fn take(self, permits: u32, replenished_ns: u128, now_ms: u64) -> Result<u128, u64> {
        let permit_ns = (u128::from(self.per_ms) * 1_000_000).div_ceil(self.permits.into());
        let now_ns = u128::from(now_ms) * 1_000_000;

        // Each permit postpones the time at which the bucket is full again. That time may be at most one burst away.
        let next_ns = replenished_ns.max(now_ns).saturating_add(permit_ns * u128::from(permits));
        match next_ns.saturating_sub(now_ns + permit_ns * u128::from(self.burst)) {
            0 => Ok(next_ns),
            early_ns => Err(early_ns.div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)),
        }
    }
}

/// A token bucket in one key (the generic cell rate algorithm of ITU-T I.371).
///
/// Grants at most `burst` + rate × (T + S) permits in any period T, where S is the clock skew between clients. An
/// acquisition costs a read and a write, and a rejection one read, so acquire in batches at high rates. Waiters are
/// unordered.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    prefix: KeyPrefix,
    rate: Rate,
}

impl RateLimiter {
    /// Creates the limiter, or changes its rate for clients that open it later.
    ///
    /// # Errors
    /// [`Error::BadArgument`] or [`Error::Foreign`].
    pub async fn declare(store: &(impl Store + Clone), name: &str, rate: Rate) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        // Every field of the rate may change.
        let fixed_field = None;
        prefix.declare(RECIPE, json!(rate.checked()?), fixed_field).await?;
        Ok(Self { prefix, rate })
    }

    /// Opens an existing limiter.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn open(store: &(impl Store + Clone), name: &str) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        Ok(Self { rate: prefix.settings::<Rate>(RECIPE).await?.checked()?, prefix })
    }

    /// Acquires permits without waiting.
    ///
    /// # Errors
    /// [`Error::Limited`], or [`Error::BadArgument`] if `permits` exceeds the burst. After any other error, the permits
    /// may have been consumed.
    pub async fn try_acquire(&self, permits: u32) -> Result<(), Error> {
        require(permits <= self.rate.burst, "cannot acquire more permits than the burst size")?;
        let mut attempts = Attempts::default();
        loop {
            let (replenished_ns, mod_revision) = self.prefix.get(REPLENISHED_AT).await?;
            let taken = self.rate.take(permits, replenished_ns.unwrap_or(0), self.prefix.store.wall_ms());
            let next_ns = taken.map_err(|ms| Error::Limited { retry_in: Duration::from_millis(ms) })?;
            // This compare-and-swap fails if another client has taken permits since the read.
            if self.prefix.swap(REPLENISHED_AT, mod_revision, encode(&next_ns)).await? {
                return Ok(());
            }
            attempts.back_off(&*self.prefix.store).await?;
        }
    }

    /// Acquires permits, waiting until they are available.
    ///
    /// # Errors
    /// Same as [`RateLimiter::try_acquire`], except for [`Error::Limited`].
    pub async fn acquire(&self, permits: u32) -> Result<(), Error> {
        loop {
            match self.try_acquire(permits).await {
                Err(Error::Limited { retry_in }) => self.prefix.store.pause(crate::store::millis(retry_in)).await,
                done => return done,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuous_requests_get_the_burst_plus_the_rate() {
        let (rate, mut replenished_ns, mut given) = (Rate { permits: 4, per_ms: 1_000, burst: 7 }, 0, 0);
        for now_ms in 5_000..=15_000 {
            while let Ok(next_ns) = rate.take(1, replenished_ns, now_ms) {
                (replenished_ns, given) = (next_ns, given + 1);
            }
        }
        assert_eq!((given, rate.take(2, replenished_ns, 15_000)), (7 + 40, Err(500)));
    }
}
