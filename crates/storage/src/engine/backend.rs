//! The interface between [`Engine`] and an implementation: RocksDB in `conclave-disk`, or memory.
//!
//! Keys are already encoded here. A method without a comment has the contract of the [`Engine`] or
//! [`Cursor`](super::Cursor) method of the same name.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;

use super::{Batch, CompactionRange, Engine, EngineOptions, Family, MetaKey, OpenError, Size};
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
    fn view(&self) -> Arc<dyn RawView>;
    fn write(&self, batch: Batch);
    fn replacement(self: Arc<Self>) -> Box<dyn RawReplacement>;
    fn flush(&self);
    fn persisted(&self, key: MetaKey) -> Option<Bytes>;
    fn drop_history(&self, floor: Revision);
    fn stale(&self, floor: Revision) -> Vec<CompactionRange>;
    fn compaction_ranges(&self) -> Vec<CompactionRange>;
    /// A backend that cannot estimate its garbage returns all ranges.
    fn ranges_with_garbage(&self, _threshold: &dyn Fn(u64) -> u64) -> Vec<CompactionRange> {
        self.compaction_ranges()
    }
    fn compact(&self, range: &CompactionRange);
    fn scrub(&self) -> Option<Box<dyn Scrub>>;
    fn unlisted_tables(&self) -> Result<usize, OpenError>;
    fn logical_bytes(&self) -> u64;
    fn size(&self) -> Size;
}

/// The store after one batch.
pub trait RawView: Send + Sync {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Looks up several keys at once.
    fn get_each(&self, family: Family, keys: &mut dyn Iterator<Item = &[u8]>) -> Vec<Option<Bytes>> {
        keys.map(|key| self.get(family, key)).collect()
    }

    /// Entries with `from <= key < to`. If `gave_up` is given, the scan may set it and end at a long run of tombstones.
    fn scan<'a>(
        &'a self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        gave_up: Option<&'a AtomicBool>,
    ) -> BoxedCursor<'a>;

    /// A scan to the end of the family, for data that is read only once.
    fn sweep(&self, family: Family, from: &[u8]) -> BoxedCursor<'_> {
        self.scan(family, from, None, None)
    }

    /// A running total of the tombstones that cursors have stepped over. Only its growth during one call is meaningful.
    fn tombstones_skipped(&self) -> u64;

    /// An unbounded cursor that has no position until its first seek.
    fn walk(&self, family: Family) -> BoxedCursor<'_>;

    /// The last entry with `key < bound` if `open` is true, and otherwise with `key <= bound`.
    fn last(&self, family: Family, bound: &[u8], open: bool) -> Option<(Vec<u8>, Bytes)>;
}

pub type BoxedCursor<'a> = Box<dyn RawCursor + 'a>;

/// A position in one family of a view.
pub trait RawCursor: Send + Sync {
    fn valid(&self) -> bool;
    fn key(&self) -> &[u8];
    fn value(&self) -> &[u8];
    fn next(&mut self);
    /// Moves forward or backward to the first entry at or above `key`.
    fn seek(&mut self, key: &[u8]);
}

/// New contents for the store that created this value.
pub trait RawReplacement: Send + Sync {
    fn add(&mut self, family: Family, key: &[u8], value: Bytes);
    /// See [`super::Replacement::seal`].
    fn seal(&mut self) {}
    /// See [`super::Replacement::is_out_of_space`].
    fn is_out_of_space(&self) -> bool {
        false
    }
    /// Replaces the store's contents atomically and durably.
    fn commit(self: Box<Self>);
}

/// Describes apparent corruption. The caller compares successive errors to confirm it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SuspectedDamage(pub String);

/// One pass that verifies all files of a store.
pub trait Scrub: Send {
    /// Returns a new pass over the same store.
    fn restarted(&self) -> Box<dyn Scrub>;

    fn is_done(&self) -> bool;

    /// Continues the pass. `pause` is called frequently with the bytes just read, and returns whether to continue.
    ///
    /// # Errors
    /// Returns apparent corruption, which a file that the member just deleted can also cause. The next step retries the
    /// same data.
    fn step(&mut self, pause: &mut dyn FnMut(usize) -> bool) -> Result<(), SuspectedDamage>;
}
