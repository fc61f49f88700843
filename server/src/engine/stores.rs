//! The folder of the store, in which another store can take its place.
//!
//! ```text
//! PATH/          files of the first store
//! PATH/3/        the one that took the place of the one before; its number rises
//! PATH/tables/   sorted tables for the next one, as they are written; nothing relies on them
//! PATH/next/     the next one, made of them; nothing relies on it before it gets its number
//! ```
//! The highest number is the store, and what is left of others is removed at a start. So a crash leaves the old store or
//! the new one, each whole.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::{ArcSwap, Guard};
use rocksdb::{Cache, Options, SstFileWriter};
use self_cell::self_cell;

use super::{EngineOptions, Family, OpenError, fault::failed, rocks::Rocks, tuning};

const TABLES: &str = "tables";
const NEXT: &str = "next";

/// A table is closed once it has this size: RocksDB's own tables of the last level are as large.
const TABLE_BYTES: u64 = 64 << 20;

pub(super) struct Stores {
    pub(super) path: PathBuf,
    options: EngineOptions,
    cache: Cache,
    current: ArcSwap<Rocks>,
}

impl Stores {
    pub(super) fn open(path: &Path, options: &EngineOptions) -> Result<Self, OpenError> {
        on(path, fs::create_dir_all(path))?;
        let Found { number, left } = Found::look(path)?;
        let cache = tuning::cache(options);
        let store = Rocks::open(&place(path, number), options, &cache)?;
        // Not before its lock is ours: they could be those of a process that runs.
        for left in left {
            remove(&left)?;
        }
        Ok(Self::of(path, options, cache, store))
    }

    /// Opens what is there for reading alone. The notes that RocksDB makes of every opening go to the folder `notes`.
    pub(super) fn open_to_look(path: &Path, options: &EngineOptions, notes: &Path) -> Result<Self, OpenError> {
        let cache = tuning::cache(options);
        let store = Rocks::open_to_look(&current_place(path)?, options, &cache, notes)?;
        Ok(Self::of(path, options, cache, store))
    }

    fn of(path: &Path, options: &EngineOptions, cache: Cache, store: Rocks) -> Self {
        Self { path: path.to_owned(), options: options.clone(), cache, current: ArcSwap::from_pointee(store) }
    }

    pub(super) fn current(&self) -> Guard<Arc<Rocks>> {
        self.current.load()
    }

    /// Begins another store; what was begun before is gone.
    pub(super) fn replacement(&self) -> Result<Tables, OpenError> {
        let folder = self.path.join(TABLES);
        remove(&folder)?;
        remove(&self.path.join(NEXT))?;
        on(&folder, fs::create_dir(&folder))?;
        let (options, cache) = (self.options.clone(), self.cache.clone());
        Ok(Tables { folder, options, cache, open: None, written: Vec::new() })
    }

    /// Makes a store of the tables and puts it in the place of the current one, durably. Whoever reads the old one goes
    /// on reading it; the last of them takes its files away.
    pub(super) fn replace(&self, tables: Tables) -> Result<(), OpenError> {
        let next = self.path.join(NEXT);
        let written = tables.finish();
        Rocks::open(&next, &self.options, &self.cache)?.take_over(&written);
        let place = place(&self.path, Found::look(&self.path)?.number + 1);
        sync(&next)?;
        on(&place, fs::rename(&next, &place))?;
        sync(&self.path)?;
        let store = Rocks::open(&place, &self.options, &self.cache)?;
        self.current.swap(Arc::new(store)).retire();
        remove(&self.path.join(TABLES))
    }
}

/// Where the store is now.
pub(super) fn current_place(path: &Path) -> Result<PathBuf, OpenError> {
    Ok(place(path, Found::look(path)?.number))
}

/// Where the store of this number is.
fn place(path: &Path, number: u64) -> PathBuf {
    if number == 0 { path.to_owned() } else { path.join(number.to_string()) }
}

struct Found {
    /// Of the store.
    number: u64,
    /// Files and folders of stores that were before it, or were to come.
    left: Vec<PathBuf>,
}

impl Found {
    fn look(path: &Path) -> Result<Self, OpenError> {
        let (mut numbers, mut files, mut left) = (Vec::new(), Vec::new(), Vec::new());
        for entry in on(path, fs::read_dir(path))? {
            let entry = on(path, entry)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !on(path, entry.file_type())?.is_dir() {
                files.push(entry.path());
            } else if let Ok(number) = name.parse() {
                numbers.push(number);
            } else if [TABLES, NEXT].contains(&name.as_str()) {
                left.push(entry.path());
            }
        }
        numbers.sort_unstable();
        let number = numbers.pop();
        if number.is_some() {
            left.extend(files);
        }
        left.extend(numbers.into_iter().map(|older| place(path, older)));
        Ok(Self { number: number.unwrap_or(0), left })
    }
}

fn on<T>(path: &Path, done: io::Result<T>) -> Result<T, OpenError> {
    done.map_err(|error| OpenError::io(path, &error))
}

fn remove(path: &Path) -> Result<(), OpenError> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => on(path, removed),
    }
}

fn sync(folder: &Path) -> Result<(), OpenError> {
    on(folder, File::open(folder).and_then(|folder| folder.sync_all()))
}

type Writer<'a> = SstFileWriter<'a>;

self_cell!(
    /// RocksDB's writer of one table, and the options that it looks at.
    struct Table {
        owner: Options,
        #[not_covariant]
        dependent: Writer,
    }
);

/// Tables of a store to come, written in the order of their keys.
pub(super) struct Tables {
    folder: PathBuf,
    options: EngineOptions,
    cache: Cache,
    open: Option<Open>,
    written: Vec<(Family, PathBuf)>,
}

struct Open {
    family: Family,
    table: Table,
    file: File,
    synced: u64,
}

impl Tables {
    /// Keys rise within a family, and one family follows the other.
    pub(super) fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        if self.open.as_ref().is_some_and(|open| open.family != family) {
            self.close();
        }
        let mut open = self.open.take().unwrap_or_else(|| self.begin(family));
        let size = open.table.with_dependent_mut(|_, table| {
            table.put(key, value).unwrap_or_else(|error| failed("write a table", &error));
            table.file_size()
        });
        if size - open.synced >= tuning::WRITTEN_BACK_BYTES {
            on(&self.folder, open.file.sync_data()).unwrap_or_else(|error| error.stop());
            open.synced = size;
        }
        self.open = Some(open);
        if size >= TABLE_BYTES {
            self.close();
        }
    }

    fn begin(&mut self, family: Family) -> Open {
        let path = self.folder.join(format!("{}.sst", self.written.len()));
        let mut options = tuning::family(family, &self.options, &self.cache, &Arc::default());
        // RocksDB would gather a mebibyte, and each sync would have all of it to write, or nothing.
        options.set_writable_file_max_buffer_size(tuning::WRITTEN_BACK_BYTES / 2);
        let table = Table::new(options, |options| {
            let table = SstFileWriter::create(options);
            table.open(&path).unwrap_or_else(|error| failed("begin a table", &error));
            table
        });
        let file = on(&path, File::open(&path)).unwrap_or_else(|error| error.stop());
        self.written.push((family, path));
        Open { family, table, file, synced: 0 }
    }

    fn close(&mut self) {
        if let Some(mut open) = self.open.take() {
            let finished = open.table.with_dependent_mut(|_, table| table.finish());
            finished.unwrap_or_else(|error| failed("finish a table", &error));
        }
    }

    fn finish(mut self) -> Vec<(Family, PathBuf)> {
        self.close();
        self.written
    }
}
