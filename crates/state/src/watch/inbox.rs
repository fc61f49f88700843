//! The hub's ordered, bounded input queue.
//!
//! The *hub* owns all watchers of a member. Apply queues each revision's changes with [`Inbox::publish`], and the tasks
//! of the watch streams queue their clients' requests with [`Inbox::send`]. The hub's thread sleeps in [`Inbox::wait`],
//! and then takes both kinds in the order of their arrival.
//!
//! A stream sends `Input::Drained` when it has emptied its full outbox, so that the hub can queue responses for it
//! again.

use std::{
    collections::VecDeque,
    sync::{
        PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use conclave_storage::{
    sync::{Condvar, Mutex, MutexGuard},
    types::Revision,
};

use super::{Input, Published, StreamId};
use crate::mvcc::Change;

/// Memory overhead of a change: two key-values of six fields each.
const CHANGE_OVERHEAD: usize = size_of::<Change>();

/// An item in the inbox.
#[derive(Debug)]
pub(super) enum Arrival {
    Changes {
        revision: Revision,
        changes: std::sync::Arc<[Change]>,
        bytes: usize,
    },
    /// The changes of revisions up to `to` must be read from the store.
    Missed {
        to: Revision,
    },
    Input(Input),
}

/// The hub's input. Publishing and subscribing share one queue, so they cannot race.
///
/// Beyond `max_inputs` stream requests, [`Inbox::send`] fails. Beyond `max_publish_bytes` of changes, only the revision
/// is kept, and the hub reads the changes from the store if needed. `Drained` and `Close` are always accepted, because
/// a stream has at most one of each pending.
#[derive(Debug)]
pub struct Inbox {
    max_inputs: usize,
    max_publish_bytes: usize,
    last_stream_id: AtomicU64,
    inner: Mutex<Inner>,
    arrived: Condvar,
}

#[derive(Debug)]
struct Inner {
    queue: VecDeque<Arrival>,
    /// The stream requests in `queue` that count towards `max_inputs`.
    inputs: usize,
    /// The size of the changes in `queue`.
    publish_bytes: usize,
    /// There are no watchers: only revisions are recorded, and the hub is not woken.
    idle: bool,
    /// The hub has input to process. Revisions that are recorded while `idle` do not count.
    pending: bool,
    /// The hub's thread sleeps on `arrived`.
    waiting: bool,
    stopped: bool,
}

impl Inbox {
    #[must_use]
    pub fn new(max_inputs: usize, max_publish_bytes: usize) -> Self {
        let inner = Inner {
            queue: VecDeque::new(),
            inputs: 0,
            publish_bytes: 0,
            idle: true,
            pending: false,
            waiting: false,
            stopped: false,
        };
        Self {
            max_inputs,
            max_publish_bytes,
            last_stream_id: AtomicU64::new(0),
            inner: Mutex::new(inner),
            arrived: Condvar::new(),
        }
    }

    /// Returns a unique ID for a new stream.
    pub fn next_stream(&self) -> StreamId {
        StreamId(self.last_stream_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Queues a revision's changes. Apply calls this in revision order. Never blocks: if the queue is full, only the
    /// revision is recorded.
    pub fn publish(&self, revision: Revision, changes: Published) {
        let mut inner = self.lock();
        match changes {
            Published::Changes(changes) if !inner.idle => {
                let bytes = changes.iter().map(cost).sum();
                if inner.publish_bytes + bytes <= self.max_publish_bytes {
                    inner.publish_bytes += bytes;
                    inner.queue.push_back(Arrival::Changes { revision, changes, bytes });
                } else {
                    inner.record_missed(revision);
                }
            }
            Published::Changes(_) | Published::TooMany => inner.record_missed(revision),
        }
        if !inner.idle {
            self.notify(inner);
        }
    }

    /// Returns whether changes are needed. If not, publishing revisions suffices, and the hub reads missed changes for
    /// any new watcher.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        !self.lock().idle
    }

    /// Queues a stream's input. Returns false if `max_inputs` are pending; the stream must then be closed.
    /// `Drained`, `Restrict` and `Close` are always accepted, because a client cannot send them at will.
    #[must_use]
    pub fn send(&self, input: Input) -> bool {
        let mut inner = self.lock();
        let is_always_accepted = matches!(input, Input::Drained { .. } | Input::Restrict { .. } | Input::Close { .. });
        if !is_always_accepted {
            if inner.inputs >= self.max_inputs {
                return false;
            }
            inner.inputs += 1;
        }
        // From here on a watcher may exist, and changes must be kept for it.
        if matches!(input, Input::Create { .. }) {
            inner.idle = false;
        }
        inner.queue.push_back(Arrival::Input(input));
        self.notify(inner);
        true
    }

    /// Blocks until input arrives, `stop` is called or the timeout expires. Returns false once stopped.
    pub fn wait(&self, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        let mut inner = self.lock();
        while !inner.pending && !inner.stopped {
            let remaining = until.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            inner.waiting = true;
            (inner, _) = self.arrived.wait_timeout(inner, remaining).unwrap_or_else(PoisonError::into_inner);
            inner.waiting = false;
        }
        !inner.stopped
    }

    /// Makes current and future calls to `wait` return false.
    pub fn stop(&self) {
        let mut inner = self.lock();
        inner.stopped = true;
        self.notify(inner);
    }

    /// Moves at most `max` arrivals into `into`. Returns true if more remain.
    pub(super) fn take(&self, max: usize, into: &mut Vec<Arrival>) -> bool {
        assert!(into.is_empty(), "the previous batch must be processed first");
        let mut inner = self.lock();
        let count = inner.queue.len().min(max);
        for arrival in inner.queue.drain(..count) {
            into.push(arrival);
        }
        for arrival in &*into {
            match arrival {
                Arrival::Changes { bytes, .. } => inner.publish_bytes -= bytes,
                Arrival::Input(Input::Drained { .. } | Input::Restrict { .. } | Input::Close { .. })
                | Arrival::Missed { .. } => {}
                Arrival::Input(_) => inner.inputs -= 1,
            }
        }
        inner.pending = !inner.queue.is_empty();
        inner.pending
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().queue.is_empty()
    }

    /// Stops keeping changes until a watcher is created. The hub calls this when it has none.
    pub(super) fn set_idle(&self) {
        let mut inner = self.lock();
        // Keep recording changes if anything is queued, because it may be a request to create a watcher.
        inner.idle = inner.queue.is_empty();
    }

    fn notify(&self, mut inner: MutexGuard<'_, Inner>) {
        inner.pending = true;
        let wake = inner.waiting;
        drop(inner);
        if wake {
            self.arrived.notify_one();
        }
    }

    /// Ignores poisoning: nothing panics in the middle of an update.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Records a missed revision. Consecutive misses are merged, so the other arrivals bound their number.
    fn record_missed(&mut self, revision: Revision) {
        if let Some(Arrival::Missed { to }) = self.queue.back_mut() {
            *to = revision;
        } else {
            self.queue.push_back(Arrival::Missed { to: revision });
        }
    }
}

/// Returns a change's approximate size in memory.
pub(super) fn cost(change: &Change) -> usize {
    let prev = change.prev.as_ref().map_or(0, |prev| prev.key.len() + prev.value.len());
    CHANGE_OVERHEAD + change.kv.key.len() + change.kv.value.len() + prev
}
