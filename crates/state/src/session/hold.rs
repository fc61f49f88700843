//! Computes how long the member that serves a session's stream can guarantee the session. Pure: callers pass `now_ms`.
//!
//! A session is a lease that a client keeps alive with heartbeats on a stream to one member. That member renews the
//! lease at the leader after each sixth of the TTL, which leaves time for an election and a move to another member.
//! A long session has that time to spare, and is renewed after each quarter.
//! It answers every heartbeat itself, with the time for which the client may rely on its locks ([`Hold::safe_ms`]).
//!
//! If the stream breaks, the leader shortens the lease to the *grace period*, so that the locks pass on quickly. A
//! stream can break at any moment, so no answer promises more than that period.

use crate::lease::Pace;

/// Member clocks drift apart by less than one part in this many, as `lease` assumes.
const DRIFT: u64 = 1_000;

const DEFAULT_TTL_MS: i64 = 5_000;
const DEFAULT_GRACE_MS: i64 = 600;
/// The minimum lease TTL.
const MIN_TTL_MS: i64 = 1_000;
const MAX_TTL_MS: i64 = 24 * 3_600_000;
/// A shorter grace period would require constant heartbeats.
const MIN_GRACE_MS: i64 = 100;
/// A busy machine can delay a heartbeat by this much.
const MIN_OVERDUE_MS: u64 = 1_000;
const MAX_DELAY_MS: i64 = 3_600_000;
/// Twice the default TTL of Conclave's clients.
const LONG_TTL_MS: u64 = 20_000;

/// A session's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// How long the session lasts without a renewal.
    ttl_ms: u64,
    /// How long it lasts after its stream breaks. No guarantee to the client is longer.
    grace_ms: u64,
    /// The lock delay: how much longer other clients must wait for its locks.
    delay_ms: u64,
}

/// The duration that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TermsError {
    #[error("conclave: a session's ttl_ms must be between 1000 and 86400000")]
    Ttl,
    #[error("conclave: a session's grace_ms must be between 100 and its ttl_ms")]
    Grace,
    #[error("conclave: a session's delay_ms must be between 0 and 3600000")]
    Delay,
}

impl Terms {
    /// Validates the values that a client requested. 0 selects the default.
    ///
    /// # Errors
    /// Fails if a value is out of range.
    pub fn new(ttl_ms: i64, grace_ms: i64, delay_ms: i64) -> Result<Self, TermsError> {
        let ttl_ms = if ttl_ms == 0 { DEFAULT_TTL_MS } else { ttl_ms };
        let grace_ms = if grace_ms == 0 { DEFAULT_GRACE_MS.min(ttl_ms) } else { grace_ms };
        let within = |ms: i64, min: i64, max: i64| (min..=max).contains(&ms).then_some(ms.unsigned_abs());
        Ok(Self {
            ttl_ms: within(ttl_ms, MIN_TTL_MS, MAX_TTL_MS).ok_or(TermsError::Ttl)?,
            grace_ms: within(grace_ms, MIN_GRACE_MS, ttl_ms).ok_or(TermsError::Grace)?,
            delay_ms: within(delay_ms, 0, MAX_DELAY_MS).ok_or(TermsError::Delay)?,
        })
    }

    /// Returns the lease TTL. It includes the lock delay, which others wait out but the holder is not promised.
    #[must_use]
    pub fn lease_ttl_ms(&self) -> i64 {
        i64::try_from(self.ttl_ms + self.delay_ms).expect("both are bounded")
    }

    /// Returns the silence after which a heartbeat is overdue. Clients send at least three in each grace period.
    #[must_use]
    pub fn overdue_ms(&self) -> u64 {
        (self.grace_ms / 2).max(MIN_OVERDUE_MS)
    }

    pub(super) fn grace_ms(&self) -> u64 {
        self.grace_ms
    }

    /// Returns how long the lease must outlast the last promise of a broken stream.
    ///
    /// The client measures a promise on its own clock. So this is the possible drift of that clock, rounded up, and
    /// then the lock delay.
    pub(super) fn margin_ms(&self) -> u64 {
        self.grace_ms / DRIFT + 1 + self.delay_ms
    }
}

/// A stream's hold on a session, as of the leader's last response.
#[derive(Clone, Copy, Debug)]
pub struct Hold {
    terms: Terms,
    /// Local time before which the leader does not expire the session, unless notified that the stream broke.
    until_ms: u64,
    renew_ms: u64,
    /// When the stream's last renewal was requested, if it has had one.
    renewed_ms: Option<u64>,
}

impl Hold {
    /// Creates a hold for a grant requested at `requested_ms`. The first renewal is due immediately, so that the leader
    /// learns of the stream.
    #[must_use]
    pub fn granted(terms: Terms, requested_ms: u64) -> Self {
        Self { renew_ms: requested_ms, renewed_ms: None, ..Self::renewed(terms, requested_ms, terms.lease_ttl_ms()) }
    }

