//! Counts written and dropped audit log lines.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Why an audit log line was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// Its kind exceeded the rate limit.
    Rate,
    /// The output is too slow.
    Queue,
    /// Writing to the output failed.
    Write,
}

impl DropReason {
    /// All variants in discriminant order, with their names in logs and labels.
    pub const ALL: [(Self, &str); 3] = [(Self::Rate, "rate"), (Self::Queue, "queue"), (Self::Write, "write")];
}

/// Counters shared by all threads. Updating one costs far less than writing a line.
#[derive(Debug, Default)]
pub struct AuditCounters {
    written: AtomicU64,
    missing: [AtomicU64; DropReason::ALL.len()],
}

impl AuditCounters {
    /// Counts a line that was written.
    pub fn written(&self) {
        self.written.fetch_add(1, Relaxed);
    }

    /// Counts a line that was dropped.
    pub fn missing(&self, reason: DropReason) {
        self.missing[reason as usize].fetch_add(1, Relaxed);
    }

    #[must_use]
    pub fn read_written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Returns the number of dropped lines for each reason, in the order of [`DropReason::ALL`].
    #[must_use]
    pub fn read_missing(&self) -> [u64; DropReason::ALL.len()] {
        self.missing.each_ref().map(|count| count.load(Relaxed))
    }
}
