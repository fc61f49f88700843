//! Limits how often something is recorded. Pure: callers pass the time.

/// Allows `burst` events at once, and one for each `interval_ms` after that.
pub(crate) struct Rate {
    pub(crate) burst: i64,
    pub(crate) interval_ms: i64,
}

/// The used part of a [`Rate`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Allowance {
    /// When the whole burst is available again.
    full_at_ms: i64,
}

impl Allowance {
    /// Returns whether an event is allowed, and counts it if so.
    pub(crate) fn take(&mut self, rate: &Rate, now_ms: i64) -> bool {
        let empty_ms = now_ms + rate.burst * rate.interval_ms;
        // The upper bound applies after the clock was set back.
        self.full_at_ms = self.full_at_ms.clamp(now_ms, empty_ms);
        let is_allowed = self.full_at_ms + rate.interval_ms <= empty_ms;
        if is_allowed {
            self.full_at_ms += rate.interval_ms;
        }
        is_allowed
    }

    /// Returns whether this must be remembered. It need not if it is full, or from before the clock was set back.
    pub(crate) fn is_in_use(self, rate: &Rate, now_ms: i64) -> bool {
        (now_ms + 1..=now_ms + rate.burst * rate.interval_ms).contains(&self.full_at_ms)
    }
}
