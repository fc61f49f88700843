//! When a session sends heartbeats, and when it looks for another member.
//!
//! These are the worst cases from the moment that a member fails, with default settings:
//!
//! | Time | Event |
//! |---|---|
//! | 0.7 to 1.4 s | A heartbeat to a silent member is overdue, and the search for a healthy one begins |
//! | 2 s | A member that is cut off ends the stream. If it led, another is elected, unless the vote is split |
//! | 2.2 s | The search has found a member with a leader, and the session resumes with the token that it has |
//! | 3.6 s | `conclavectl lock` would stop its program |
//! | 3.9 s | A registration's session of 5 s could expire, since a member renews its lease after each sixth of the TTL |
//! | 4.5 s | Work under a default session would be cancelled |

use std::time::Duration;

use super::{Kind, SessionOptions};

const MIN_INTERVAL: Duration = Duration::from_millis(200);
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// etcd's proxy responds only after its own next renewal: a third of the TTL, and up to half a second more.
const ETCD_PROXY_DELAY: Duration = Duration::from_millis(600);

#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) interval: Duration,
    /// After this wait for a response, the search for another member begins.
    pub(super) response_timeout: Duration,
    /// A member that promises less is late in renewing the lease, and may be cut off from the leader.
    pub(super) min_promise: Duration,
}

impl Timing {
    pub(super) fn new(kind: Kind, SessionOptions { ttl, grace, .. }: SessionOptions, is_lease: bool) -> Self {
        if is_lease {
            let response_timeout = ttl / 3 + ETCD_PROXY_DELAY;
            return Self { interval: ttl / 6, response_timeout, min_promise: Duration::ZERO };
        }

        // `conclavectl` rests on many machines, so it sends fewer heartbeats. Its search begins as early in return.
        let (interval, response_timeout) =
            if kind == Kind::Ordinary { (grace / 12, grace / 8) } else { (grace / 10, grace / 10) };
        let interval = interval.max(MIN_INTERVAL).min(grace / 3);
        let response_timeout = response_timeout.max(MIN_RESPONSE_TIMEOUT);
        Self { interval, response_timeout, min_promise: grace.min((ttl * 2 / 3).saturating_sub(interval)) }
    }
}
