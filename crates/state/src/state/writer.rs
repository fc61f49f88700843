//! Collects the writes of consecutive log entries in a batch, and writes each batch together with the applied index.
//!
//! Each call to `State::apply` has one [`Writer`]. It usually writes once, after the last entry, and earlier whenever
//! the batch is full. It also counts the memory that the call's responses and watch events hold.

use std::sync::Arc;

use conclave_storage::engine::{Batch, Engine, Key, MetaKey, View};

use super::{endings::Collector, event_buffer::EventBuffer, meta::LastApplied, reply::ReplyBudget};
use crate::quotas::Prefixes;

/// Limits the watch events that one call to `State::apply` keeps in memory. Once the limit is reached, the remaining
/// entries keep no events, and watchers read their changes from the change log.
const MAX_CALL_EVENT_BYTES: usize = 32 << 20;

/// Memory limits. Only tests override the defaults.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Size at which a batch is written. 16 MiB is ten maximum-size requests, or 0.1 s of disk time.
    pub(super) batch_bytes: usize,
    /// Maximum event bytes held per revision. Beyond it, watchers read the change log.
    pub(super) events_bytes: usize,
    /// How many idempotency keys are remembered to recognize retries. Must be equal on all members.
    pub(super) window_keys: u64,
    /// How many large values one entry may delete after a compaction. Must be equal on all members.
    pub(super) released_values: usize,
    /// Writes per `apply` call before a simulated crash.
    #[cfg(test)]
    pub(super) dies_after: Option<u32>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_bytes: 16 << 20,
            events_bytes: 16 << 20,
            window_keys: super::WINDOW_KEYS,
            released_values: 10_000,
            #[cfg(test)]
            dies_after: None,
        }
    }
}

/// Fills one batch after another.
pub(super) struct Writer {
    engine: Engine,
    pub(super) batch: Batch,
    /// The view underlying `batch`.
    view: View,
    pub(super) limits: Limits,
    /// Whether watchers may need events.
    pub(super) watched: bool,
    /// A checksum of the batches already written. Members compare checksums to detect that they have diverged.
    digest: u32,
    /// The prefixes that have a quota, as of the last entry.
    pub(super) prefixes: Arc<Prefixes>,
    /// The feature level that the current entry requires.
    pub(super) level: u32,
    /// For the response to the current entry. None: no client of this member waits for it.
    pub(super) reply_budget: Option<ReplyBudget>,
    /// The memory held by the responses to the earlier entries of this call to `State::apply`.
    pub(super) earlier_reply_bytes: usize,
    /// The memory held by the watch events of those entries.
    pub(super) event_bytes: usize,
    pub(super) endings: Collector,
}

impl Writer {
    /// `view` must be the latest view.
    pub(super) fn new(engine: Engine, view: View, limits: Limits, watched: bool, prefixes: Arc<Prefixes>) -> Self {
        Self {
            batch: Batch::new(view.clone()),
            engine,
            view,
            limits,
            watched,
            digest: 0,
            prefixes,
            level: 1,
            reply_budget: None,
            earlier_reply_bytes: 0,
            event_bytes: 0,
            endings: Collector::default(),
        }
    }

    /// Returns the buffer for the next entry's watch events.
    pub(super) fn new_event_buffer(&self) -> EventBuffer {
        if self.watched && self.event_bytes < MAX_CALL_EVENT_BYTES {
            EventBuffer::empty()
        } else {
            EventBuffer::Disabled
        }
    }

    /// Returns the digest of all writes so far.
    pub(super) fn digest(&self) -> u32 {
        self.digest.wrapping_add(self.batch.digest())
    }

    pub(super) fn is_full(&self) -> bool {
        self.batch.bytes() >= self.limits.batch_bytes
    }

    /// Writes the batch with the state's position, and starts a new batch.
    pub(super) fn write(&mut self, last_applied: &LastApplied) {
        #[cfg(test)]
        self.die_on_request();
        self.digest = self.digest();

        self.batch.put(&Key::Meta(MetaKey::Applied), last_applied.encode());
        let full = std::mem::replace(&mut self.batch, Batch::new(self.view.clone()));
        self.engine.write(full);

        // The empty batch that replaced `full` reads from the view before the write. Start again on a current view.
        self.view = self.engine.view();
        self.batch = Batch::new(self.view.clone());
    }

    #[cfg(test)]
    fn die_on_request(&mut self) {
        if let Some(remaining) = &mut self.limits.dies_after {
            assert!(*remaining > 0, "the process dies here");
            *remaining -= 1;
        }
    }

    /// The store after the last write.
    pub(super) fn view(&self) -> View {
        self.view.clone()
    }
}
