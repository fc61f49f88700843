//! Ordered key-value storage.
//!
//! The store is a set of *families*, each an ordered map of bytes. A [`Batch`] is atomic across families, both for
//! readers and in a crash. There is no write-ahead log: a crash loses a suffix of the batches since the last flush, the
//! same in all families. The caller keeps its own log, and uses [`Engine::persisted`] to find where to resume.
//!
//! The same types wrap two backends: RocksDB, and an in-memory engine with seeded crashes. Tests run the same scripts on
//! both. The single-threaded simulator needs the second because RocksDB uses threads and a clock.
//!
//! The *floor* is the revision below which history may be dropped. Batches are numbered as they are written, and the
//! caches compare those numbers to decide whether an entry is valid for a view.
//!
//! Three aids speed up reads. A *count* is the cached number of keys in a range. A *hint* is the position of a key's
//! first change after some past revision. A *head* is a copy of a key's current record without its long value.
//!
//! # Invariants
//!
//! Tests that need RocksDB are in `conclave-disk`.
//!
//! - Only [`Key`] encodes and decodes keys (golden vectors in `tests.rs`).
//! - After a crash, the store holds a prefix of its batches that includes the last flush (`tests.rs`, both engines).
//! - Nothing at or above the floor is dropped (`tests.rs` and `tests/reclaim.rs`, both engines).
//! - A view is immutable, except that [`Engine::drop_history`] unlinks files under its readers. Callers drop only
//!   history that no valid read needs, and past reads check the compacted revision afterwards.
//! - A read or write failure stops the process ([`fatal`]), because a partial store would give wrong results. Block
//!   checksums are verified on every disk read, and the manifest's before RocksDB opens it (`tests/corruption.rs`).
//!   Corruption of the manifest's last record rolls the store back to an earlier flush, like a crash; comparison with
//!   the Raft log detects that.
//! - [`Engine::replace`] is atomic and durable, even with open views (`tests/replace.rs`, both engines).
//! - A full compaction changes no read, and removes overwritten and deleted data from disk (`tests/defragment.rs`).
//! - [`EngineOptions`] bounds memory for any number of keys, because indexes and filters are in the cache too
//!   (`tests/reclaim.rs`, a million keys).
//!
//! `mvcc`, `lease`, `members` and `state` define the values. `node` decides when to flush and drop history.

pub mod error;
mod key;

pub mod backend;
mod batch;
mod cursor;
mod writes;

mod auth_cache;
mod count_cache;
mod empty_ranges;
mod hints;
pub mod history;
mod memory;
mod multi_get;
mod prefetch;
mod seek_cache;
mod skipping;
pub mod sweep;
mod value_cache;

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;

use crate::types::Revision;
use auth_cache::AuthCache;
use backend::{Backend, RawReplacement, RawView, Scrub};
use batch::SeekCursors;
use count_cache::CountCache;
use empty_ranges::EmptyRanges;
use prefetch::Prefetched;
use skipping::SkippingCursor;
use value_cache::ValueCache;

pub use auth_cache::AuthValues;
pub use batch::Batch;
pub use count_cache::{Count, CountKey, Counts};
pub use cursor::Cursor;
pub use error::{
    DIVERGED_FILE, EXIT_STORE, MARKER_FILES, OpenError, corruption_report, exit_on_corruption, fatal, set_report_dir,
};
pub use hints::{HintScan, Hints};
pub use history::droppable;
pub use key::{Family, Key, Malformed, MetaKey, ValueId};
pub use memory::{MemoryCounts, MemoryEngine};
pub use sweep::Sweep;

/// An engine's resource limits.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Total memory for blocks, indexes, filters, memtables and recently written values.
    pub block_cache_bytes: usize,
    /// Memtables of all families, charged to the block cache; at most half of it is sensible.
    pub memtable_bytes: usize,
    /// Files held open; -1 for all.
    pub max_open_files: i32,
    pub format_guard: Option<Arc<dyn FormatGuard>>,
}

