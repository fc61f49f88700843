//! Chooses the error for a proposal that timed out, as etcd's `parseProposeCtxErr` does.
//!
//! The outcome is always unknown here. Even without a leader the proposal may still be parked, and commit after the next
//! election. Only the driver, which discards parked proposals, may return `ContextDeadlineExceeded`.

use conclave_state::error::Error;

/// Times of leadership events, in milliseconds on this member's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderTimes {
    /// When this member learned of the current or last leader.
    pub(crate) elected_ms: Option<u64>,
    /// Since when no leader has been known.
    pub(crate) lost_ms: Option<u64>,
    /// Since when the leader, or as leader a quorum, has been connected.
    pub(crate) connected_since_ms: Option<u64>,
}

pub(crate) fn timeout_error(started_ms: u64, election_ms: u64, times: LeaderTimes) -> Error {
    // If a leader was elected during the wait, its predecessor failed at most two election timeouts earlier.
    let follows_leader_failure =
        |elected_ms: u64| started_ms < elected_ms && started_ms > elected_ms.saturating_sub(2 * election_ms);
    if times.elected_ms.is_some_and(follows_leader_failure) {
        return Error::TimeoutDueToLeaderFail;
    }
    if times.lost_ms.is_none() && times.connected_since_ms.is_none_or(|since_ms| since_ms > started_ms) {
        return Error::TimeoutDueToConnectionLost;
    }
    Error::Timeout
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_errors_match_etcd() {
        let reason = |elected_ms, lost_ms, connected_since_ms| {
            timeout_error(10_000, 1_000, LeaderTimes { elected_ms, lost_ms, connected_since_ms })
        };
        // The cluster is healthy, but no response came.
        assert_eq!(reason(Some(500), None, Some(600)), Error::Timeout);
        // Without a leader, the proposal may still be parked.
        assert_eq!(reason(Some(500), Some(9_999), Some(600)), Error::Timeout);
        assert_eq!(reason(None, Some(0), None), Error::Timeout);
        // The leader was lost while the client waited, and there is no other.
        assert_eq!(reason(Some(500), Some(10_001), None), Error::Timeout);
        // Another leader was elected within two election timeouts.
        assert_eq!(reason(Some(11_999), None, Some(11_999)), Error::TimeoutDueToLeaderFail);
        assert_eq!(reason(Some(10_001), None, Some(10_001)), Error::TimeoutDueToLeaderFail);
        // A leader was elected, but long after.
        assert_eq!(reason(Some(12_001), None, Some(600)), Error::Timeout);
        // The same leader all the time, and the connection broke, or is broken.
        assert_eq!(reason(Some(500), None, Some(10_001)), Error::TimeoutDueToConnectionLost);
        assert_eq!(reason(Some(500), None, None), Error::TimeoutDueToConnectionLost);
    }
}
