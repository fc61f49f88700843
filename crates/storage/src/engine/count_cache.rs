//! Caches the number of keys in a range, which etcd's range responses include, so that later reads need not count
//! again.
//!
//! The count at a given revision never changes, so writes invalidate nothing. The read path (`mvcc` in
//! `conclave-state`) decides which counts to keep.
//!
//! The cache is emptied only when a snapshot replaces the whole store. Readers may then still hold a *view* of the old
//! store, and must not use the cache. Write batches are numbered, and the replacement takes a number too, so a view of
//! the old store is recognized by its lower `View::included_batches`.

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
        let counts = Cache::with_weighter(MAX_BYTES as u64, Weight);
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
        if view.included_batches < state.first_batch {
            return None;
        }
        state.counts.get(key).copied()
    }

    /// Stores a count, unless a newer one is stored. Also ignores the count if a scan of this view gave up at a long
    /// run of tombstones ([`View::with_bounded_scans`]), because that scan may have missed keys.
    pub fn insert(self, key: CountKey, count: Count) {
        let Self(view) = self;
        let mut state = lock(&view.caches.counts.0);
        let is_newer = state.counts.peek(&key).is_none_or(|stored| stored.revision < count.revision);
        if is_newer && view.included_batches >= state.first_batch && !view.has_given_up() {
            state.counts.insert(key, count);
        }
    }

    /// Returns whether no change after `revision` has been dropped since the store was opened. Compacted history
    /// vanishes even from open views, so read the changes first, and then call this to learn whether they were
    /// complete.
    #[must_use]
    pub fn has_history_after(self, revision: Revision) -> bool {
        let Self(view) = self;
        lock(&view.caches.counts.0).floor <= revision
    }
}