/// Keeps older versions from opening a store that has optional families, which they would take for corruption.
pub trait FormatGuard: std::fmt::Debug + Send + Sync {
    /// Called before an optional family is created, and when a store that has one is opened.
    ///
    /// # Errors
    /// Fails if the new format cannot be recorded durably.
    fn raise_format(&self) -> Result<(), OpenError>;
}

impl Default for EngineOptions {
    /// These values keep resident memory below 400 MB in `make scale`, where 1,000 clients load a million 256 B keys,
    /// which are then overwritten and compacted. With a 144 MB cache and the same memtables, it peaks at 412 MB. The
    /// kernel's page cache holds blocks that do not fit.
    fn default() -> Self {
        Self { block_cache_bytes: 112 << 20, memtable_bytes: 56 << 20, max_open_files: 1024, format_guard: None }
    }
}

/// The in-memory engine's cache of recent writes. Small, so that simulations see both hits and misses.
const RECENT_BYTES_IN_MEMORY: usize = 4 << 10;

/// Enough hints for a list of 30,000 keys.
const MIN_HINT_BYTES: usize = 256 << 10;
/// Enough hints for four million keys. The whole cache is allocated when the first hint is stored.
const MAX_HINT_BYTES: usize = 32 << 20;

/// Scans remember a run of this many tombstones. Stepping over it takes about 5 µs.
const MIN_TOMBSTONE_RUN: u64 = 64;
/// Small, so that simulations use the remembered runs.
const MIN_TOMBSTONE_RUN_IN_MEMORY: u64 = 2;

impl EngineOptions {
    /// The share of the cache for recently written values.
    fn recent_bytes(&self) -> usize {
        self.block_cache_bytes / 16
    }

    /// The share of the cache left for RocksDB.
    #[must_use]
    pub fn block_bytes(&self) -> usize {
        self.block_cache_bytes - self.recent_bytes()
    }
}

/// A store of ordered families. Cheap to clone; all clones are the same store. One thread writes.
#[derive(Clone)]
pub struct Engine {
    backend: Arc<dyn Backend>,
    caches: Arc<Caches>,
}

/// The caches that an engine shares with its views.
struct Caches {
    /// Recently written values. This cache also counts the written batches, for all the caches.
    recent: ValueCache,
    /// Key ranges that hold only tombstones, which scans jump over.
    empty_ranges: EmptyRanges,
    counts: CountCache,
    /// Values computed from users and roles, such as a user's merged permissions.
    auth: AuthCache,
    hints: Hints,
    /// Records that other threads have looked up because the writer is about to read them.
    prefetched: Prefetched,
    /// A reader has found a key that [`Family::Heads`] should list and does not.
    lacks_heads: AtomicBool,
}

impl Caches {
    fn new(recent_bytes: usize, min_tombstones: u64) -> Self {
        Self {
            recent: ValueCache::new(recent_bytes),
            empty_ranges: EmptyRanges::new(min_tombstones),
            counts: CountCache::new(),
            auth: AuthCache::new(),
            hints: Hints::new((recent_bytes / 2).clamp(MIN_HINT_BYTES, MAX_HINT_BYTES)),
            prefetched: Prefetched::new(recent_bytes / 2),
            lacks_heads: AtomicBool::new(false),
        }
    }

    /// The number that the next batch will get. A replacement of the whole store counts as a batch.
    fn next_batch_number(&self) -> u64 {
        self.recent.written_batches() + 1
    }
}

/// New contents that will replace the whole store.
pub struct Replacement(Box<dyn RawReplacement>);

impl Replacement {
    /// Adds an entry with an encoded key. Keys must ascend within a family, and families must not interleave.
    pub fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.0.add(family, key, value);
    }

    /// Waits until all entries are written, so that [`Self::is_out_of_space`] is final. No more may be added.
    pub fn seal(&mut self) {
        self.0.seal();
    }

    /// Returns whether the entries were discarded because the disk is full. [`Engine::replace`] would then stop the member.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.0.is_out_of_space()
    }
}