    /// Creates a hold for a renewal to the full TTL, requested at `requested_ms`.
    #[must_use]
    pub fn renewed(terms: Terms, requested_ms: u64, lease_ttl_ms: i64) -> Self {
        // Use the lease's TTL, because the session may have been opened with other terms. The holder is promised
        // neither the lock delay nor the time by which the leader's clock may run fast, so subtract both.
        let ttl_ms = u64::try_from(lease_ttl_ms).unwrap_or(0).saturating_sub(terms.delay_ms);
        let until_ms = requested_ms + ttl_ms - ttl_ms / DRIFT;
        // A longer grace period could not be promised in full until the next renewal.
        let is_long = ttl_ms >= LONG_TTL_MS && terms.grace_ms <= ttl_ms / 2;
        let interval_ms = if is_long { ttl_ms / 4 } else { ttl_ms / 6 };
        Self { terms, until_ms, renew_ms: requested_ms + interval_ms, renewed_ms: Some(requested_ms) }
    }

    #[must_use]
    pub fn terms(&self) -> Terms {
        self.terms
    }

    /// Returns when the next renewal is due.
    #[must_use]
    pub fn renew_ms(&self) -> u64 {
        self.renew_ms
    }

    /// Returns the pace of a renewal that starts now.
    #[must_use]
    pub fn pace(&self, now_ms: u64) -> Pace {
        let Some(renewed_ms) = self.renewed_ms else { return Pace::Urgent };
        Pace::after(now_ms.saturating_sub(renewed_ms), self.until_ms - renewed_ms)
    }

    /// Returns the delay of a renewal that was requested at `requested_ms` and ends now.
    ///
    /// An overloaded member reads heartbeats late, and cannot see how long they waited. A heartbeat should prompt a
    /// renewal within a sixth of the TTL after it is due, so the delay counts from then at the latest.
    ///
    /// The first renewal has no delay, because it may wait for the leader to apply the grant, and so for a disk.
    #[must_use]
    pub fn delay_ms(&self, requested_ms: u64, now_ms: u64) -> Option<u64> {
        let renewed_ms = self.renewed_ms?;
        let latest_ms = self.renew_ms + (self.until_ms - renewed_ms) / 6;
        Some(now_ms.saturating_sub(requested_ms.min(latest_ms)))
    }

    /// Returns for how many milliseconds no other client can acquire the session's locks: the grace period, capped by
    /// the leader's deadline. This holds even if the stream breaks.
    #[must_use]
    pub fn safe_ms(&self, now_ms: u64) -> u64 {
        self.terms.grace_ms.min(self.until_ms.saturating_sub(now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_timings_are_range_checked() {
        let terms = Terms::new(0, 0, 0).expect("defaults are in range");
        assert_eq!((terms.ttl_ms, terms.grace_ms, terms.lease_ttl_ms()), (5_000, 600, 5_000));
        assert_eq!(Terms::new(1_000, 0, 500).map(|terms| terms.lease_ttl_ms()), Ok(1_500));
        for (ttl_ms, grace_ms, delay_ms, error) in [
            (999, 0, 0, TermsError::Ttl),
            (-1, 0, 0, TermsError::Ttl),
            (MAX_TTL_MS + 1, 0, 0, TermsError::Ttl),
            (1_000, 99, 0, TermsError::Grace),
            (1_000, 1_001, 0, TermsError::Grace),
            (1_000, i64::MIN, 0, TermsError::Grace),
            (0, 0, -1, TermsError::Delay),
            (0, 0, i64::MAX, TermsError::Delay),
        ] {
            assert_eq!(Terms::new(ttl_ms, grace_ms, delay_ms), Err(error));
        }
    }

    #[test]
    fn a_long_session_is_renewed_less_often_and_is_still_promised_its_grace_period() {
        for (ttl_ms, grace_ms, renew_ms) in [(12_000, 6_000, 2_000), (30_000, 15_000, 7_500), (30_000, 20_000, 5_000)] {
            let hold = Hold::renewed(Terms::new(ttl_ms, grace_ms, 0).expect("in range"), 0, ttl_ms);
            assert_eq!(hold.renew_ms(), renew_ms);

            let heartbeat_ms = renew_ms + ttl_ms.unsigned_abs() / 8;
            assert_eq!((hold.safe_ms(heartbeat_ms), hold.pace(heartbeat_ms)), (grace_ms.unsigned_abs(), Pace::Shared));
        }
    }

    #[test]
    fn a_delay_includes_that_of_an_overdue_heartbeat() {
        let terms = Terms::new(9_000, 9_000, 0).expect("in range");
        assert_eq!(Hold::granted(terms, 0).delay_ms(0, 5_000), None);

        let hold = Hold::renewed(terms, 1_000, terms.lease_ttl_ms());
        assert_eq!(hold.delay_ms(3_900, 4_000), Some(100));
        assert_eq!(hold.delay_ms(4_900, 5_000), Some(1_002));
    }

    #[test]
    fn the_safe_period_never_outlasts_the_leaders_deadline() {
        let terms = Terms::new(5_000, 600, 200).expect("in range");
        let hold = Hold::granted(terms, 10_000);
        assert_eq!(hold.renew_ms(), 10_000);
        assert_eq!(hold.safe_ms(10_000), 600);
        assert_eq!(hold.safe_ms(14_395), 600);
        assert_eq!(hold.safe_ms(14_895), 100, "its end is near, and it was not renewed");
        assert_eq!(hold.safe_ms(15_000), 0);
        let renewed = Hold::renewed(terms, 11_000, terms.lease_ttl_ms());
        assert_eq!((renewed.renew_ms(), renewed.safe_ms(15_000)), (11_833, 600));
        assert!(terms.margin_ms() > 200);
    }
}
