//! Turns consecutive probe results into a status.

use crate::{Health, ProbeSpec, probe::Outcome};

/// The current run of successes or failures of one check.
#[derive(Default)]
pub(crate) struct Streak {
    successes: u32,
    failures: u32,
}

impl Streak {
    /// Counts a result and returns the status that follows `current`. A failure never improves the status.
    pub(crate) fn record(&mut self, spec: &ProbeSpec, current: Health, outcome: &Outcome) -> Health {
        let reported = match outcome {
            Outcome::Passed => Health::Passing,
            Outcome::Warned(_) => Health::Warning,
            Outcome::Failed(_) | Outcome::Unanswered(_) | Outcome::Unreachable(_) => Health::Critical,
        };
        if reported.is_healthy() {
            *self = Self { successes: self.successes.saturating_add(1), failures: 0 };
            return if self.successes >= spec.success_before_passing { reported } else { current.max(reported) };
        }
        *self = Self { successes: 0, failures: self.failures.saturating_add(1) };
        if self.failures >= spec.failures_before_critical {
            Health::Critical
        } else if self.failures >= spec.failures_before_warning {
            current.max(Health::Warning)
        } else {
            current
        }
    }
}
