use std::time::{Duration, Instant};

use crate::balance::{BreakerSettings, CircuitBreaker, Error};

const SECOND: Duration = Duration::from_secs(1);

fn breaker(window: u32, failures: u32, trials: u32) -> CircuitBreaker {
    CircuitBreaker::new(BreakerSettings { window, failures, open_for: 5 * SECOND, trials }).expect("settings in range")
}

/// Records calls that complete immediately; false is a failure.
fn calls(breaker: &mut CircuitBreaker, now: Instant, outcomes: &[bool]) {
    for success in outcomes {
        let permit = breaker.admit(now).expect("the circuit lets calls through");
        breaker.record(permit, *success, now);
    }
}

fn open_for(breaker: &mut CircuitBreaker, now: Instant) -> Option<Duration> {
    match breaker.admit(now) {
        Ok(_) => None,
        Err(Error::CircuitOpen { retry_after }) => Some(retry_after),
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn opens_after_enough_failures_in_its_window() {
    let earlier = Instant::now();
    let now = earlier + SECOND;
    let mut breaker = breaker(4, 3, 1);
    calls(&mut breaker, now, &[false, false, true, true, false, true, false, true, false]);
    calls(&mut breaker, now, &[false]);
    assert_eq!(open_for(&mut breaker, now), Some(5 * SECOND), "three of the last four");
    let error = breaker.admit(now + 2 * SECOND).expect_err("still open");
    assert_eq!(error.to_string(), "the circuit is open for another 3s");
    assert_eq!(open_for(&mut breaker, earlier), Some(5 * SECOND), "time that goes back has not passed");
}

#[test]
fn probe_calls_decide_whether_it_closes() {
    let now = Instant::now();
    let mut breaker = breaker(64, 2, 2);
    calls(&mut breaker, now, &[false, false]);
    let later = now + 5 * SECOND;
    let first = breaker.admit(later).expect("a trial");
    let second = breaker.admit(later).expect("another trial");
    assert_eq!(open_for(&mut breaker, later + SECOND), Some(4 * SECOND), "no third one");
    breaker.record(first, true, later);
    breaker.record(second, false, later + SECOND);
    assert_eq!(open_for(&mut breaker, later + SECOND), Some(5 * SECOND), "a failed probe reopens the breaker");
    calls(&mut breaker, later + 6 * SECOND, &[true, true, false, true]);
    calls(&mut breaker, later + 6 * SECOND, &[false]);
    assert!(open_for(&mut breaker, later + 6 * SECOND).is_some(), "closed meanwhile, with a clean window");
}

#[test]
fn results_from_an_earlier_state_are_ignored() {
    let now = Instant::now();
    let mut breaker = breaker(1, 1, 1);
    let (slow, slower) = (breaker.admit(now).expect("closed"), breaker.admit(now).expect("closed"));
    calls(&mut breaker, now, &[false]);
    let probe = breaker.admit(now + 5 * SECOND).expect("a trial");
    breaker.record(slow, true, now + 5 * SECOND);
    assert!(open_for(&mut breaker, now + 5 * SECOND).is_some(), "an old success closes nothing");
    breaker.record(probe, true, now + 5 * SECOND);
    breaker.record(slower, false, now + 5 * SECOND);
    assert_eq!(open_for(&mut breaker, now + 5 * SECOND), None, "an old failure opens nothing");
}

#[test]
fn an_unfinished_probe_call_times_out() {
    let now = Instant::now();
    let mut breaker = breaker(1, 1, 1);
    calls(&mut breaker, now, &[false]);
    let lost = breaker.admit(now + 5 * SECOND).expect("a trial");
    assert_eq!(open_for(&mut breaker, now + 9 * SECOND), Some(SECOND));
    let probe = breaker.admit(now + 10 * SECOND).expect("another trial");
    breaker.record(lost, false, now + 10 * SECOND);
    breaker.record(probe, true, now + 10 * SECOND);
    assert_eq!(open_for(&mut breaker, now + 10 * SECOND), None);
}
