//! One RocksDB database, its views and its cursors.
//!
//! RocksDB's WAL is disabled: the Raft log replaces it, and each batch carries the applied index. All families are
//! flushed together (`atomic_flush`), so that they recover to the same index.
//!
//! The *floor* is the revision below which history may be dropped. History is in three families: `log` has the changes
//! by revision, `idx` the changes that superseded each key, and `gone` the deleted keys. Its space is freed in two steps:
//! [`Rocks::drop_history`] unlinks whole files of `log`, and [`Rocks::stale`] lists the ranges to *rewrite* with a manual
//! compaction, whose filters drop the rest. Large values are in `val`, and are deleted explicitly.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use conclave_storage::{
    engine::{
        Batch, CompactionRange, EngineOptions, Family, Key, MetaKey, OpenError, Size, ValueId,
        backend::{BoxedCursor, RawCursor, RawView},
    },
    fs::removal,
    types::{Revision, Sub},
};
use rocksdb::{
    BottommostLevelCompaction, Cache, ColumnFamilyDescriptor, CompactOptions, DBPinnableSlice,
    DBRawIteratorWithThreadMode, ErrorKind, FlushOptions, IngestExternalFileOptions, LiveFile, Options, ReadOptions,
    ReadTier, SnapshotWithThreadMode, WriteBatch, WriteOptions,
};
use self_cell::self_cell;

use crate::{
    error::{failed, open_error},
    families::{Db, EmptyCursor, Families, Handle},
    garbage, heads, manifest, tuning,
    usage::{PerFamily, Unflushed, Usage},
};

/// Maximum consecutive deleted or overwritten entries that a scan in `View::with_bounded_scans` skips. Skipping an
/// entry costs about as much as returning one.
const MAX_SKIPPED: u64 = 1000;

/// The read-ahead of `RawView::sweep`: about a millisecond of disk time, which may delay a Raft log sync.
const READ_AHEAD_BYTES: usize = 512 << 10;

/// `idx` is rewritten once one in this many of its revisions is below the floor. Each rewrite drops at least that
/// share, so write amplification stays at four even if the floor rises in small steps.
const REWRITE_DIVISOR: i64 = 4;

/// Target size of a range compacted in one step. That blocks the calling thread for a second or two.
const CHUNK_BYTES: u64 = 128 << 20;

/// The usual size of the *stamp*, a copy of the applied position that is kept in [`Family::Heads`]. That family indexes
/// keys without their values. Older versions update neither it nor the stamp, so an old stamp reveals an outdated index.
const STAMP_BYTES: usize = 256;

type RawIterator<'a> = DBRawIteratorWithThreadMode<'a, Db>;

pub(crate) struct Rocks {
    families: Families,
    without_wal: WriteOptions,
    only_flushed: ReadOptions,
    /// The floor used by the compaction filters.
    floor: Arc<AtomicI64>,
    /// The floor at the last rewrite of history.
    rewritten_floor: AtomicI64,
    unflushed: Unflushed,
    /// Bytes of the large values that were deleted since `val` was last rewritten.
    released_bytes: AtomicU64,
    /// Whether [`Family::Heads`] is in use. If not, it reads as empty and gets no stamp.
    has_heads: AtomicBool,
    /// Must be the last field, so that it is dropped after the database is closed.
    dir: StoreDir,
}

/// The store's directory. Dropping it deletes the files if the store was replaced.
struct StoreDir {
    path: PathBuf,
    retired: AtomicBool,
}

impl Drop for StoreDir {
    fn drop(&mut self) {
        if !self.retired.load(Ordering::Relaxed) {
            return;
        }
        let path = std::mem::take(&mut self.path);
        // Any leftovers are removed at the next start. Keep the marker files: the first store's directory also holds
        // the markers that describe the store that replaced it.
        removal::remove_files(path, conclave_storage::engine::MARKER_FILES, |done| {
            if let Err(error) = done {
                tracing::warn!(target: "conclave", %error, "cannot remove the previous store");
            }
        });
    }
}

