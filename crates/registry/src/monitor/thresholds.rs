//! Turns consecutive probe results into a status.

use crate::{Health, ProbeSpec};

/// The numbers of results in a row that change a check's status.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    passing: u32,
    warning: u32,
    critical: u32,
}

impl ProbeSpec {
    #[must_use]
    pub fn thresholds(&self) -> Thresholds {
        Thresholds {
            passing: self.success_before_passing,
            warning: self.failures_before_warning,
            critical: self.failures_before_critical,
        }
    }
}

/// The current run of successes or failures of one check. A warning counts as a success.
#[derive(Clone, Copy, Default)]
pub struct Streak {
    latest: Option<Health>,
    length: u32,
}

impl Streak {
    pub fn record(&mut self, result: Health) {
        let continues = self.latest.is_some_and(|latest| latest.is_healthy() == result.is_healthy());
        *self = Self { latest: Some(result), length: if continues { self.length.saturating_add(1) } else { 1 } };
    }

    #[must_use]
    pub fn latest(&self) -> Option<Health> {
        self.latest
    }

    /// Returns the status that follows `current`. A failure never improves the status.
    #[must_use]
    pub fn status_after(&self, current: Health, thresholds: Thresholds) -> Health {
        match self.latest {
            Some(result) if result.is_healthy() && self.length >= thresholds.passing => result,
            Some(result) if result.is_healthy() => current.max(result),
            Some(_) if self.length >= thresholds.critical => Health::Critical,
            Some(_) if self.length >= thresholds.warning => current.max(Health::Warning),
            _ => current,
        }
    }
}
