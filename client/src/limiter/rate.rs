//! The arithmetic of a token bucket whose state is one time: that at which it is full again. Performs no I/O.

use serde::{Deserialize, Serialize};

use crate::{Error, store::require};

pub(super) const NS_PER_MS: u128 = 1_000_000;

/// A rate of `permits` per `per_ms`, allowing `burst` permits at once after an idle period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    pub permits: u32,
    pub per_ms: u32,
    pub burst: u32,
}

impl Rate {
    pub(super) fn checked(self) -> Result<Self, Error> {
        require(self.permits.min(self.per_ms).min(self.burst) > 0, "permits, time and burst must be above 0")
            .map(|()| self)
    }

    /// Returns the time in which `permits` are replenished.
    pub(super) fn cost_ns(self, permits: u32) -> u128 {
        (u128::from(self.per_ms) * NS_PER_MS).div_ceil(self.permits.into()) * u128::from(permits)
    }

    /// Returns the time from which the bucket has `permits`, which must not exceed the burst.
    pub(super) fn available_ns(self, permits: u32, full_ns: u128) -> u128 {
        full_ns.saturating_sub(self.cost_ns(self.burst - permits))
    }

    /// Returns the new `full_ns` after taking `permits`.
    pub(super) fn take(self, permits: u32, full_ns: u128, now_ns: u128) -> u128 {
        full_ns.max(now_ns).saturating_add(self.cost_ns(permits))
    }

    /// Returns the `full_ns` at which as many permits are in use as under `former`.
    pub(super) fn convert(self, former: Self, full_ns: u128, now_ns: u128) -> u128 {
        let Some(former_ns) = full_ns.checked_sub(now_ns) else { return full_ns };
        let former_permit_ns = former.cost_ns(1);
        let whole_permits = u32::try_from(former_ns / former_permit_ns).unwrap_or(u32::MAX);
        let partial_ns = (former_ns % former_permit_ns * self.cost_ns(1)).div_ceil(former_permit_ns);
        now_ns + self.cost_ns(whole_permits) + partial_ns
    }

    /// Returns the `full_ns` of a bucket that is empty now.
    pub(super) fn empty(self, now_ns: u128) -> u128 {
        now_ns + self.cost_ns(self.burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u128 = 1_000 * NS_PER_MS;
    const NOW_NS: u128 = 1_800_000_000 * SECOND_NS;

    fn per_second(permits: u32, burst: u32) -> Rate {
        Rate { permits, per_ms: 1_000, burst }
    }

    fn available(rate: Rate, full_ns: u128) -> usize {
        (1..=rate.burst).filter(|permits| rate.available_ns(*permits, full_ns) <= NOW_NS).count()
    }

    #[test]
    fn continuous_requests_get_the_burst_plus_the_rate() {
        let rate = per_second(4, 7);
        let mut full_ns = 0;
        let mut given = 0;
        for now_ns in (5_000..=15_000).map(|ms| ms * NS_PER_MS) {
            while rate.available_ns(1, full_ns) <= now_ns {
                full_ns = rate.take(1, full_ns, now_ns);
                given += 1;
            }
        }
        assert_eq!((given, rate.available_ns(2, full_ns)), (7 + 40, 15_500 * NS_PER_MS));
    }

    #[test]
    fn a_new_rate_keeps_the_permits_in_use() {
        let former = per_second(20, 20);
        let full_ns = former.take(10, 0, NOW_NS);
        for (rate, expected) in [(per_second(2_000, 20), 10), (per_second(1, 20), 10), (per_second(20, 30), 20)] {
            assert_eq!(available(rate, rate.convert(former, full_ns, NOW_NS)), expected, "{rate:?}");
        }
    }

    #[test]
    fn a_partly_replenished_permit_stays_so() {
        let former = Rate { permits: 1, per_ms: u32::MAX, burst: u32::MAX };
        let rate = per_second(1, 1);
        assert_eq!(rate.convert(former, NOW_NS + former.cost_ns(1) / 4, NOW_NS), NOW_NS + SECOND_NS / 4);
        assert_eq!(rate.convert(former, u128::MAX, NOW_NS) / SECOND_NS, NOW_NS / SECOND_NS + u128::from(u32::MAX));
        assert_eq!(rate.convert(former, NOW_NS - 1, NOW_NS), NOW_NS - 1);
    }
}
