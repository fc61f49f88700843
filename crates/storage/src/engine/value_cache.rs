//! Caches recently written current values.
//!
//! Each put reads the value it replaces, and coordination workloads reuse the same keys. Uncached, that lookup is a
//! third of the cost of a put or get.
//!
//! Readers share the cache, but each reads its own *view*, the store as of some write batch. Each cached value
//! therefore carries the number of the batch that wrote it. The writer handles batch 8 in this order:
//!
//! 1. It updates the cache. No view can thus hold a newer value than the cached one.
//! 2. It writes the batch to the store.
//! 3. It sets `written` to 8.
//!
//! A new view reads `written` first, and then takes its snapshot of the store. If it read 8, the snapshot includes
//! batch 8, and the view may use that batch's cached values. If it read 7, the snapshot may lack batch 8, so the view
//! ignores those values and reads the store.
//!
//! Part of the memory goes to the *seek cache*. It holds results of [`Batch::first_from`], which finds the first entry
//! at or above a key, and is valid for the newest view only.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use bytes::Bytes;
use quick_cache::{Weighter, unsync::Cache};

use super::{Batch, Family, seek_cache::SeekCache};

/// Per-entry overhead in bytes: two allocations, a slot and its links.
const OVERHEAD: usize = 128;
/// The seek cache gets the total size divided by this. By default, that fits the `count` family's buckets for two
/// million keys. Every family has a seek cache of this size, but only `count` fills its cache.
const SEEK_CACHE_DIVISOR: usize = 8;

/// The column families whose values are cached: the current etcd keys and the ZooKeeper tree.
/// Each has the full budget, and takes no memory until it is written.
const CACHED: [Family; 2] = [Family::Cur, Family::Zk];

/// Cached values by family and key. A missing key may still be in the store.
pub(super) struct ValueCache {
    values: [Mutex<Values>; CACHED.len()],
    seeks: Mutex<SeekCaches>,
    /// The number of the last batch that has reached the store.
    written: AtomicU64,
}

/// The seek caches, valid for a store with exactly `batches` batches.
struct SeekCaches {
    families: [SeekCache; Family::STORED.len()],
    batches: u64,
}

type Values = Cache<Box<[u8]>, CachedValue, Weight>;

struct CachedValue {
    value: Bytes,
    batch: u64,
}

#[derive(Clone)]
struct Weight;

impl Weighter<Box<[u8]>, CachedValue> for Weight {
    fn weight(&self, key: &Box<[u8]>, cached: &CachedValue) -> u64 {
        (key.len() + cached.value.len() + OVERHEAD) as u64
    }
}

impl ValueCache {
    /// Creates a cache that takes at most `bytes` for each family in [`CACHED`] that is written.
    pub(super) fn new(bytes: usize) -> Self {
        let seek_bytes = bytes / SEEK_CACHE_DIVISOR;
        let value_bytes = bytes - seek_bytes;
        Self {
            values: CACHED.map(|_| Mutex::new(Cache::with_weighter(value_bytes as u64, Weight))),
            seeks: Mutex::new(SeekCaches { families: Family::STORED.map(|_| SeekCache::new(seek_bytes)), batches: 0 }),
            written: AtomicU64::new(0),
        }
    }

    fn seeks(&self) -> MutexGuard<'_, SeekCaches> {
        self.seeks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `family` must be one of [`CACHED`].
    fn cache_of(&self, family: Family) -> &Mutex<Values> {
        debug_assert!(CACHED.contains(&family), "only a cached family is looked up");
        let [cur, zk] = &self.values;
        if family == Family::Cur { cur } else { zk }
    }

    fn values(&self, family: Family) -> MutexGuard<'_, Values> {
        self.cache_of(family).lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of batches written.
    pub(super) fn written_batches(&self) -> u64 {
        self.written.load(SeqCst)
    }

    /// Looks up `key` for a view with `batches` batches. Lock contention counts as a miss, so readers never wait.
    pub(super) fn get(&self, family: Family, key: &[u8], batches: u64) -> Option<Bytes> {
        let values = self.cache_of(family).try_lock().ok()?;
        values.get(key).filter(|cached| cached.batch <= batches).map(|cached| cached.value.clone())
    }

    /// Returns the first entry at or above `at` in a view with `batches` batches, calling `seek` on a miss.
    pub(super) fn first_from(
        &self,
        family: Family,
        at: &[u8],
        batches: u64,
        seek: impl FnOnce() -> Option<(Vec<u8>, Bytes)>,
    ) -> Option<(Vec<u8>, Bytes)> {
        let mut seeks = self.seeks();
        if seeks.batches != batches {
            return seek();
        }
        let seek_cache = &mut seeks.families[family as usize];
        if let Some(cached) = seek_cache.get(at) {
            return Some(cached);
        }

        let (key, value) = seek()?;
        seek_cache.record_seek(at.to_vec(), key.clone(), value.clone());
        Some((key, value))
    }

    /// Caches a batch's writes, then passes it to `write`.
    pub(super) fn record(&self, batch: Batch, write: impl FnOnce(Batch)) {
        let number = self.written_batches() + 1;
        for family in CACHED.into_iter().filter(|family| batch.written(*family).next().is_some()) {
            self.record_family(&batch, family, number);
        }

        let mut seeks = self.seeks();
        seeks.batches = number;
        for (family, seek_cache) in
            Family::STORED.into_iter().zip(&mut seeks.families).filter(|(_, cache)| !cache.is_empty())
        {
            batch.written(family).for_each(|(key, value)| seek_cache.record_write(key, value));
        }
        drop(seeks);

        write(batch);
        debug_assert_eq!(self.written_batches() + 1, number, "only one thread writes at a time");
        self.written.store(number, SeqCst);
    }

    fn record_family(&self, batch: &Batch, family: Family, number: u64) {
        let mut values = self.values(family);
        for (key, value) in batch.written(family) {
            let Some(value) = value else {
                values.remove(key);
                continue;
            };
            let cached = CachedValue { value: value.clone(), batch: number };
            // Update in place if the value does not grow, which avoids copying the key. A larger value must be
            // inserted, or the cache would exceed its limit.
            if let Some(mut existing) = values.get_mut(key).filter(|existing| existing.value.len() >= value.len()) {
                *existing = cached;
            } else {
                values.insert(key.into(), cached);
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let values: u64 = CACHED.into_iter().map(|family| self.values(family).weight()).sum();
        values as usize + self.seeks().families.iter().map(SeekCache::bytes).sum::<usize>()
    }

    /// Clears the cache and runs `replace`, which swaps the store's contents. This counts as a batch, which earlier
    /// views do not include.
    pub(super) fn replace(&self, replace: impl FnOnce()) {
        let mut seeks = self.seeks();
        let number = self.written_batches() + 1;
        seeks.families.iter_mut().for_each(SeekCache::clear);
        seeks.batches = number;
        drop(seeks);
        CACHED.into_iter().for_each(|family| self.values(family).clear());
        replace();
        debug_assert_eq!(self.written_batches() + 1, number, "no batch is written during a replacement");
        self.written.store(number, SeqCst);
    }
}
