//! Manages the store's directory, so that a new store can replace the current one.
//!
//! ```text
//! PATH/          files of the first store
//! PATH/diverged  a marker of the current store, whatever its number; likewise `damaged`
//! PATH/3/        a replacement store; each replacement has a higher number
//! PATH/tables/   sorted tables for the next store, while they are written; removed at start-up
//! PATH/next/     the next store, built from those tables; unused until it is renamed to its number
//! ```
//!
//! A *marker* is a file which says that the current store is bad: it differs from the majority's, or is corrupt.
//!
//! The highest number is the current store, and start-up removes the others. A crash therefore leaves either the old or
//! the new store intact.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use conclave_storage::{
    engine::{
        Batch, CompactionRange, EngineOptions, Family, MARKER_FILES, MemoryUse, MetaKey, OpenError, Size,
        backend::{Backend, RawReplacement, RawView, Scrub},
    },
    types::Revision,
};
use rocksdb::Cache;

use crate::{database::Rocks, error::with_path, scrub::RocksScrub, tables::TableWriter, tuning};

const TABLES: &str = "tables";
const NEXT: &str = "next";

pub(crate) struct Stores {
    path: PathBuf,
    options: EngineOptions,
    cache: Cache,
    current: ArcSwap<Rocks>,
}

impl Stores {
    pub(crate) fn open(path: &Path, options: &EngineOptions) -> Result<Self, OpenError> {
        with_path(path, fs::create_dir_all(path))?;
        let Layout { number, leftovers } = Layout::scan(path)?;
        let cache = tuning::cache(options);
        let store = Rocks::open(&store_dir(path, number), options, &cache)?;
        // Remove leftovers only while holding the open store's lock, or they could belong to a running process.
        for leftover in leftovers {
            remove(&leftover)?;
        }
        Ok(Self::of(path, options, cache, store))
    }

    /// Opens an existing store read-only. RocksDB's info log goes to the directory `log_dir`.
    pub(crate) fn open_read_only(path: &Path, options: &EngineOptions, log_dir: &Path) -> Result<Self, OpenError> {
        let cache = tuning::cache(options);
        let store = Rocks::open_read_only(&current_dir(path)?, options, &cache, log_dir)?;
        Ok(Self::of(path, options, cache, store))
    }

    fn of(path: &Path, options: &EngineOptions, cache: Cache, store: Rocks) -> Self {
        Self { path: path.to_owned(), options: options.clone(), cache, current: ArcSwap::from_pointee(store) }
    }

    fn current(&self) -> Guard<Arc<Rocks>> {
        self.current.load()
    }

    /// Builds a store from `tables` and durably makes it current. Existing readers keep the old store, whose files are
    /// deleted after the last of them.
    fn replace(&self, tables: TableWriter) -> Result<(), OpenError> {
        let next = self.path.join(NEXT);
        let table_files = tables.finish()?;
        Rocks::open(&next, &self.options, &self.cache)?.ingest(&table_files.0);

        // Giving the store the highest number is the commit point.
        let numbered = store_dir(&self.path, Layout::scan(&self.path)?.number + 1);
        sync(&next)?;
        with_path(&numbered, fs::rename(&next, &numbered))?;
        sync(&self.path)?;

        // A crash before this leaves a good store marked, which is safer than a bad one unmarked.
        MARKER_FILES.iter().try_for_each(|marker| remove(&self.path.join(marker)))?;
        sync(&self.path)?;

        let store = Rocks::open(&numbered, &self.options, &self.cache)?;
        self.current.swap(Arc::new(store)).retire();
        Ok(())
    }
}

impl Backend for Stores {
    fn view(&self) -> Arc<dyn RawView> {
        Arc::new(self.current().view())
    }

    fn replacement(self: Arc<Self>) -> Box<dyn RawReplacement> {
        let tables = TableWriter::start(&self.path.join(TABLES), &self.options, &self.cache);
        Box::new(Replacement { tables: tables.unwrap_or_else(|error| error.stop()), stores: self })
    }

