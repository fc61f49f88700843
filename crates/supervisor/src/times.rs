//! Derives from `--ttl` when a program must stop, and when its successor may start. Pure: reads no clock.
//!
//! Each answered heartbeat *protects* the session for at most the *grace period*. With the usual TTL of 10 s, and no
//! further answer:
//!
//! | Time since that heartbeat | Event |
//! |--:|---|
//! | 4.1 s | The program gets SIGTERM |
//! | 4.77 s | It gets SIGKILL |
//! | 5.1 s | The protection ends |
//! | 5.8 s | The *lock delay* has passed too, so the cluster releases the lock |
//!
//! *Invariant:* for every TTL, SIGKILL precedes the release (`tests::takeover`).

use std::time::Duration;

/// The server's limit.
pub const MAX_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Limits the wait for the run marker of a holder that is dead or unreachable, which is the usual reason to force a
/// release.
pub const MAX_MARKER_WAIT: Duration = Duration::from_secs(10);

/// The grace period with the usual TTL of 10 s. A program gets SIGTERM after 3.6 s of silence at the earliest, so it
/// outlasts an outage of a third of the TTL and the next dial. With the lock delay, a takeover needs less than 6 s.
const USUAL_GRACE: Duration = Duration::from_millis(5_100);
/// A longer grace period is this much shorter than two thirds of the TTL.
const GRACE_REDUCTION: Duration = Duration::from_millis(1_600);
/// With the usual TTL, SIGKILL comes a third of a second early. This completes the second before the next program.
const MAX_LOCK_DELAY: Duration = Duration::from_millis(700);
/// A shorter TTL has a shorter delay.
const LOCK_DELAY_PERCENT: u32 = 7;
/// The program gets SIGTERM a tenth of the TTL before its lock can expire, and SIGKILL a thirtieth before. Under a
/// CPU limit, the process that sends the signal can wait some tenths of a second for its turn.
const SIGTERM_TTL_DIVISOR: u32 = 10;
const SIGKILL_TTL_DIVISOR: u32 = 30;
/// However short the TTL, a SIGTERM that is this late is no sign of a CPU limit.
const ORDINARY_DELAY: Duration = Duration::from_millis(300);
/// The least TTL that a member accepts for a stream.
const MIN_STREAM_TTL: Duration = Duration::from_secs(1);

/// The times that a stream requests from its member.
#[derive(Clone, Copy)]
pub struct SessionTimes {
    /// How long the session lasts without a renewal, not counting `delay`.
    pub ttl: Duration,
    /// How long after a heartbeat this process may rely on the session.
    pub grace: Duration,
    /// The lock delay.
    pub delay: Duration,
}

impl SessionTimes {
    pub fn for_ttl(ttl: Duration) -> Self {
        // A member does not renew the lease for every heartbeat, so it can promise only two thirds of the TTL. A short
        // TTL needs all of that for an election.
        let longest_grace = ttl * 2 / 3;
        let grace = longest_grace.saturating_sub(GRACE_REDUCTION).max(USUAL_GRACE).min(longest_grace);
        let delay = MAX_LOCK_DELAY.min(ttl * LOCK_DELAY_PERCENT / 100);

        // The lease lasts for the session's TTL and the delay. The two add up to `--ttl` if the grace period allows it.
        let includes_delay = grace * 3 / 2 + delay <= ttl;
        Self { ttl: if includes_delay { ttl.saturating_sub(delay) } else { ttl }, grace, delay }
    }

    /// Returns the times of a stream that leaves a run marker abandoned when this session ends, or `None` if it is
    /// abandoned sooner anyway. `marker_ttl` is the TTL that the marker was granted.
    pub fn for_marker(self, marker_ttl: Duration) -> Option<Self> {
        // A waiting command, also of an older release, revokes a marker that has fewer whole seconds left than this. The
        // lease must have them left until the session ends, or a forced release would not wait for the program.
        let reserve = marker_ttl.saturating_sub(marker_abandoned_after(marker_ttl));
        let delay = Duration::from_secs_f64(reserve.as_secs_f64().ceil()) + self.delay;
        let ttl = marker_ttl.saturating_sub(delay);
        (self.grace <= ttl).then_some(Self { ttl: ttl.max(MIN_STREAM_TTL), grace: self.grace, delay })
    }
}

/// The two signals that stop a program before its protection ends.
#[derive(Clone, Copy)]
pub enum Escalation {
    Term,
    Kill,
}

impl Escalation {
    /// Returns how long before the end of the protection this signal is sent. For a job's claim, `ttl` is the queue's
    /// visibility timeout.
    pub fn lead_time(self, ttl: Duration) -> Duration {
        match self {
            Self::Term => ttl / SIGTERM_TTL_DIVISOR,
            Self::Kill => ttl / SIGKILL_TTL_DIVISOR,
        }
    }

    /// Returns the time until this signal, unless the protection is extended before then.
    pub fn due_in(self, ttl: Duration, protected_for: Duration) -> Duration {
        protected_for.saturating_sub(self.lead_time(ttl))
    }
}

/// Whether SIGTERM is so overdue that the program must get SIGKILL instead.
///
/// If this process had to wait for the CPU, its next turn will be as late. That could put SIGKILL after the expiry.
pub fn is_too_late_for_sigterm(ttl: Duration, protected_for: Duration) -> bool {
    let delay = Escalation::Term.lead_time(ttl).saturating_sub(protected_for);
    delay > ORDINARY_DELAY.max(Escalation::Kill.lead_time(ttl))
}

/// Returns the TTL of a *run marker*: the lease that tells the next holder that a program is still running.
pub fn marker_ttl(session_ttl: Duration) -> Duration {
    // The marker outlasts the session, so that `lease list`, which sorts by expiry, shows the session first.
    session_ttl + session_ttl.min(MAX_MARKER_WAIT)
}

/// Returns how long a run marker may go without a renewal before another command revokes it.
///
/// The time should be the TTL of the owner's session, but at most [`MAX_MARKER_WAIT`]. A waiting command sees only the
/// marker's TTL, so this reverses [`marker_ttl`]. A session of 4 s has a marker of 8 s, which is abandoned after 4 s. A
/// session of 60 s has a marker of 70 s, which is abandoned after 10 s.
pub fn marker_abandoned_after(marker_ttl: Duration) -> Duration {
    (marker_ttl / 2).min(MAX_MARKER_WAIT)
}