impl Rocks {
    pub(crate) fn open(path: &Path, options: &EngineOptions, cache: &Cache) -> Result<Self, OpenError> {
        require_current_file(path)?;
        manifest::check(path)?;
        let rocks =
            Self::open_with(path, options, cache, |store, families| Db::open_cf_descriptors(store, path, families))?;

        if heads::is_current(&rocks.families).map_err(|error| open_error(path, &error))? {
            rocks.has_heads.store(true, Ordering::Relaxed);
        } else {
            heads::discard(&rocks.families, &rocks.without_wal).map_err(|error| open_error(path, &error))?;
        }
        Ok(rocks)
    }

    /// Opens an existing store read-only. RocksDB's info log goes to the directory `log_dir`.
    pub(crate) fn open_read_only(
        path: &Path,
        options: &EngineOptions,
        cache: &Cache,
        log_dir: &Path,
    ) -> Result<Self, OpenError> {
        if !path.join("CURRENT").exists() {
            return Err(OpenError::corrupt(path, "the file CURRENT is missing"));
        }
        manifest::check(path)?;
        Self::open_with(path, options, cache, |store, families| {
            store.create_if_missing(false);
            store.create_missing_column_families(false);
            store.set_db_log_dir(log_dir);
            Db::open_cf_descriptors_read_only(store, path, families, false)
        })
    }

    fn open_with(
        path: &Path,
        options: &EngineOptions,
        cache: &Cache,
        open: impl FnOnce(&mut Options, Vec<ColumnFamilyDescriptor>) -> Result<Db, rocksdb::Error>,
    ) -> Result<Self, OpenError> {
        let floor = Arc::new(AtomicI64::new(Revision::NEVER.0));
        let settings = Family::STORED.map(|family| tuning::family(family, options, cache, &floor));
        let families = Families::open(path, settings, options.format_guard.clone(), |families| {
            open(&mut tuning::store(options, cache), families)
        })
        .map_err(|error| open_error(path, &error))?;

        // Keep older versions, which do not know the optional families, from opening this store.
        if Family::STORED.into_iter().any(|family| family.is_optional() && families.get(family).is_some()) {
            families.raise_format()?;
        }

        let mut without_wal = WriteOptions::default();
        without_wal.disable_wal(true);
        let mut only_flushed = ReadOptions::default();
        only_flushed.set_read_tier(ReadTier::Persisted);
        let dir = StoreDir { path: path.to_owned(), retired: AtomicBool::new(false) };
        Ok(Self {
            families,
            without_wal,
            only_flushed,
            floor,
            rewritten_floor: AtomicI64::new(0),
            unflushed: Unflushed::default(),
            released_bytes: AtomicU64::new(0),
            has_heads: AtomicBool::new(false),
            dir,
        })
    }

    /// Ingests sorted tables into an empty store by moving them, without copying or rewriting.
    pub(crate) fn ingest(&self, tables: &[(Family, PathBuf)]) {
        let mut moved = IngestExternalFileOptions::default();
        moved.set_move_files(true);
        for family in Family::STORED {
            let family_files: Vec<_> = tables.iter().filter(|(of, _)| *of == family).map(|(_, path)| path).collect();
            if !family_files.is_empty() {
                self.db()
                    .ingest_external_file_cf_opts(self.families.get_or_create(family), &moved, family_files)
                    .unwrap_or_else(|error| failed("ingest tables", &error));
            }
        }
    }