/// The store as it was when the view was taken. Cheap to clone.
#[derive(Clone)]
pub struct View {
    raw: Arc<dyn RawView>,
    caches: Arc<Caches>,
    /// A lower bound on the number of batches in this view, as counted by the caches.
    included_batches: u64,
    /// Set for views from [`View::with_bounded_scans`]. Records whether a scan ended early.
    gave_up: Option<Arc<AtomicBool>>,
}

/// Read access to a [`View`], or to a [`Batch`], which sees its own writes.
pub trait Read {
    fn get(&self, key: &Key<'_>) -> Option<Bytes>;
    /// Entries of `family` with `from <= key < to` in key order, in encoded form; no `to` means to the end.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Cursor<'_>;
    /// The last entry of `family` whose encoded key is at or below `at`.
    fn last_at_or_below(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)>;
    /// Gives access to counts, hints and heads. A batch does without them: it may hold part of a revision, and its
    /// results must not depend on data that only this member has.
    fn as_view(&self) -> Option<&View>;
    /// The values that were computed from `auth`. `None` for a batch that has changed that family.
    fn auth_values(&self) -> Option<AuthValues<'_>>;
}

/// A key range of one family that is compacted in one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionRange {
    pub family: Family,
    /// Inclusive bounds. `None` means unbounded.
    pub from: Option<Vec<u8>>,
    pub to: Option<Vec<u8>>,
    /// Estimated size of the data that is rewritten.
    pub bytes: u64,
}

/// The size of a store in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Live files plus unflushed writes.
    pub on_disk: u64,
    /// The estimated part of that which is live data.
    pub in_use: u64,
}

/// The memory that a store holds, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUse {
    /// Cached blocks, indexes and filters, and the space that is reserved for `memtables`.
    pub block_cache: u64,
    pub memtables: u64,
    /// The cache of recently written values.
    pub value_cache: u64,
}

