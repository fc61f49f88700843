//! A circuit breaker, which fails calls at once while a service keeps failing.

use std::time::{Duration, Instant};

use super::error::{Error, check};

/// Thresholds for a [`CircuitBreaker`]. The defaults match Hystrix.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BreakerSettings {
    /// Number of recent calls considered, from 1 to 64.
    pub window: u32,
    /// Failures in the window that open the circuit, from 1 to `window`. If equal to `window`, they must be
    /// consecutive.
    pub failures: u32,
    /// How long the circuit stays open before it admits probe calls.
    pub open_for: Duration,
    /// Number of probe calls that must all succeed to close the circuit, from 1 to 1,000.
    pub trials: u32,
}

impl Default for BreakerSettings {
    fn default() -> Self {
        Self { window: 20, failures: 10, open_for: Duration::from_secs(5), trials: 1 }
    }
}

/// Stops calls to a failing dependency, so that callers fail fast and the dependency can recover.
///
/// Use it for a whole service, and [`Outliers`](super::Outliers) for single instances. Call [`admit`](Self::admit)
/// before each call and [`record`](Self::record) after it. A probe that is never recorded blocks the circuit for at
/// most `open_for`. O(1); 64 outcomes fit in one word.
///
/// Source: Nygard, "Release It!", chapter "Circuit Breaker".
#[derive(Debug)]
pub struct CircuitBreaker {
    settings: BreakerSettings,
    state: State,
    /// Counts state changes, so that calls admitted in an earlier state are ignored.
    generation: u64,
}

#[derive(Debug)]
enum State {
    /// The latest outcomes, the last one in the lowest bit; 1 is a failure.
    Closed {
        outcomes: u64,
    },
    Open {
        since: Instant,
    },
    /// Admits a limited number of probe calls.
    HalfOpen {
        since: Instant,
        admitted: u32,
        succeeded: u32,
    },
}

/// Permission to make one call. Return it with the call's outcome.
#[derive(Debug)]
#[must_use = "report the call's outcome to the breaker"]
pub struct Permit {
    generation: u64,
}

impl CircuitBreaker {
    /// Creates a breaker with a closed circuit.
    pub fn new(settings: BreakerSettings) -> Result<Self, Error> {
        check("window", f64::from(settings.window), 1.0..=64.0)?;
        check("failures", f64::from(settings.failures), 1.0..=f64::from(settings.window))?;
        check("trials", f64::from(settings.trials), 1.0..=1_000.0)?;
        Ok(Self { settings, state: State::Closed { outcomes: 0 }, generation: 0 })
    }

    /// Admits a call, or returns an error with the time to wait before retrying.
    pub fn admit(&mut self, now: Instant) -> Result<Permit, Error> {
        match &mut self.state {
            State::Closed { .. } => {}
            State::HalfOpen { admitted, .. } if *admitted < self.settings.trials => *admitted += 1,
            // When half-open, probes that take longer than `open_for` are abandoned and new ones start.
            State::Open { since } | State::HalfOpen { since, .. } => {
                let retry_after = self.settings.open_for.saturating_sub(now.saturating_duration_since(*since));
                if !retry_after.is_zero() {
                    return Err(Error::CircuitOpen { retry_after });
                }
                // This call is the first probe.
                self.enter(State::HalfOpen { since: now, admitted: 1, succeeded: 0 });
            }
        }
        Ok(Permit { generation: self.generation })
    }

    /// Records the outcome of an admitted call. Count server faults as failures, but not rejected requests.
    pub fn record(&mut self, permit: Permit, success: bool, now: Instant) {
        if permit.generation != self.generation {
            return;
        }
        match &mut self.state {
            State::Closed { outcomes } => {
                let window_mask = u64::MAX >> (64 - self.settings.window);
                *outcomes = (*outcomes << 1 | u64::from(!success)) & window_mask;
                if outcomes.count_ones() >= self.settings.failures {
                    self.enter(State::Open { since: now });
                }
            }
            State::HalfOpen { .. } if !success => self.enter(State::Open { since: now }),
            State::HalfOpen { succeeded, .. } => {
                *succeeded += 1;
                if *succeeded >= self.settings.trials {
                    self.enter(State::Closed { outcomes: 0 });
                }
            }
            // Nothing is admitted while it is open.
            State::Open { .. } => {}
        }
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.generation = self.generation.wrapping_add(1);
    }
}
