//! One RocksDB database: opening, writing, flushing and measuring it. `view` reads it, and `reclaim` frees its space.
//!
//! RocksDB's WAL is disabled: the Raft log replaces it, and each batch carries the applied index. All families are
//! flushed together (`atomic_flush`), so that they recover to the same index.
//!
//! The *floor* is the revision below which history may be dropped. A *rewrite* is a manual compaction that frees space.

mod reclaim;
mod view;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, EngineOptions, Family, Key, MetaKey, OpenError, Size},
    fs::removal,
    types::Revision,
};
use rocksdb::{
    Cache, ColumnFamilyDescriptor, FlushOptions, IngestExternalFileOptions, LiveFile, Options, ReadOptions, ReadTier,
    WriteBatch, WriteOptions,
};

use crate::{
    error::{failed, open_error},
    families::{Db, Families, Handle},
    heads, manifest, tuning,
    usage::{PerFamily, Unflushed, Usage},
};

/// The usual size of the *stamp*, a copy of the applied position that is kept in [`Family::Heads`]. That family indexes
/// keys without their long values, and each entry is a *head*. Older versions update neither the heads nor the stamp,
/// so an old stamp reveals an outdated index.
const STAMP_BYTES: usize = 256;

/// The most that RocksDB adds to a write batch, and again to each of its records.
const MAX_HEADER_BYTES: usize = 12;

pub(crate) struct Rocks {
    families: Families,
    without_wal: WriteOptions,
    only_flushed: ReadOptions,
    /// The floor used by the compaction filters.
    floor: Arc<AtomicI64>,
    /// The floor for which `stale` last returned ranges to rewrite, whether or not that rewrite has finished. It is not
    /// stored, and starts at 0 each time the store is opened.
    rewritten_floor: AtomicI64,
    unflushed: Unflushed,
    /// Bytes of the large values that were deleted since [`Family::Val`] was last rewritten, or since the store was
    /// opened if that is later. It only helps to decide when a rewrite is worthwhile.
    deleted_value_bytes: AtomicU64,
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
            let fail_if_wal_exists = false;
            Db::open_cf_descriptors_read_only(store, path, families, fail_if_wal_exists)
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
            deleted_value_bytes: AtomicU64::new(0),
            has_heads: AtomicBool::new(false),
            dir,
        })
    }

    /// Ingests sorted tables into empty families by moving them. On a file system without hard links, copies them.
    pub(crate) fn ingest(&self, tables: &[(Family, PathBuf)]) {
        let mut moved = IngestExternalFileOptions::default();
        moved.set_move_files(true);
        for family in Family::STORED {
            let family_files: Vec<_> = tables.iter().filter(|(of, _)| *of == family).map(|(_, path)| path).collect();
            if !family_files.is_empty() {
                let handle = self.families.get_or_create(family);
                // RocksDB falls back to a copy for some errors of `link`, but not for the EPERM that Linux returns.
                self.db()
                    .ingest_external_file_cf_opts(handle, &moved, family_files.clone())
                    .or_else(|_| self.db().ingest_external_file_cf(handle, family_files))
                    .unwrap_or_else(|error| failed("ingest tables", &error));
                self.has_heads.fetch_or(family == Family::Heads, Ordering::Relaxed);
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

    pub(crate) fn write(&self, batch: Batch) {
        // Preallocate to avoid copies.
        let head_bytes = batch.head_bytes();
        let overhead = STAMP_BYTES + MAX_HEADER_BYTES * (1 + batch.keys());
        let mut writes = WriteBatch::with_capacity_bytes(batch.bytes() + head_bytes + overhead);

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
                self.deleted_value_bytes.fetch_add(id.bytes.into(), Ordering::Relaxed);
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

    /// Reads one of RocksDB's statistics. Returns 0 if the family does not exist or the read fails.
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

    /// Includes flushed memtables that a cursor still reads.
    pub(crate) fn memtable_memory(&self) -> u64 {
        Family::STORED.into_iter().map(|family| self.property(family, "rocksdb.size-all-mem-tables")).sum()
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
