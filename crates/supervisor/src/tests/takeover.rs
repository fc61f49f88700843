//! Runs the holder's times against the member's own rules for sessions, for every `--ttl`.
//!
//! Everything that can vary is against the holder: its clock is slow, and messages take no time. A delayed heartbeat
//! would only lengthen the lease, because the holder counts its protection from the sending.

use std::time::Duration;

use conclave_state::session::{Hold, Promises, Terms};

use crate::times::{Escalation, MAX_TTL, SessionTimes};

/// Conclave assumes that two clocks drift apart by less than one part in this many.
const DRIFT: u32 = 1_000;
/// The heartbeats that are answered in each grace period.
const HEARTBEATS_PER_GRACE: u32 = 10;
const MILLISECOND: Duration = Duration::from_millis(1);

/// How the holder loses its cluster.
#[derive(Clone, Copy, Debug)]
enum Outage {
    /// No further heartbeat arrives, so the member ends the stream with its last promise.
    Silence,
    /// The stream closes right after a heartbeat, and the holder cannot open another.
    ClosedStream,
    /// The member dies, and reports nothing to the leader.
    DeadMember,
    /// The member reaches no leader, but answers heartbeats for as long as its last renewal allows.
    IsolatedMember,
}

const OUTAGES: [Outage; 4] = [Outage::Silence, Outage::ClosedStream, Outage::DeadMember, Outage::IsolatedMember];

/// The times of one takeover, on the cluster's clock.
#[derive(Debug)]
struct Takeover {
    term: Duration,
    kill: Duration,
    release: Duration,
}

/// One session, which was opened and renewed at time 0.
struct Session {
    hold: Hold,
    promises: Promises,
    /// When the leader expires the lease.
    lease_end_ms: u64,
    /// The last heartbeat that extended the holder's protection, and the protection that it gave.
    answered_ms: u64,
    safe_ms: u64,
}

impl Session {
    fn open(times: SessionTimes) -> Self {
        let [ttl_ms, grace_ms, delay_ms] = [times.ttl, times.grace, times.delay].map(|time| time.as_millis() as i64);
        let terms = Terms::new(ttl_ms, grace_ms, delay_ms).expect("the member accepts the times");
        let hold = Hold::renewed(terms, 0, terms.lease_ttl_ms());
        Self {
            hold,
            promises: Promises::new(terms, /* ends_with_promise */ true, 0),
            lease_end_ms: terms.lease_ttl_ms().unsigned_abs(),
            answered_ms: 0,
            safe_ms: hold.safe_ms(0),
        }
    }

    /// Answers a heartbeat, and returns whether that still protects the holder.
    fn heartbeat(&mut self, now_ms: u64) -> bool {
        self.promises.record_heartbeat(now_ms);
        let safe_ms = self.hold.safe_ms(now_ms);
        if safe_ms > 0 && now_ms + safe_ms > self.answered_ms + self.safe_ms {
            (self.answered_ms, self.safe_ms) = (now_ms, safe_ms);
        }
        safe_ms > 0
    }

    /// Tells the leader that the stream has ended.
    fn end_stream(&mut self, now_ms: u64) {
        self.lease_end_ms = self.lease_end_ms.min(now_ms + self.promises.remaining_after_break_ms(now_ms));
    }
}

fn take_over(ttl: Duration, outage: Outage) -> Takeover {
    let times = SessionTimes::for_ttl(ttl);
    let mut session = Session::open(times);

    // The last heartbeat comes just before the next renewal, when the lease has least time left.
    let last_ms = session.hold.renew_ms() - 1;
    session.heartbeat(last_ms);
    match outage {
        Outage::Silence => session.end_stream(session.promises.deadline_ms().expect("a holder may not stay silent")),
        Outage::ClosedStream => session.end_stream(last_ms),
        Outage::DeadMember => {}
        Outage::IsolatedMember => {
            let interval_ms = (times.grace / HEARTBEATS_PER_GRACE).as_millis() as u64;
            let mut now_ms = last_ms + interval_ms;
            while session.heartbeat(now_ms) {
                now_ms += interval_ms;
            }
        }
    }

    let time_of = |signal: Escalation| {
        let on_slow_clock = signal.due_in(ttl, Duration::from_millis(session.safe_ms));
        Duration::from_millis(session.answered_ms) + on_slow_clock + on_slow_clock / DRIFT
    };
    Takeover {
        term: time_of(Escalation::Term),
        kill: time_of(Escalation::Kill),
        release: Duration::from_millis(session.lease_end_ms),
    }
}

/// Returns a takeover in which two programs would run at once, if SIGKILL came `lateness` after its time.
fn find_overlap(ttl: Duration, lateness: Duration) -> Option<(Outage, Takeover)> {
    let mut takeovers = OUTAGES.into_iter().map(|outage| (outage, take_over(ttl, outage)));
    takeovers.find(|(_, takeover)| takeover.kill + lateness >= takeover.release)
}

/// `--ttl` is a whole number of seconds.
fn every_ttl() -> impl Iterator<Item = Duration> {
    (1..=MAX_TTL.as_secs()).map(Duration::from_secs)
}

#[test]
fn sigkill_precedes_the_release_for_every_ttl() {
    for ttl in every_ttl() {
        let overlap = find_overlap(ttl, Duration::ZERO);
        assert!(overlap.is_none(), "with a TTL of {ttl:?}, the program outlives its lock: {overlap:?}");
    }
}

#[test]
fn a_late_sigkill_is_found_for_every_ttl() {
    for ttl in every_ttl() {
        // The member also rounds its times up, and allows for drift during the lead time.
        let lead_time = Escalation::Kill.lead_time(ttl);
        let whole_margin = lead_time + lead_time / DRIFT + SessionTimes::for_ttl(ttl).delay + 3 * MILLISECOND;
        assert!(find_overlap(ttl, whole_margin).is_some(), "{ttl:?}");
    }
}

#[test]
fn the_usual_ttl_has_the_times_that_the_module_lists() {
    let Takeover { term, kill, release } = take_over(Duration::from_secs(10), Outage::Silence);

    // The last heartbeat is at 1,549 ms. Drift and rounding add up to 7 ms.
    assert_eq!([term, kill, release].map(|time| time.as_millis() - 1_549), [4_104, 4_771, 5_807]);
}
