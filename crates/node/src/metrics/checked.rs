//! Counts the health checks that this member runs as leader.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub struct CheckCounters {
    running: AtomicU64,
    passed: AtomicU64,
    failed: AtomicU64,
}

/// Counts a periodic check as running until dropped.
#[derive(Debug)]
pub struct CheckGuard<'c>(&'c CheckCounters);

impl Drop for CheckGuard<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}

impl CheckCounters {
    pub fn begin(&self) -> CheckGuard<'_> {
        self.running.fetch_add(1, Relaxed);
        CheckGuard(self)
    }

    pub fn ended(&self, healthy: bool) {
        if healthy { &self.passed } else { &self.failed }.fetch_add(1, Relaxed);
    }

    /// Returns the numbers of running, passed and failed checks.
    #[must_use]
    pub fn read(&self) -> [u64; 3] {
        [&self.running, &self.passed, &self.failed].map(|count| count.load(Relaxed))
    }
}
