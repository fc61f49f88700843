//! Caches values that are computed from users and roles (the `auth` column family), such as a user's merged
//! permissions.
//!
//! Readers share the cache, but each reads its own *view*, the store as of some write batch. Batches are numbered, and
//! `View::included_batches` is the last one that a view is known to include. The view may include later ones too, which
//! at worst makes it bypass the cache needlessly.
//!
//! Suppose that batch 8 revokes a permission. The writer empties the cache and sets `changed_by` to 8 *before* it
//! writes the batch. A reader whose view is still at batch 7 may then neither use the cache nor put its outdated result
//! there. Views from batch 8 on all see the same users and roles, so they can share their results.

use std::{
    any::Any,
    sync::{Arc, Mutex},
};

use quick_cache::{Weighter, unsync::Cache};

use super::View;
use crate::sync::lock;

/// Enough for about 20,000 permissions.
const MAX_BYTES: usize = 4 << 20;
/// A larger value is charged only this much. It would otherwise never be cached, although it costs most to compute.
const MAX_CHARGED_BYTES: usize = MAX_BYTES / 4;
/// Per-entry overhead in bytes: two allocations, a slot and its links.
const OVERHEAD: usize = 256;

struct Entry {
    value: Arc<dyn Any + Send + Sync>,
    bytes: usize,
}

#[derive(Clone)]
struct Weight;

impl Weighter<String, Entry> for Weight {
    fn weight(&self, name: &String, entry: &Entry) -> u64 {
        (name.len() + entry.bytes.min(MAX_CHARGED_BYTES) + OVERHEAD) as u64
    }
}

pub(super) struct AuthCache(Mutex<State>);

struct State {
    entries: Cache<String, Entry, Weight>,
    /// The number of the last batch that changed the family.
    changed_by: u64,
}

impl AuthCache {
    pub(super) fn new() -> Self {
        let entries = Cache::with_weighter(MAX_BYTES as u64, Weight);
        Self(Mutex::new(State { entries, changed_by: 0 }))
    }

    /// Must be called before batch number `batch` changes the family or replaces the store.
    pub(super) fn before_change(&self, batch: u64) {
        let mut state = lock(&self.0);
        state.entries.clear();
        state.changed_by = batch;
    }
}

/// One view's access to the cache.
#[derive(Clone, Copy)]
pub struct AuthValues<'v>(pub(super) &'v View);

impl AuthValues<'_> {
    #[must_use]
    pub fn get<T: Any + Send + Sync>(self, name: &str) -> Option<Arc<T>> {
        let Self(view) = self;
        let state = lock(&view.caches.auth.0);
        if view.included_batches < state.changed_by {
            return None;
        }
        let entry = state.entries.get(name)?;
        Arc::clone(&entry.value).downcast().ok()
    }

    /// Stores a value that was computed from this view and takes `bytes` of memory.
    pub fn insert<T: Any + Send + Sync>(self, name: &str, value: Arc<T>, bytes: usize) {
        let Self(view) = self;
        let mut state = lock(&view.caches.auth.0);
        if view.included_batches >= state.changed_by {
            state.entries.insert(name.to_owned(), Entry { value, bytes });
        }
    }
}
