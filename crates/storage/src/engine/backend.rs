//! The interface between [`Engine`] and an implementation: RocksDB in `conclave-disk`, or memory.
//!
//! Keys are already encoded here. Where [`Engine`] or [`Cursor`](super::Cursor) has a method of the same name, that
//! method states the full contract.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;

use super::{Batch, CompactionRange, Engine, EngineOptions, Family, MemoryUse, MetaKey, OpenError, Size};
use crate::types::Revision;

/// Opens stores that live in a directory.
pub trait Opener: Sync {
    /// Opens the store in `path`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the store is locked, corrupt or inaccessible.
    fn open(&self, path: &Path, options: &EngineOptions) -> Result<Engine, OpenError>;

    /// Opens the last flushed state in `path` read-only.
    ///
    /// # Errors
    /// Fails if the store is missing, corrupt or inaccessible.
    fn open_read_only(&self, path: &Path, options: &EngineOptions) -> Result<Engine, OpenError>;
}

/// An open store.
pub trait Backend: Send + Sync {
    /// The store as it is now.
    fn view(&self) -> Arc<dyn RawView>;
    /// Writes the batch atomically. It is not durable until a flush.
    fn write(&self, batch: Batch);
    /// Starts building new contents for the whole store.
    fn replacement(self: Arc<Self>) -> Box<dyn RawReplacement>;
    /// Blocks until all writes are durable.
    fn flush(&self);
    /// The value that a `meta` key would have after a crash now.
    fn persisted(&self, key: MetaKey) -> Option<Bytes>;
    /// Drops history that only reads below `floor` need. Some of it stays on disk until it is compacted.
    fn drop_history(&self, floor: Revision);
    /// The ranges to compact after `drop_history(floor)`. Empty if that would free too little.
    fn stale(&self, floor: Revision) -> Vec<CompactionRange>;
    /// Flushes, then splits the whole store into ranges for `compact`.
    fn compaction_ranges(&self) -> Vec<CompactionRange>;
    /// The ranges that are worth compacting. `threshold` takes the bytes that would be rewritten, and returns the bytes
    /// that their garbage must exceed. A backend that cannot estimate its garbage returns all ranges.
    fn ranges_with_garbage(&self, _threshold: &dyn Fn(u64) -> u64) -> Vec<CompactionRange> {
        self.compaction_ranges()
    }
    /// Rewrites a range without its garbage: overwritten, deleted and dropped entries.
    fn compact(&self, range: &CompactionRange);
    /// Prepares a pass that verifies the checksums of all files. `None` for the in-memory backend.
    fn scrub(&self) -> Option<Box<dyn Scrub>>;
    /// Counts the table files that the manifest omits. Fails if a listed one is missing or has the wrong size.
    fn unlisted_tables(&self) -> Result<usize, OpenError>;
    /// Estimates the size with each version of a key counted once, as etcd stores it.
    fn logical_bytes(&self) -> u64;
    /// The bytes that the store occupies, and an estimate of how many are live data.
    fn size(&self) -> Size;
    /// The memory of the block cache and the memtables, if the backend has them.
    fn memory_use(&self) -> MemoryUse {
        MemoryUse::default()
    }
}

/// The store after one batch.
pub trait RawView: Send + Sync {
    /// The value of `key`, if it exists.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Looks up several keys at once.
    fn get_each(&self, family: Family, keys: &mut dyn Iterator<Item = &[u8]>) -> Vec<Option<Bytes>> {
        keys.map(|key| self.get(family, key)).collect()
    }

    /// Reads one range: the entries with `from <= key < to`. If `gave_up` is given, the scan may set it and end at a
    /// long run of tombstones.
    fn scan<'a>(
        &'a self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        gave_up: Option<&'a AtomicBool>,
    ) -> BoxedCursor<'a>;

    /// A `scan` to the family's end, for data that is read only once. RocksDB reads ahead and does not fill its cache.
    fn sweep(&self, family: Family, from: &[u8]) -> BoxedCursor<'_> {
        self.scan(family, from, None, None)
    }

    /// A running total of the tombstones that cursors have stepped over. Only its growth during one call is meaningful.
    fn tombstones_skipped(&self) -> u64;

    /// A cursor for repeated seeks. Unlike `scan` and `sweep`, it has no bounds, and no position until its first seek.
    fn walk(&self, family: Family) -> BoxedCursor<'_>;

    /// The last entry with `key < bound` if `open` is true, and otherwise with `key <= bound`.
    fn last(&self, family: Family, bound: &[u8], open: bool) -> Option<(Vec<u8>, Bytes)>;
}

pub type BoxedCursor<'a> = Box<dyn RawCursor + 'a>;

/// A position in one family of a view.
pub trait RawCursor: Send + Sync {
    /// Whether the cursor is at an entry, as `key`, `value` and `next` require.
    fn valid(&self) -> bool;
    /// The current entry's encoded key.
    fn key(&self) -> &[u8];
    /// The current entry's value.
    fn value(&self) -> &[u8];
    /// Moves to the next entry, or past the end.
    fn next(&mut self);
    /// Moves forward or backward to the first entry at or above `key`.
    fn seek(&mut self, key: &[u8]);
}

/// New contents for the store that created this value.
pub trait RawReplacement: Send + Sync {
    /// Adds an entry. Keys must ascend within a family, and families must not interleave.
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]);
    /// Waits until all entries are written. No more may be added.
    fn seal(&mut self) {}
    /// Whether the entries were discarded because the disk is full. Final only after `seal`.
    fn is_out_of_space(&self) -> bool {
        false
    }
    /// Replaces the store's contents atomically and durably.
    fn commit(self: Box<Self>);
    /// Adds the entries to the store's contents, durably but not atomically.
    fn ingest(self: Box<Self>);
}

/// Describes apparent corruption. The caller compares successive errors to confirm it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SuspectedDamage(pub String);

/// One pass that verifies all files of a store.
pub trait Scrub: Send {
    /// Returns a new pass over the same store.
    fn restarted(&self) -> Box<dyn Scrub>;

    /// Whether the pass has reached its end.
    fn is_done(&self) -> bool;

    /// Continues the pass. `pause` is called frequently with the bytes just read, and returns whether to continue.
    ///
    /// # Errors
    /// Returns apparent corruption, which a file that the member just deleted can also cause. The next step retries the
    /// same data.
    fn step(&mut self, pause: &mut dyn FnMut(usize) -> bool) -> Result<(), SuspectedDamage>;
}
