//! Decides whether a renewal has the time to wait for others.

/// A shared renewal waits at most this long, unless its member is overloaded.
pub const MAX_RENEWAL_WAIT_MS: u64 = 200;
/// With less time left, a lease needs all of it to outlast an election.
const MIN_REMAINING_MS: u64 = 3_000;

/// When a member sends a renewal to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// At once.
    Urgent,
    /// With the member's next batch of renewals.
    Shared,
}

impl Pace {
    /// Returns the pace for a lease that was last renewed `elapsed_ms` ago.
    #[must_use]
    pub fn after(elapsed_ms: u64, ttl_ms: u64) -> Self {
        let used_ms = elapsed_ms.saturating_add(MAX_RENEWAL_WAIT_MS);
        // After half of the TTL, the leader would also write a checkpoint, which the renewal must then clear.
        if used_ms < ttl_ms / 2 && ttl_ms - used_ms >= MIN_REMAINING_MS { Self::Shared } else { Self::Urgent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_with_ample_time_waits() {
        assert_eq!(Pace::after(3_900, 10_000), Pace::Shared);
        assert_eq!(Pace::after(1_000, 5_000), Pace::Shared);
        for (elapsed_ms, ttl_ms) in [(4_800, 10_000), (u64::MAX, 10_000), (0, 3_000), (0, 0)] {
            assert_eq!(Pace::after(elapsed_ms, ttl_ms), Pace::Urgent);
        }
    }
}