    /// Checks the size of each table that the manifest lists, and counts the table files that it does not list.
    pub(crate) fn unlisted_tables(&self) -> Result<usize, OpenError> {
        let path = &self.dir.path;
        let listed = self.db().live_files().map_err(|error| open_error(path, &error))?;
        for table in &listed {
            let file = self.path_of(table);
            match std::fs::metadata(&file) {
                Ok(found) if found.len() == table.size as u64 => {}
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(OpenError::io(&file, &error)),
                _ => {
                    return Err(OpenError::corrupt(
                        &file,
                        format!("the table is missing, or its size is not {} bytes", table.size),
                    ));
                }
            }
        }

        let files = std::fs::read_dir(path).map_err(|error| OpenError::io(path, &error))?.flatten();
        let on_disk = files.filter(|file| file.file_name().to_string_lossy().ends_with(".sst")).count();
        Ok(on_disk.saturating_sub(listed.len()))
    }

    /// Marks this store as replaced. Its files are deleted when the last reader drops it.
    pub(crate) fn retire(&self) {
        self.dir.retired.store(true, Ordering::Relaxed);
    }

    fn path_of(&self, table: &LiveFile) -> PathBuf {
        self.dir.path.join(table.name.trim_start_matches('/'))
    }

    fn db(&self) -> &Db {
        self.families.db()
    }