impl Engine {
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>, options: &EngineOptions) -> Self {
        Self { backend, caches: Arc::new(Caches::new(options.recent_bytes(), MIN_TOMBSTONE_RUN)) }
    }

    /// Counts the table files of a read-only store that its manifest does not list, which a normal open would
    /// delete. They come from a crash or a truncated manifest.
    ///
    /// # Errors
    /// Fails if a listed table is missing or has the wrong size. Opening checks only the first few.
    pub fn unlisted_tables(&self) -> Result<usize, OpenError> {
        self.backend.unlisted_tables()
    }

    /// Creates an in-memory engine with seed 0, for tests that need no crash.
    #[must_use]
    pub fn memory() -> Self {
        MemoryEngine::new(0).into()
    }

    /// The store as it is now.
    #[must_use]
    pub fn view(&self) -> View {
        // Count before taking the snapshot, so that the view has at least this many batches.
        let included_batches = self.caches.recent.written_batches();
        View { raw: self.backend.view(), caches: Arc::clone(&self.caches), included_batches, gave_up: None }
    }

    /// Writes the batch atomically. It is not durable until a flush.
    pub fn write(&self, batch: Batch) {
        self.caches.empty_ranges.before_write(&batch);
        if batch.keys_in(Family::Auth) > 0 {
            self.caches.auth.before_change(self.caches.next_batch_number());
        }

        // These two caches wrap the write: `recent` counts the batch after it, and `prefetched` stays locked during it.
        let write = |batch| self.backend.write(batch);
        self.caches.recent.record(batch, |batch| self.caches.prefetched.write(batch, write));
    }

    /// Returns whether a reader has called [`View::report_missing_head`] since the last call.
    #[must_use]
    pub fn take_missing_head_report(&self) -> bool {
        self.caches.lacks_heads.swap(false, Ordering::Relaxed)
    }

    /// Starts building a replacement for the whole store. Dropping it frees its space.
    #[must_use]
    pub fn replacement(&self) -> Replacement {
        Replacement(Arc::clone(&self.backend).replacement())
    }

    /// Replaces the store's contents atomically and durably. Open views keep the old contents. This blocks, and must
    /// not run concurrently with a write. `by` must come from this engine.
    pub fn replace(&self, by: Replacement) {
        self.invalidate_caches(|| by.0.commit());
    }

    /// Adds `tables` to a store that is being created, and has no entries in their families. This is cheaper than
    /// [`Engine::replace`], and durable, but not atomic.
    pub fn ingest(&self, tables: Replacement) {
        self.invalidate_caches(|| tables.0.ingest());
    }

    fn invalidate_caches(&self, change: impl FnOnce()) {
        self.caches.empty_ranges.before_replace();
        self.caches.counts.before_replace(self.caches.next_batch_number());
        self.caches.auth.before_change(self.caches.next_batch_number());
        self.caches.recent.replace(|| self.caches.prefetched.replace(change));
    }

    /// Makes all writes durable, atomically across families. Blocks.
    pub fn flush(&self) {
        self.backend.flush();
    }

    /// The value of a `meta` key as it would be read after a crash now.
    #[must_use]
    pub fn persisted(&self, key: MetaKey) -> Option<Bytes> {
        self.backend.persisted(key)
    }

    /// Drops history that only reads below `floor` need. Whole files of `log` entries with revision < `floor` are
    /// unlinked immediately; `idx` and `gone` entries with revision <= `floor` are dropped at their next compaction.
    /// Blocks.
    ///
    /// Views do not protect this history and a crash does not restore it, so `floor` must be at most the *durable*
    /// compacted revision, and below every reader that must not fail.
    pub fn drop_history(&self, floor: Revision) {
        self.caches.counts.raise_floor(floor);
        self.backend.drop_history(floor);
    }

    /// Returns the ranges that still hold history below `floor`, for [`Engine::compact`] to reclaim. Call
    /// [`Engine::drop_history`] with `floor` first. A crash before they are compacted is harmless.
    ///
    /// Returns none while less than a quarter of the history's revisions are stale, so that small increases of the
    /// floor do not each rewrite everything.
    #[must_use]
    pub fn stale(&self, floor: Revision) -> Vec<CompactionRange> {
        self.caches.counts.raise_floor(floor);
        self.backend.stale(floor)
    }

    /// Compacts all stale ranges. Blocks.
    pub fn rewrite_history(&self, floor: Revision) {
        self.stale(floor).iter().for_each(|chunk| self.compact(chunk));
    }

    /// Splits the whole store into ranges that [`Engine::compact`] handles in about a second each. Flushes first, so
    /// that unflushed overwrites and deletes are included.
    #[must_use]
    pub fn compaction_ranges(&self) -> Vec<CompactionRange> {
        self.backend.compaction_ranges()
    }

    /// Returns the flushed parts of the store that are worth rewriting. `threshold` takes the size of a part, and returns
    /// the bytes that its estimated garbage must exceed.
    #[must_use]
    pub fn ranges_with_garbage(&self, threshold: &dyn Fn(u64) -> u64) -> Vec<CompactionRange> {
        self.backend.ranges_with_garbage(threshold)
    }

    /// Rewrites a range without its overwritten, deleted and dropped entries. Blocks the caller, but not writers.
    pub fn compact(&self, range: &CompactionRange) {
        self.backend.compact(range);
    }

    /// Prepares a *scrub*, which reads all files to verify their checksums. Returns `None` for the in-memory engine.
    #[must_use]
    pub fn scrub(&self) -> Option<Box<dyn Scrub>> {
        self.backend.scrub()
    }

    /// An estimate of the size with each version counted once, as etcd stores it.
    ///
    /// A version is stored at most twice: in the change that made it, and either as the current value or in the change that
    /// replaced it. So both half of the store and the current values alone are lower bounds, and this is the higher one.
    /// Large values are stored once, and count in full.
    #[must_use]
    pub fn logical_bytes(&self) -> u64 {
        self.backend.logical_bytes()
    }

    #[must_use]
    pub fn size(&self) -> Size {
        self.backend.size()
    }

    #[must_use]
    pub fn memory_use(&self) -> MemoryUse {
        MemoryUse { value_cache: self.caches.recent.bytes() as u64, ..self.backend.memory_use() }
    }
}

