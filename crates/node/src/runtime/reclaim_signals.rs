//! Lets the apply stage and the API send work to the reclaim thread, which frees disk space in the background.
//!
//! - Apply reports each *compaction* in etcd's sense, so that the thread can drop the history below that revision.
//! - Apply reports the bytes that it has applied, so that a burst of writes is flushed before the thread's next poll.
//! - The API awaits a `physical` compaction, whose history the thread then drops without the usual delay.
//! - The API requests a *full compaction*, in which the storage engine rewrites all its files, as for `Defragment`.
//!   Requests are numbered from 1. One rewrite satisfies all requests made before it began, and a requester polls
//!   [`ReclaimSignals::is_done`] with its number.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use conclave_storage::{sync::lock, types::Revision};

/// The thread wakes after this many bytes of entries. They take about three times as much in the memtables.
const WAKE_BYTES: usize = 3 << 20;

/// Signals that wake the reclaim thread early.
#[derive(Debug, Default)]
pub(crate) struct ReclaimSignals {
    state: Mutex<ReclaimSignal>,
    changed: Condvar,
}

/// The current values of the signals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReclaimSignal {
    /// The newest compaction that was applied.
    pub(crate) compacted: Option<Revision>,
    /// The newest compaction whose space a caller has waited for.
    pub(crate) awaited: Option<Revision>,
    /// The newest compaction whose space is free.
    pub(crate) reclaimed: Option<Revision>,
    /// Number of full compactions requested. `done` counts the completed requests.
    pub(crate) requested: u64,
    pub(crate) done: u64,
    pub(crate) stop: bool,
    /// The bytes of the entries that were applied since the thread last woke.
    applied_bytes: usize,
}

impl ReclaimSignals {
    fn lock(&self) -> MutexGuard<'_, ReclaimSignal> {
        lock(&self.state)
    }

    pub(crate) fn read(&self) -> ReclaimSignal {
        *self.lock()
    }

    pub(crate) fn compacted(&self, revision: Revision) {
        self.lock().compacted = Some(revision);
        self.changed.notify_one();
    }

    pub(crate) fn applied(&self, bytes: usize) {
        let mut signal = self.lock();
        signal.applied_bytes = signal.applied_bytes.saturating_add(bytes);
        if signal.applied_bytes >= WAKE_BYTES {
            self.changed.notify_one();
        }
    }

    pub(crate) fn await_compaction(&self, revision: Revision) {
        let mut signal = self.lock();
        signal.awaited = signal.awaited.max(Some(revision));
        self.changed.notify_one();
    }

    /// Called by the reclaim thread.
    pub(crate) fn set_reclaimed(&self, revision: Revision) {
        self.lock().reclaimed = Some(revision);
    }

    /// Requests a full compaction. Returns a number for [`ReclaimSignals::is_done`].
    pub(crate) fn request_full_compaction(&self) -> u64 {
        let mut signal = self.lock();
        signal.requested += 1;
        self.changed.notify_one();
        signal.requested
    }

    /// Returns whether a requested full compaction is unfinished. If none is, requests one if `is_useful` says so.
    pub(crate) fn ensure_full_compaction(&self, is_useful: impl FnOnce() -> bool) -> bool {
        let mut signal = self.lock();
        if signal.done == signal.requested && is_useful() {
            signal.requested += 1;
            self.changed.notify_one();
        }
        signal.done < signal.requested
    }

    /// Returns whether a full compaction has satisfied the request with this number.
    pub(crate) fn is_done(&self, requested: u64) -> bool {
        self.lock().done >= requested
    }

    /// Marks the requests up to `requested` as complete. Called by the reclaim thread.
    pub(crate) fn finish_full_compaction(&self, requested: u64) {
        self.lock().done = requested;
    }

    pub(crate) fn stop(&self) {
        self.lock().stop = true;
        self.changed.notify_one();
    }

    /// Blocks the reclaim thread until there is new work, a stop or the timeout. The other arguments are the
    /// values that the thread saw last, so any other value means new work.
    pub(crate) fn wait(
        &self,
        timeout: std::time::Duration,
        compacted: Option<Revision>,
        awaited: Option<Revision>,
        requested: u64,
    ) -> ReclaimSignal {
        let idle = |signal: &mut ReclaimSignal| {
            let is_known = (signal.compacted, signal.awaited, signal.requested) == (compacted, awaited, requested);
            is_known && !signal.stop && signal.applied_bytes < WAKE_BYTES
        };
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, idle);

        let (mut signal, _) = waited.unwrap_or_else(PoisonError::into_inner);
        signal.applied_bytes = 0;
        *signal
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{ReclaimSignals, WAKE_BYTES};

    #[test]
    fn a_burst_of_writes_wakes_the_thread_once() {
        let signals = ReclaimSignals::default();
        let timeout = Duration::from_secs(60);
        let started = std::time::Instant::now();

        std::thread::scope(|scope| {
            scope.spawn(|| signals.wait(timeout, None, None, 0));
            signals.applied(WAKE_BYTES - 1);
            signals.applied(1);
        });
        assert!(started.elapsed() < timeout);
        assert_eq!(signals.read().applied_bytes, 0);
    }
}