    fn required(&self, family: Family) -> &Handle<'_> {
        self.families.get(family).expect("only optional families can be missing")
    }

    pub(crate) fn view(self: &Arc<Self>) -> RocksView {
        RocksView::new(Arc::clone(self), |rocks| {
            let snapshot = rocks.db().snapshot();
            let mut get = ReadOptions::default();
            get.set_snapshot(&snapshot);
            CachedSnapshot { snapshot, get }
        })
    }

    pub(crate) fn write(&self, batch: Batch) {
        // Preallocate to avoid copies. The batch and each record have a header of at most 12 bytes.
        let head_bytes = batch.head_bytes();
        let mut writes =
            WriteBatch::with_capacity_bytes(batch.bytes() + head_bytes + STAMP_BYTES + 12 * (1 + batch.keys()));

        // From the first batch that writes a head on, every new applied position is stamped.
        let writes_heads = head_bytes > 0;
        let had_heads = self.has_heads.fetch_or(writes_heads, Ordering::Relaxed);
        let needs_stamp = had_heads || writes_heads;

        let mut written = PerFamily::<u64>::default();
        for (family, key, value) in batch.into_writes() {
            written[family as usize] += (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
            if family == Family::Val
                && value.is_none()
                && let Ok(Key::Val(id)) = Key::decode(family, &key)
            {
                self.released_bytes.fetch_add(id.bytes.into(), Ordering::Relaxed);
            }
            if needs_stamp
                && family == Family::Meta
                && Key::decode(family, &key) == Ok(Key::Meta(MetaKey::Applied))
                && let Some(position) = &value
            {
                writes.put_cf(self.required(Family::Heads), heads::STAMP_KEY, position);
            }
            let family = self.families.get_or_create(family);
            match value {
                Some(value) => writes.put_cf(family, key, value),
                None => writes.delete_cf(family, key),
            }
        }

        self.db().write_opt(writes, &self.without_wal).unwrap_or_else(|error| failed("write a batch", &error));
        self.unflushed.add(&written);
    }

    pub(crate) fn flush(&self) {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        // No family may be created during the flush, or a batch could be persisted without its writes to that family.
        let _frozen = self.families.freeze();
        let families: Vec<_> = Family::STORED.into_iter().filter_map(|family| self.families.get(family)).collect();
        self.unflushed.flush_with(|| {
            self.db().flush_cfs_opt(&families, &options).unwrap_or_else(|error| failed("flush", &error));
        });
    }

    /// Reads the value that `key` had at the last flush, which is the value that would survive a crash.
    pub(crate) fn persisted(&self, key: MetaKey) -> Option<Bytes> {
        let value =
            self.db().get_pinned_cf_opt(self.required(Family::Meta), Key::Meta(key).bytes(), &self.only_flushed);
        value.unwrap_or_else(|error| failed("read flushed data", &error)).map(|value| Bytes::copy_from_slice(&value))
    }

    /// Raises the floor, and deletes the files of `log` that lie entirely below it.
    pub(crate) fn drop_history(&self, floor: Revision) {
        self.floor.fetch_max(floor.0, Ordering::Relaxed);
        let Some(last) = last_droppable(floor) else { return };
        let last = last.encode();
        let is_droppable = |file: &LiveFile| {
            file.column_family_name == Family::Log.name() && file.end_key.as_ref().is_some_and(|end| *end <= last)
        };
        // An unlinked file keeps its space while it is open. Open the files before RocksDB unlinks them, so that
        // `removal::release` can free their space gradually. Files beyond `MAX_WAITING` are freed all at once.
        let tables = self.live_files().into_iter().filter(is_droppable).take(removal::MAX_WAITING);
        let held: Vec<_> = tables.filter_map(|table| removal::hold(&self.path_of(&table)).ok()).collect();
        // The upper bound is *inclusive*, so it must be a droppable key.
        self.db()
            .delete_file_in_range_cf(self.required(Family::Log), &FIRST_LOG_KEY.encode(), &last)
            .unwrap_or_else(|error| failed("drop history", &error));
        held.into_iter().for_each(removal::release);
    }

    /// Raises the floor, and returns the ranges to rewrite, if that is worthwhile. Assumes that the caller compacts them.
    pub(crate) fn stale(&self, floor: Revision) -> Vec<CompactionRange> {
        self.floor.fetch_max(floor.0, Ordering::Relaxed);
        let Some(last) = last_droppable(floor) else { return Vec::new() };
        let files = self.live_files();
        let values = self.stale_values(floor, &files);
        if values.is_empty() && !self.worth_rewriting(floor) {
            return Vec::new();
        }

        self.rewritten_floor.fetch_max(floor.0, Ordering::Relaxed);
        // `log` is ordered by revision, so only its start is stale. `idx` and `gone` are ordered by key.
        let to = Some(last.encode());
        let overlaps = |file: &&LiveFile| file.column_family_name == Family::Log.name() && file.start_key <= to;
        let bytes = files.iter().filter(overlaps).map(|file| file.size as u64).sum();
        let mut ranges = vec![CompactionRange { family: Family::Log, from: None, to, bytes }];
        ranges.extend([Family::Idx, Family::Gone].into_iter().flat_map(|family| compaction_ranges_of(family, &files)));
        ranges.extend(values);
        ranges
    }

    /// Returns the ranges of `val` below `floor` once a quarter of its values, or of its bytes, are deleted.
    ///
    /// Neither measure suffices alone. The count overlooks a few deleted values that are much larger than the rest, and
    /// `released_bytes` starts at 0 after each restart.
    fn stale_values(&self, floor: Revision, files: &[LiveFile]) -> Vec<CompactionRange> {
        let mut entries = 0_u64;
        let mut deletes = 0_u64;
        for file in files.iter().filter(|file| file.column_family_name == Family::Val.name()) {
            entries += file.num_entries;
            deletes += file.num_deletions;
        }
        if deletes == 0 {
            return Vec::new();
        }

        let is_large_share = |part: u64, all: u64| part * REWRITE_DIVISOR.unsigned_abs() >= all;
        // RocksDB counts deletes among the entries.
        let many_values = is_large_share(deletes, entries.saturating_sub(deletes));
        let many_bytes =
            || self.value_bytes().is_some_and(|all| is_large_share(self.released_bytes.load(Ordering::Relaxed), all));
        if !many_values && !many_bytes() {
            return Vec::new();
        }

        // The keys of `val` start with the revision that wrote the value. Keep the ranges that start below the floor
        // (an unbounded start is `None`, which sorts first), and end the unbounded last one there.
        let end = Some(Key::Val(ValueId { revision: floor, sub: Sub(0), bytes: 0 }).encode());
        let below = compaction_ranges_of(Family::Val, files).into_iter().filter(|range| range.from < end);
        below.map(|range| CompactionRange { to: range.to.or_else(|| end.clone()), ..range }).collect()
    }

    /// Returns the uncompressed size of the values in the files of `val`.
    fn value_bytes(&self) -> Option<u64> {
        let family = self.families.get(Family::Val)?;
        let properties = self.db().property_value_cf(family, "rocksdb.aggregated-table-properties").ok()??;
        properties.split(';').find_map(|property| property.trim().strip_prefix("raw value size=")?.parse().ok())
    }

    /// Returns whether at least one in [`REWRITE_DIVISOR`] of the stored revisions is below `floor`. The stored
    /// revisions run from the floor of the last rewrite to the newest change.
    fn worth_rewriting(&self, floor: Revision) -> bool {
        let mut log = self.db().raw_iterator_cf(self.required(Family::Log));
        log.seek_to_last();
        let cursor = RocksCursor::checked(log);
        let newest = match cursor.valid().then(|| Key::decode(Family::Log, cursor.key())) {
            Some(Ok(Key::Log { revision, .. })) => revision.max(floor),
            _ => floor,
        };

        let oldest = self.rewritten_floor.load(Ordering::Relaxed);
        floor.0 > oldest && (floor.0 - oldest).saturating_mul(REWRITE_DIVISOR) >= newest.0 - oldest
    }

    /// Flushes, and returns ranges that together cover the whole store.
    pub(crate) fn compaction_ranges(&self) -> Vec<CompactionRange> {
        self.flush();
        let files = self.live_files();
        let has_files = |family: &Family| files.iter().any(|file| file.column_family_name == family.name());
        Family::STORED.into_iter().filter(has_files).flat_map(|family| compaction_ranges_of(family, &files)).collect()
    }

    /// Returns the ranges of each family that has enough garbage. `threshold` takes the bytes that would be rewritten,
    /// and returns the bytes that the estimated garbage must exceed.
    pub(crate) fn ranges_with_garbage(&self, threshold: &dyn Fn(u64) -> u64) -> Vec<CompactionRange> {
        let files = self.live_files();
        let floor = Revision(self.floor.load(Ordering::Relaxed));
        let mut ranges = Vec::new();
        for family in Family::STORED {
            let mut family_files: Vec<_> =
                files.iter().filter(|file| file.column_family_name == family.name()).collect();
            let garbage = match family {
                // Only the files that start below the floor have garbage, so only they are measured and rewritten.
                Family::Log => {
                    let to = last_droppable(floor).map(|last| last.encode());
                    family_files.retain(|file| file.start_key <= to);
                    let bytes = garbage::bytes_of(&family_files);
                    if garbage::below_floor(&family_files, floor) > threshold(bytes) {
                        ranges.push(CompactionRange { family, from: None, to, bytes });
                    }
                    continue;
                }
                // These are small, and `stale` keeps their garbage below a quarter.
                Family::Idx | Family::Gone => continue,
                Family::Val => garbage::deleted(&family_files).max(self.released_bytes.load(Ordering::Relaxed)),
                _ => garbage::overwritten(&family_files),
            };
            if garbage > threshold(garbage::bytes_of(&family_files)) {
                ranges.extend(compaction_ranges_of(family, &files));
            }
        }
        ranges
    }

    /// Returns the live files, sorted by start key.
    fn live_files(&self) -> Vec<LiveFile> {
        let mut files = self.db().live_files().unwrap_or_else(|error| failed("list the files", &error));
        files.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        files
    }

    pub(crate) fn compact(&self, range: &CompactionRange) {
        let mut options = CompactOptions::default();
        // Allow concurrent compactions, so that this one does not stall writers.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let Some(family) = self.families.get(range.family) else { return };
        // A compaction may flush, so it delays the creation of families as `flush` does.
        let _frozen = self.families.freeze();
        // The reclaim stage compacts ranges from the last to the first, so the one without a lower bound ends the rewrite.
        if range.family == Family::Val && range.from.is_none() {
            self.released_bytes.store(0, Ordering::Relaxed);
        }
        self.db().compact_range_cf_opt(family, range.from.as_deref(), range.to.as_deref(), &options);
    }

    fn property(&self, family: Family, property: &str) -> u64 {
        self.families
            .get(family)
            .and_then(|family| self.db().property_int_value_cf(family, property).ok()?)
            .unwrap_or(0)
    }

    fn usage(&self) -> Usage {
        Usage::measure(&self.unflushed, |family, property| self.property(family, property))
    }

    pub(crate) fn logical_bytes(&self) -> u64 {
        self.usage().logical_bytes()
    }

    pub(crate) fn size(&self) -> Size {
        let usage = self.usage();
        let files = usage.file_bytes();
        let memtables = usage.memtable_bytes();
        let estimates = Family::STORED.map(|family| self.property(family, "rocksdb.estimate-live-data-size"));
        // RocksDB's estimate can exceed the files for a moment.
        let live = estimates.iter().sum::<u64>().min(files);
        // Memtables count towards both, so `in_use` never exceeds `on_disk`.
        Size { on_disk: files + memtables, in_use: live + memtables }
    }
}

