//! Lets other threads look up the keys that the writer is about to read.
//!
//! The *writer* is the apply thread. Before it changes a key, it reads the current record from the column family `cur`.
//!
//! A prefetched record must equal the newest one when the writer takes it. A prefetch therefore has three steps:
//!
//! 1. Between two batches, it *reserves* its keys: it enters each in a table, with the count of batches written so far.
//! 2. It reads them from a new view, without the lock.
//! 3. It fills the reservations that still have that count. Every write removes the entries of its keys.
//!
//! For example, a prefetch reserves `k` after batch 5 and reads its record. Batch 6 then overwrites `k`, which removes
//! the reservation, so step 3 discards the outdated record. If another prefetch has reserved `k` again meanwhile, the
//! new reservation has the count 6, and the outdated record is still discarded.
//!
//! Forgetting an entry is always safe: the writer then reads the store.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;

use super::{Batch, Engine, Family};
use crate::sync::lock;

/// Per-entry overhead in bytes: two allocations and a slot.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Keys that are reserved and read together.
const CHUNK_KEYS: usize = 128;
/// The keys of a bulk update are adjacent, but those of single puts are not. For this many, a vain try costs little.
const MIN_CURSOR_KEYS: usize = 100;

enum Entry {
    Reserved {
        batches: u64,
    },
    /// `None` if the key does not exist.
    Ready(Option<Bytes>),
}

impl Entry {
    fn bytes(&self, key: &[u8]) -> usize {
        let record_bytes = if let Self::Ready(Some(record)) = self { record.len() } else { 0 };
        key.len() + record_bytes + ENTRY_OVERHEAD_BYTES
    }
}

/// Records of `cur`, as of exactly `batches` batches.
#[derive(Default)]
struct Table {
    entries: HashMap<Box<[u8]>, Entry>,
    bytes: usize,
    batches: u64,
}

impl Table {
    fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

pub(super) struct Prefetched {
    table: Mutex<Table>,
    /// Keys that are read but never written accumulate. The table is cleared when it reaches this size.
    max_bytes: usize,
    /// Whether the last batch with keys missed the cache of recent writes for at least a quarter of them.
    is_useful: AtomicBool,
}

impl Prefetched {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { table: Mutex::default(), max_bytes, is_useful: AtomicBool::new(false) }
    }

    /// Returns the result of looking up `key` in a view with `batches` batches, if it is known.
    /// The inner `None` means that the key does not exist.
    pub(super) fn get(&self, key: &[u8], batches: u64) -> Option<Option<Bytes>> {
        let table = lock(&self.table);
        match table.entries.get(key)? {
            Entry::Ready(record) if table.batches == batches => Some(record.clone()),
            _ => None,
        }
    }

    /// Forgets the batch's keys and passes the batch to `write`. The lock is held throughout, or a prefetch could
    /// reserve a key in between and read its old record.
    pub(super) fn write(&self, batch: Batch, write: impl FnOnce(Batch)) {
        let keys = batch.keys_in(Family::Cur);
        if keys > 0 {
            self.is_useful.store(4 * batch.cold_reads() >= keys, Relaxed);
        }

        let mut table = lock(&self.table);
        table.batches += 1;
        if !table.entries.is_empty() {
            for (key, _) in batch.written(Family::Cur) {
                let freed = table.entries.remove(key).map_or(0, |entry| entry.bytes(key));
                table.bytes -= freed;
            }
        }
        write(batch);
    }

    /// Forgets all keys and runs `replace`, which counts as a batch.
    pub(super) fn replace(&self, replace: impl FnOnce()) {
        let mut table = lock(&self.table);
        table.batches += 1;
        table.clear();
        replace();
    }

    /// Reserves the keys that have no entry, as far as they fit. Returns the count of batches, for [`Self::fill`].
    pub(super) fn reserve(&self, keys: &[Bytes]) -> u64 {
        let mut table = lock(&self.table);
        if table.bytes >= self.max_bytes {
            table.clear();
        }

        let batches = table.batches;
        for key in keys {
            if table.bytes < self.max_bytes && !table.entries.contains_key(&key[..]) {
                let entry = Entry::Reserved { batches };
                table.bytes += entry.bytes(key);
                table.entries.insert(Box::from(&key[..]), entry);
            }
        }
        batches
    }

    pub(super) fn fill(&self, keys: &[Bytes], records: Vec<Option<Bytes>>, reserved_at: u64) {
        let mut table = lock(&self.table);
        let Table { entries, bytes, .. } = &mut *table;
        for (key, record) in keys.iter().zip(records) {
            if let Some(entry) = entries.get_mut(&key[..])
                && matches!(entry, Entry::Reserved { batches } if *batches == reserved_at)
            {
                *bytes += record.as_ref().map_or(0, Bytes::len);
                *entry = Entry::Ready(record);
            }
        }
    }
}

impl Engine {
    /// Whether the writer currently spends time on lookups that [`Self::prefetch`] would save.
    #[must_use]
    pub fn wants_prefetch(&self) -> bool {
        self.caches.prefetched.is_useful.load(Relaxed)
    }

    /// Looks up keys of `cur` for a later [`Batch`]. Any thread may call this. It changes no result.
    pub fn prefetch(&self, keys: &[Bytes]) {
        let prefetched = &self.caches.prefetched;
        for keys in keys.chunks(CHUNK_KEYS) {
            let reserved_at = prefetched.reserve(keys);
            let view = self.view();

            // One chunk of large records must not fill the table. The writer reads the remaining keys itself.
            let enough_bytes = prefetched.max_bytes / 4;
            let mut found = view.try_cursor(Family::Cur, keys, MIN_CURSOR_KEYS, enough_bytes);
            for key in &keys[found.values.len()..] {
                if found.bytes >= enough_bytes {
                    break;
                }
                found.push(view.raw.get(Family::Cur, key));
            }
            prefetched.fill(keys, found.values, reserved_at);
        }
    }
}