    fn scrub(&self) -> Option<Box<dyn Scrub>> {
        Some(Box::new(RocksScrub::of(&self.path)))
    }

    fn write(&self, batch: Batch) {
        self.current().write(batch);
    }

    fn flush(&self) {
        self.current().flush();
    }

    fn persisted(&self, key: MetaKey) -> Option<Bytes> {
        self.current().persisted(key)
    }

    fn drop_history(&self, floor: Revision) {
        self.current().drop_history(floor);
    }

    fn stale(&self, floor: Revision) -> Vec<CompactionRange> {
        self.current().stale(floor)
    }

    fn ranges_with_garbage(&self, threshold: &dyn Fn(u64) -> u64) -> Vec<CompactionRange> {
        self.current().ranges_with_garbage(threshold)
    }

    fn compaction_ranges(&self) -> Vec<CompactionRange> {
        self.current().compaction_ranges()
    }

    fn compact(&self, range: &CompactionRange) {
        self.current().compact(range);
    }

    fn unlisted_tables(&self) -> Result<usize, OpenError> {
        self.current().unlisted_tables()
    }

    fn logical_bytes(&self) -> u64 {
        self.current().logical_bytes()
    }

    fn size(&self) -> Size {
        self.current().size()
    }

    fn memory_use(&self) -> MemoryUse {
        let memtables = self.current().memtable_memory();
        MemoryUse { block_cache: self.cache.get_usage() as u64, memtables, ..MemoryUse::default() }
    }
}

struct Replacement {
    tables: TableWriter,
    stores: Arc<Stores>,
}

impl RawReplacement for Replacement {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.tables.add(family, key, value);
    }

    fn seal(&mut self) {
        self.tables.seal();
    }

    fn is_out_of_space(&self) -> bool {
        self.tables.is_out_of_space()
    }

    fn commit(self: Box<Self>) {
        self.stores.replace(self.tables).unwrap_or_else(|error| error.stop());
    }

    fn ingest(self: Box<Self>) {
        self.stores.current().ingest(&self.tables.finish().unwrap_or_else(|error| error.stop()).0);
    }
}

/// Returns the current store's directory.
pub(crate) fn current_dir(path: &Path) -> Result<PathBuf, OpenError> {
    Ok(store_dir(path, Layout::scan(path)?.number))
}

/// Returns the directory of store `number`.
fn store_dir(path: &Path, number: u64) -> PathBuf {
    if number == 0 { path.to_owned() } else { path.join(number.to_string()) }
}

struct Layout {
    /// The current store's number.
    number: u64,
    /// Leftover files and directories of older or unfinished stores.
    leftovers: Vec<PathBuf>,
}

impl Layout {
    fn scan(path: &Path) -> Result<Self, OpenError> {
        let mut numbers = Vec::new();
        let mut files = Vec::new();
        let mut leftovers = Vec::new();
        for entry in with_path(path, fs::read_dir(path))? {
            let entry = with_path(path, entry)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // Markers describe the current store, so they are no leftovers.
            if MARKER_FILES.contains(&name.as_str()) {
                continue;
            }
            if !with_path(path, entry.file_type())?.is_dir() {
                files.push(entry.path());
            } else if let Ok(number) = name.parse() {
                numbers.push(number);
            } else if [TABLES, NEXT].contains(&name.as_str()) {
                leftovers.push(entry.path());
            }
        }

        numbers.sort_unstable();
        let number = numbers.pop();
        if number.is_some() {
            // The files at the top level are those of the first store, which has been replaced.
            leftovers.extend(files);
        }
        leftovers.extend(numbers.into_iter().map(|older| store_dir(path, older)));
        Ok(Self { number: number.unwrap_or(0), leftovers })
    }
}

fn remove(path: &Path) -> Result<(), OpenError> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => with_path(path, removed),
    }
}

fn sync(dir: &Path) -> Result<(), OpenError> {
    with_path(dir, File::open(dir).and_then(|dir| dir.sync_all()))
}