/// Splits a family into ranges by grouping the files of its deepest level. Data in higher levels or memtables is
/// compacted with the range that it overlaps.
fn compaction_ranges_of(family: Family, files: &[LiveFile]) -> Vec<CompactionRange> {
    let family_files = || files.iter().filter(|file| file.column_family_name == family.name());
    let deepest = family_files().map(|file| file.level).max();
    let mut ranges = Vec::new();
    let mut from = None;
    let mut bytes = 0;
    for file in family_files().filter(|file| Some(file.level) == deepest) {
        bytes += file.size as u64;
        if bytes >= CHUNK_BYTES {
            ranges.push(CompactionRange { family, from: from.take(), to: file.end_key.clone(), bytes });
            from = file.end_key.clone();
            bytes = 0;
        }
    }
    ranges.push(CompactionRange { family, from, to: None, bytes });
    ranges
}

/// Sorts before all changes.
const FIRST_LOG_KEY: Key<'static> = Key::Log { revision: Revision(0), sub: Sub(0) };

/// Returns the last droppable key of `log`, if any.
fn last_droppable(floor: Revision) -> Option<Key<'static>> {
    (floor.0 > 0).then(|| Key::Log { revision: Revision(floor.0 - 1), sub: Sub(u32::MAX) })
}

/// Rejects a directory with tables but no `CURRENT` file. RocksDB would treat it as new and delete the tables.
fn require_current_file(path: &Path) -> Result<(), OpenError> {
    let io = |error: std::io::Error| OpenError::io(path, &error);
    std::fs::create_dir_all(path).map_err(io)?;
    if path.join("CURRENT").exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(path).map_err(io)? {
        let name = entry.map_err(io)?.file_name();
        if name.to_string_lossy().ends_with(".sst") {
            return Err(OpenError::corrupt(path, "the file CURRENT is missing although there are tables"));
        }
    }
    Ok(())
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
        let values = rocks.db().batched_multi_get_cf_opt(family, keys, false, options);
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

struct RocksCursor<'a> {
    inner: RawIterator<'a>,
    /// Saves several calls into RocksDB for each key.
    is_valid: bool,
    gave_up: Option<&'a AtomicBool>,
}

impl<'a> RocksCursor<'a> {
    fn checked(inner: RawIterator<'a>) -> Self {
        let mut cursor = Self { inner, is_valid: false, gave_up: None };
        cursor.check();
        cursor
    }

    /// Checks the iterator's status, which is the only way to distinguish a corrupt block from the end.
    fn check(&mut self) {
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
        self.check();
    }

    fn seek(&mut self, key: &[u8]) {
        self.inner.seek(key);
        self.check();
    }
}
