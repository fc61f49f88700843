//! Adapts a worker's claims to its *rivals*: the workers that claim jobs between its read and its write.
//!
//! A claim names further jobs for the rivals that it expects. That makes the write larger, so there is a limit. A worker
//! with even more rivals pauses, because they already take jobs as fast as the order of the queue allows.

/// Limit on the batches that a claim names. Servers allow 8 levels of nested transactions, and these take 5.
const MAX_BATCHES: usize = 16;
/// Limit on the jobs that a claim names, unless one batch has more.
const MAX_CANDIDATES: usize = 32;
/// A pause lasts up to this many times as long as the attempt that failed, so that retries add little load to a server
/// of any speed. The factor doubles with each pause, and falls by one with each successful claim.
const MIN_PAUSE_FACTOR: u64 = 8;
const MAX_PAUSE_FACTOR: u64 = 64;
const MAX_PAUSE_MS: u64 = 250;

pub(super) struct Contention {
    /// The batches that the next claim names. It falls to 1 while there are no rivals.
    batches: usize,
    pause_factor: u64,
}

impl Default for Contention {
    fn default() -> Self {
        Self { batches: MAX_BATCHES, pause_factor: 0 }
    }
}

impl Contention {
    /// Returns how many jobs a claim of `batch_size` should name.
    pub(super) fn candidates(&self, batch_size: usize) -> usize {
        batch_size * self.batches.min(MAX_CANDIDATES / batch_size).max(1)
    }

    /// Records a claim that succeeded after rivals had taken this many batches.
    pub(super) fn record_win(&mut self, taken_batches: usize) {
        self.batches = (2 * taken_batches + 1).max(self.batches * 3 / 4).min(MAX_BATCHES);
        self.pause_factor = self.pause_factor.saturating_sub(1);
    }

    /// Records that rivals took all the jobs that a claim named.
    pub(super) fn record_loss(&mut self) {
        self.batches = MAX_BATCHES;
    }

    /// Returns how long to pause after an attempt that took `attempt_ms`.
    pub(super) fn next_pause_ms(&mut self, attempt_ms: u64, random: u64) -> u64 {
        self.pause_factor = (2 * self.pause_factor).clamp(MIN_PAUSE_FACTOR, MAX_PAUSE_FACTOR);
        let limit_ms = (self.pause_factor * attempt_ms.max(1)).min(MAX_PAUSE_MS);
        limit_ms - random % (limit_ms / 2)
    }
}
