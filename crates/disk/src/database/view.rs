//! Reads a RocksDB database as it was at one moment, by key or with a cursor.
//!
//! A column family that has not been created reads as empty. So does a scan of [`Family::Heads`], an index of the keys
//! without their values, while that index is not in use. A read error stops the process.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use conclave_storage::engine::{
    Family,
    backend::{BoxedCursor, RawCursor, RawView},
};
use rocksdb::{DBPinnableSlice, DBRawIteratorWithThreadMode, ErrorKind, ReadOptions, SnapshotWithThreadMode};
use self_cell::self_cell;

use super::Rocks;
use crate::{
    error::failed,
    families::{Db, EmptyCursor},
};

/// Maximum consecutive deleted or overwritten entries that a scan in `View::with_bounded_scans` skips. Skipping an
/// entry costs about as much as returning one.
const MAX_SKIPPED: u64 = 1000;

/// The read-ahead of `RawView::sweep`: about a millisecond of disk time, which may delay a Raft log sync.
const READ_AHEAD_BYTES: usize = 512 << 10;

type RawIterator<'a> = DBRawIteratorWithThreadMode<'a, Db>;

impl Rocks {
    pub(crate) fn view(self: &Arc<Self>) -> RocksView {
        RocksView::new(Arc::clone(self), |rocks| {
            let snapshot = rocks.db().snapshot();
            let mut get = ReadOptions::default();
            get.set_snapshot(&snapshot);
            CachedSnapshot { snapshot, get }
        })
    }
}

/// A snapshot with its options for point reads, cached because creating them costs as much as a read.
struct CachedSnapshot<'a> {
    snapshot: SnapshotWithThreadMode<'a, Db>,
    get: ReadOptions,
}

self_cell!(
    /// A snapshot and the database that it keeps open.
    pub(crate) struct RocksView {
        owner: Arc<Rocks>,
        #[covariant]
        dependent: CachedSnapshot,
    }
);

impl RocksView {
    fn iterator(&self, family: Family, options: ReadOptions) -> Option<RawIterator<'_>> {
        let rocks = self.borrow_owner();
        if family == Family::Heads && !rocks.has_heads.load(Ordering::Relaxed) {
            return None;
        }
        let family = rocks.families.get(family)?;
        Some(self.borrow_dependent().snapshot.raw_iterator_cf_opt(family, options))
    }

    /// Returns a cursor that has no position yet.
    fn cursor<'a>(&'a self, family: Family, options: ReadOptions, gave_up: Option<&'a AtomicBool>) -> BoxedCursor<'a> {
        match self.iterator(family, options) {
            Some(inner) => Box::new(RocksCursor { inner, is_valid: false, gave_up }),
            None => Box::new(EmptyCursor),
        }
    }
}

impl RawView for RocksView {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let rocks = self.borrow_owner();
        let value = rocks.db().get_pinned_cf_opt(rocks.families.get(family)?, key, &self.borrow_dependent().get);
        value.unwrap_or_else(|error| failed("read a key", &error)).map(|value| Bytes::copy_from_slice(&value))
    }

    fn get_each(&self, family: Family, keys: &mut dyn Iterator<Item = &[u8]>) -> Vec<Option<Bytes>> {
        let rocks = self.borrow_owner();
        let Some(family) = rocks.families.get(family) else { return keys.map(|_| None).collect() };
        let options = &self.borrow_dependent().get;
        let is_sorted = false;
        let values = rocks.db().batched_multi_get_cf_opt(family, keys, is_sorted, options);
        let value = |value: Result<Option<DBPinnableSlice<'_>>, _>| {
            value.unwrap_or_else(|error| failed("read keys", &error)).map(|value| Bytes::copy_from_slice(&value))
        };
        values.into_iter().map(value).collect()
    }

    /// If `gave_up` is given, the scan stops after skipping [`MAX_SKIPPED`] entries and sets it.
    fn scan<'a>(
        &'a self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        gave_up: Option<&'a AtomicBool>,
    ) -> BoxedCursor<'a> {
        let mut options = ReadOptions::default();
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        if gave_up.is_some() {
            options.set_max_skippable_internal_keys(MAX_SKIPPED);
        }
        let mut cursor = self.cursor(family, options, gave_up);
        cursor.seek(from);
        cursor
    }

    /// Returns a cursor that reads ahead and does not fill the cache.
    fn sweep(&self, family: Family, from: &[u8]) -> BoxedCursor<'_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_readahead_size(READ_AHEAD_BYTES);
        let mut cursor = self.cursor(family, options, None);
        cursor.seek(from);
        cursor
    }

    fn tombstones_skipped(&self) -> u64 {
        thread_local! {
            /// RocksDB keeps its counters per thread.
            static COUNTERS: rocksdb::PerfContext = rocksdb::PerfContext::default();
        }
        COUNTERS.with(|counters| counters.metric(rocksdb::PerfMetric::InternalDeleteSkippedCount))
    }

    fn walk(&self, family: Family) -> BoxedCursor<'_> {
        self.cursor(family, ReadOptions::default(), None)
    }

    fn last(&self, family: Family, bound: &[u8], excludes_bound: bool) -> Option<(Vec<u8>, Bytes)> {
        let mut inner = self.iterator(family, ReadOptions::default())?;
        inner.seek_for_prev(bound);
        if excludes_bound && inner.key() == Some(bound) {
            inner.prev();
        }
        let cursor = RocksCursor::checked(inner);
        cursor.valid().then(|| (cursor.key().to_vec(), Bytes::copy_from_slice(cursor.value())))
    }
}

pub(super) struct RocksCursor<'a> {
    inner: RawIterator<'a>,
    /// Caches `inner.valid()`, which saves several calls into RocksDB for each key.
    is_valid: bool,
    gave_up: Option<&'a AtomicBool>,
}

impl<'a> RocksCursor<'a> {
    pub(super) fn checked(inner: RawIterator<'a>) -> Self {
        let mut cursor = Self { inner, is_valid: false, gave_up: None };
        cursor.update_validity();
        cursor
    }

    /// Checks the iterator's status, which is the only way to distinguish a corrupt block from the end.
    fn update_validity(&mut self) {
        self.is_valid = self.inner.valid();
        if self.is_valid {
            return;
        }
        match (self.inner.status(), self.gave_up) {
            (Ok(()), _) => {}
            (Err(error), Some(gave_up)) if error.kind() == ErrorKind::Incomplete => {
                gave_up.store(true, Ordering::Relaxed)
            }
            (Err(error), _) => failed("advance an iterator", &error),
        }
    }
}

impl RawCursor for RocksCursor<'_> {
    fn valid(&self) -> bool {
        self.is_valid
    }

    fn key(&self) -> &[u8] {
        self.inner.key().expect("the caller checked `valid`")
    }

    fn value(&self) -> &[u8] {
        self.inner.value().expect("the caller checked `valid`")
    }

    fn next(&mut self) {
        self.inner.next();
        self.update_validity();
    }

    fn seek(&mut self, key: &[u8]) {
        self.inner.seek(key);
        self.update_validity();
    }
}
