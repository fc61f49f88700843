//! Checks the times that the manual states.

use std::time::Duration;

use crate::times::{Escalation, SessionTimes, is_too_late_for_sigterm, marker_abandoned_after, marker_ttl};

#[test]
fn the_default_times_leave_a_second_between_two_programs() {
    let ttl = Duration::from_secs(10);
    let session = SessionTimes::for_ttl(ttl);
    assert!(Escalation::Kill.lead_time(ttl) + session.delay >= Duration::from_secs(1));
    assert!(session.grace + session.delay < Duration::from_secs(6));
    assert_eq!(session.ttl + session.delay, ttl);
}

#[test]
fn a_program_outlasts_a_silence_of_a_third_of_the_ttl() {
    for ttl in (1..=600).map(Duration::from_secs) {
        let session = SessionTimes::for_ttl(ttl);
        let heartbeat_interval = (session.grace / 10).max(Duration::from_millis(200));
        assert!(ttl / 3 + heartbeat_interval + Escalation::Term.lead_time(ttl) < session.grace, "{ttl:?}");
    }
}

#[test]
fn a_marker_counts_as_abandoned_exactly_when_the_lock_delay_has_passed() {
    for (session_s, marker_s) in [(1, 2), (1, 3), (4, 8), (10, 20), (16, 26)] {
        let session = SessionTimes::for_ttl(Duration::from_secs(session_s));
        let granted = Duration::from_secs(marker_s);
        let stream = session.for_marker(granted).expect("a stream shortens the wait");
        let is_abandoned = |left: Duration| {
            granted.saturating_sub(Duration::from_secs(left.as_secs())) > marker_abandoned_after(granted)
        };

        let left = stream.delay.saturating_sub(session.delay);
        assert!(!is_abandoned(left) && is_abandoned(left.saturating_sub(Duration::from_millis(1))), "{session_s}");
        assert!(stream.grace == session.grace && stream.grace <= stream.ttl, "{session_s}");
    }
    assert!(SessionTimes::for_ttl(Duration::from_secs(60)).for_marker(Duration::from_secs(70)).is_none());
}

#[test]
fn a_waiter_derives_the_holders_ttl_from_its_marker() {
    for (session_s, abandoned_s) in [(1, 1), (4, 4), (10, 10), (60, 10)] {
        assert_eq!(marker_abandoned_after(marker_ttl(Duration::from_secs(session_s))).as_secs(), abandoned_s);
    }
}

#[test]
fn a_late_sigterm_is_skipped_unless_its_delay_is_ordinary() {
    // SIGTERM is due when a tenth of the TTL is left.
    for (ttl_s, left_ms, is_late) in [(10, 667, false), (10, 666, true), (4, 100, false), (4, 99, true), (1, 0, false)]
    {
        let is_skipped = is_too_late_for_sigterm(Duration::from_secs(ttl_s), Duration::from_millis(left_ms));
        assert_eq!(is_skipped, is_late, "{left_ms} ms of {ttl_s} s");
    }
}
