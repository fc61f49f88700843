//! Counts the health checks that this member runs as leader.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub struct Checked {
    running: AtomicU64,
    passed: AtomicU64,
    failed: AtomicU64,
}

/// Counts a periodic check as running until dropped.
#[derive(Debug)]
pub struct Counted<'c>(&'c Checked);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}

impl Checked {
    pub fn begin(&self) -> Counted<'_> {
        self.running.fetch_add(1, Relaxed);
        Counted(self)
    }

    pub fn ended(&self, well: bool) {
        if well { &self.passed } else { &self.failed }.fetch_add(1, Relaxed);
    }

    /// Returns the numbers of running, passed and failed checks.
    #[must_use]
    pub fn read(&self) -> [u64; 3] {
        [&self.running, &self.passed, &self.failed].map(|count| count.load(Relaxed))
    }
}
