//! Counts written and dropped audit log lines.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Why an audit log line was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// Its kind exceeded the rate limit.
    Rate,
    /// The output is too slow.
    Queue,
    /// Writing to the output failed.
    Write,
}

impl Missing {
    /// All variants in discriminant order, with their names in logs and labels.
    pub const ALL: [(Self, &str); 3] = [(Self::Rate, "rate"), (Self::Queue, "queue"), (Self::Write, "write")];
}

/// Counters shared by all threads. Updating one costs far less than writing a line.
#[derive(Debug, Default)]
pub struct Audited {
    written: AtomicU64,
    missing: [AtomicU64; Missing::ALL.len()],
}

impl Audited {
    pub fn written(&self) {
        self.written.fetch_add(1, Relaxed);
    }

    pub fn missing(&self, why: Missing) {
        self.missing[why as usize].fetch_add(1, Relaxed);
    }

    #[must_use]
    pub fn read_written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// In the order of [`Missing::ALL`].
    #[must_use]
    pub fn read_missing(&self) -> [u64; Missing::ALL.len()] {
        self.missing.each_ref().map(|count| count.load(Relaxed))
    }
}
