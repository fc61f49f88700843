//! Holds the key counts that readers have computed, for later reads of the same store.
//!
//! The number of keys in a range at a revision never changes, so writes invalidate nothing. `mvcc` decides which counts
//! to keep.

use std::sync::Mutex;

use quick_cache::{Weighter, unsync::Cache};

use super::View;
use crate::{sync::lock, types::Revision};

/// Enough for about a thousand concurrent lists.
const MAX_BYTES: usize = 256 << 10;
/// Per-entry overhead in bytes: two allocations, a slot and its links.
const OVERHEAD: usize = 160;

/// The user keys with `from <= key < to`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CountKey {
    pub from: Vec<u8>,
    pub to: Option<Vec<u8>>,
    /// `None` stands for the latest revision at which the range was counted.
    pub revision: Option<Revision>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    pub revision: Revision,
    pub keys: u64,
}

#[derive(Clone)]
struct Weight;

impl Weighter<CountKey, Count> for Weight {
    fn weight(&self, key: &CountKey, _: &Count) -> u64 {
        (key.from.len() + key.to.as_ref().map_or(0, Vec::len) + OVERHEAD) as u64
    }
}

pub(super) struct CountCache(Mutex<State>);

struct State {
    counts: Cache<CountKey, Count, Weight>,
    /// Views with fewer batches may show a store that has since been replaced.
    first_batch: u64,
    /// History below this revision may have been dropped.
    floor: Revision,
}

impl CountCache {
    pub(super) fn new() -> Self {
        let counts = Cache::with_weighter(MAX_BYTES / OVERHEAD, MAX_BYTES as u64, Weight);
        Self(Mutex::new(State { counts, first_batch: 0, floor: Revision::NEVER }))
    }

    /// Must be called before the store is replaced as batch number `batch`.
    pub(super) fn before_replace(&self, batch: u64) {
        let mut state = lock(&self.0);
        state.counts.clear();
        state.first_batch = batch;
    }

    /// Must be called before history is dropped up to `floor`.
    pub(super) fn raise_floor(&self, floor: Revision) {
        let mut state = lock(&self.0);
        state.floor = state.floor.max(floor);
    }
}

/// One view's access to the cache.
#[derive(Clone, Copy)]
pub struct Counts<'v>(pub(super) &'v View);

impl Counts<'_> {
    #[must_use]
    pub fn get(self, key: &CountKey) -> Option<Count> {
        let Self(view) = self;
        let state = lock(&view.caches.counts.0);
        if view.batches < state.first_batch {
            return None;
        }
        state.counts.get(key).copied()
    }

    /// Stores a count, unless a newer one is stored or a scan of this view ended early.
    pub fn insert(self, key: CountKey, count: Count) {
        let Self(view) = self;
        let mut state = lock(&view.caches.counts.0);
        let is_newer = state.counts.peek(&key).is_none_or(|stored| stored.revision < count.revision);
        if is_newer && view.batches >= state.first_batch && !view.has_given_up() {
            state.counts.insert(key, count);
        }
    }

    /// Returns whether no change after `revision` has been dropped since the store was opened. A view does not protect
    /// history, so call this after reading those changes.
    #[must_use]
    pub fn has_history_after(self, revision: Revision) -> bool {
        let Self(view) = self;
        lock(&view.caches.counts.0).floor <= revision
    }
}