impl From<MemoryEngine> for Engine {
    fn from(memory: MemoryEngine) -> Self {
        Self {
            backend: Arc::new(memory),
            caches: Arc::new(Caches::new(RECENT_BYTES_IN_MEMORY, MIN_TOMBSTONE_RUN_IN_MEMORY)),
        }
    }
}

impl View {
    /// Runs `read` on a view whose scans give up at a long run of tombstones, and returns `None` if one did. This is
    /// for latency-sensitive callers: until tombstones are compacted away, even a scan that finds nothing can be slow.
    pub fn with_bounded_scans<T>(&self, read: impl FnOnce(Self) -> T) -> Option<T> {
        let gave_up = Arc::new(AtomicBool::new(false));
        let found = read(Self { gave_up: Some(Arc::clone(&gave_up)), ..self.clone() });
        (!gave_up.load(Ordering::Relaxed)).then_some(found)
    }

    /// The cached key counts.
    #[must_use]
    pub fn counts(&self) -> Counts<'_> {
        Counts(self)
    }

    #[must_use]
    pub fn hints(&self) -> &Hints {
        &self.caches.hints
    }

    /// Asks the writer to complete [`Family::Heads`], unless a scan of this view ended early.
    pub fn report_missing_head(&self) {
        self.caches.lacks_heads.fetch_or(!self.has_given_up(), Ordering::Relaxed);
    }

    fn has_given_up(&self) -> bool {
        self.gave_up.as_ref().is_some_and(|gave_up| gave_up.load(Ordering::Relaxed))
    }

    /// The first entry at or above `at`.
    fn first_from<'v>(&'v self, family: Family, at: &[u8], cursors: &mut SeekCursors<'v>) -> Option<(Vec<u8>, Bytes)> {
        self.caches.recent.first_from(family, at, self.included_batches, || self.seek(family, at, cursors))
    }

    /// Like `first_from`, but bypasses the cache and reuses a cursor.
    fn seek<'v>(&'v self, family: Family, at: &[u8], cursors: &mut SeekCursors<'v>) -> Option<(Vec<u8>, Bytes)> {
        let cursor = cursors[family as usize].get_or_insert_with(|| self.raw.walk(family));
        cursor.seek(at);
        cursor.valid().then(|| (cursor.key().to_vec(), Bytes::copy_from_slice(cursor.value())))
    }

    /// The last entry at or below `at`, or strictly below it if `is_exclusive`.
    fn last(&self, family: Family, at: &[u8], is_exclusive: bool) -> Option<(Vec<u8>, Bytes)> {
        self.raw.last(family, at, is_exclusive)
    }
}

impl Read for View {
    fn get(&self, key: &Key<'_>) -> Option<Bytes> {
        // Try the cache of recent writes first.
        let written_last = match key {
            Key::Cur(bytes) | Key::Zk(bytes) => self.caches.recent.get(key.family(), bytes, self.included_batches),
            _ => None,
        };
        written_last.or_else(|| self.raw.get(key.family(), &key.bytes()))
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Cursor<'_> {
        Cursor::new(match family {
            // History is dropped in bulk, not key by key, so these families have no runs of tombstones to skip.
            Family::Log | Family::Idx | Family::Gone => self.raw.scan(family, from, to, self.gave_up.as_deref()),
            _ => Box::new(SkippingCursor::new(self, family, from, to)),
        })
    }

    fn as_view(&self) -> Option<&View> {
        Some(self)
    }

    fn auth_values(&self) -> Option<AuthValues<'_>> {
        Some(AuthValues(self))
    }

    fn last_at_or_below(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        self.last(family, at, false)
    }
}
