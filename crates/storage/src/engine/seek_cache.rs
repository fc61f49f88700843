//! Caches the results of the writer's seeks. A *seek* finds the first entry at or above a key.
//!
//! The store keeps the number of keys in each of a series of key ranges, called *buckets*. To create or delete a key,
//! the writer seeks to the key's bucket and updates its count. The few buckets are thus overwritten constantly, and
//! RocksDB would search thousands of versions for a value that the writer itself wrote
//! (`docs/internals/decisions/storage.md`).
//!
//! `ValueCache` owns this cache, and reports every write to it, so that it always matches the newest state.

use std::{
    collections::BTreeMap,
    ops::Bound::{Included, Unbounded},
};

use bytes::Bytes;

/// Per-entry overhead in bytes: three allocations and a slot in the tree.
const OVERHEAD: usize = 128;

/// Cached entries of one family, each with a preceding range known to be empty. The ranges do not overlap.
///
/// If a seek to `c` landed on `m`, the entry for `m` has `from = c`, and answers every seek from `c` to `m`.
pub(super) struct SeekCache {
    entries: BTreeMap<Vec<u8>, SeekEntry>,
    bytes: usize,
    /// The cache is cleared when it exceeds this many bytes.
    max_bytes: usize,
}

struct SeekEntry {
    /// The smallest key whose seek is known to land on this entry.
    from: Vec<u8>,
    value: Bytes,
}

impl SeekEntry {
    fn bytes(&self, key: &[u8]) -> usize {
        key.len() + self.from.len() + self.value.len() + OVERHEAD
    }
}

impl SeekCache {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { entries: BTreeMap::new(), bytes: 0, max_bytes }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the first entry at or above `at`, or `None` on a cache miss.
    pub(super) fn get(&self, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        let (key, entry) = self.entries.range::<[u8], _>((Included(at), Unbounded)).next()?;
        (entry.from.as_slice() <= at).then(|| (key.clone(), entry.value.clone()))
    }

    /// Records that `key` is the first entry at or above `from`.
    pub(super) fn record_seek(&mut self, from: Vec<u8>, key: Vec<u8>, value: Bytes) {
        debug_assert!(from <= key, "a seek lands at or above its target");
        self.forget(&key);
        let entry = SeekEntry { from, value };
        self.bytes += entry.bytes(&key);
        self.entries.insert(key, entry);
        self.clear_if_full();
    }

    /// Updates the cache for a put or delete.
    pub(super) fn record_write(&mut self, key: &[u8], value: Option<&Bytes>) {
        let Some(value) = value else { return self.forget(key) };
        let Some((next, entry)) = self.entries.range_mut::<[u8], _>((Included(key), Unbounded)).next() else { return };
        if next == key {
            self.bytes = self.bytes + value.len() - entry.value.len();
            entry.value = value.clone();
            self.clear_if_full();
        } else if entry.from.as_slice() <= key {
            // The new key splits the empty range. Seeks up to `key` now land on it, and only later ones on `next`.
            // Appending a zero byte gives the first key after it.
            let from = std::mem::replace(&mut entry.from, [key, &[0]].concat());
            self.bytes = self.bytes + entry.from.len() - from.len();
            self.record_seek(from, key.to_vec(), value.clone());
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.max_bytes);
    }

    pub(super) fn bytes(&self) -> usize {
        self.entries.iter().map(|(key, entry)| entry.bytes(key)).sum()
    }

    fn forget(&mut self, key: &[u8]) {
        self.bytes -= self.entries.remove(key).map_or(0, |entry| entry.bytes(key));
    }

    fn clear_if_full(&mut self) {
        if self.bytes > self.max_bytes {
            self.clear();
        }
    }
}
