//! Writes the sorted tables of a replacement store on a separate thread, so that the caller can receive or read more
//! records meanwhile.
//!
//! A *replacement store* is built from a snapshot, whose records arrive in key order. They are written directly to
//! *tables*, RocksDB's SST files. `Stores` passes each record to [`TableWriter::add`], and then has an empty database
//! ingest the files that [`TableWriter::finish`] returns.

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, SyncSender},
    },
    thread::{self, JoinHandle},
};

use conclave_storage::{
    engine::{EngineOptions, Family, OpenError},
    fs::removal,
};
use rocksdb::{Cache, Options, SstFileWriter};
use self_cell::self_cell;

use crate::{
    error::{with_path, write_error},
    tuning,
};

/// Target table size, matching RocksDB's tables in the last level.
const TABLE_BYTES: u64 = 64 << 20;
/// Bytes between syncs of a table, which bounds how long one delays a sync of the Raft log.
const SYNC_BYTES: u64 = 8 << 20;
/// Records are passed to the thread in batches of about this size.
const BATCH_BYTES: usize = 1 << 20;
/// Batches that may wait for the thread: as much data as one sync covers.
const QUEUED_BATCHES: usize = 8;

/// A batch of records. They share one buffer, because memory is slow to free on another thread.
#[derive(Default)]
struct Records {
    /// Each record's family, and the lengths of its key and value.
    headers: Vec<(Family, usize, usize)>,
    bytes: Vec<u8>,
}

impl Records {
    fn iter(&self) -> impl Iterator<Item = (Family, &[u8], &[u8])> {
        let mut rest = &self.bytes[..];
        self.headers.iter().map(move |&(family, key_len, value_len)| {
            let (key, value);
            (key, rest) = rest.split_at(key_len);
            (value, rest) = rest.split_at(value_len);
            (family, key, value)
        })
    }
}

/// The only error is a full disk. Any other stops the process.
type Outcome = Result<TableFiles, OpenError>;

/// The handle of the writing thread. Dropping it deletes the tables.
pub(crate) struct TableWriter {
    batch: Records,
    /// The queue to the thread, and its handle. `None` once the thread has ended.
    running: Option<(SyncSender<Records>, JoinHandle<Outcome>)>,
    /// The thread's result, once it has ended.
    outcome: Option<Outcome>,
}

impl TableWriter {
    /// Several writers may share `dir`.
    pub(crate) fn start(dir: &Path, options: &EngineOptions, cache: &Cache) -> Result<Self, OpenError> {
        let (queue, batches) = mpsc::sync_channel::<Records>(QUEUED_BATCHES);
        let path = dir.to_owned();
        let options = options.clone();
        let cache = cache.clone();

        let write = move || {
            with_path(&path, std::fs::create_dir_all(&path))?;
            let mut tables = Tables { dir: path, options, cache, open: None, files: TableFiles(Vec::new()) };
            for batch in batches {
                batch.iter().try_for_each(|(family, key, value)| tables.add(family, key, value))?;
            }
            tables.close()?;
            Ok(tables.files)
        };
        let stop_unless_full = |error| if matches!(error, OpenError::Full(_)) { error } else { error.stop() };
        let thread = thread::Builder::new().name("tables".to_owned()).spawn(move || write().map_err(stop_unless_full));
        let thread = with_path(dir, thread)?;

        Ok(Self { batch: Records::default(), running: Some((queue, thread)), outcome: None })
    }

    /// Adds an entry. Keys must ascend within a family, and families must not interleave.
    pub(crate) fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        assert!(!matches!(self.outcome, Some(Ok(_))), "no entry is added to sealed tables");
        let Records { headers, bytes } = &mut self.batch;
        if bytes.is_empty() {
            // The last record overshoots the target.
            bytes.reserve(BATCH_BYTES + BATCH_BYTES / 8);
        }
        headers.push((family, key.len(), value.len()));
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
        if bytes.len() + size_of_val(&headers[..]) >= BATCH_BYTES {
            self.send();
        }
    }

    fn send(&mut self) {
        let batch = std::mem::take(&mut self.batch);

        // After the thread has failed, records are discarded. `outcome` holds the error.
        let Some((queue, _)) = &self.running else { return };
        if queue.send(batch).is_err() {
            self.join();
        }
    }

    fn join(&mut self) {
        if let Some((queue, thread)) = self.running.take() {
            drop(queue);
            self.outcome = Some(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    }

    /// Writes the remaining entries, and syncs the tables.
    pub(crate) fn seal(&mut self) {
        self.send();
        self.join();
    }

    pub(crate) fn finish(mut self) -> Outcome {
        self.seal();
        self.outcome.take().expect("the thread has ended")
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self.outcome, Some(Err(_)))
    }
}

impl Drop for TableWriter {
    fn drop(&mut self) {
        self.join();
    }
}

/// Table files in key order. Dropping this deletes those that were not moved into a store.
pub(crate) struct TableFiles(pub(crate) Vec<(Family, PathBuf)>);

impl Drop for TableFiles {
    fn drop(&mut self) {
        // Any leftovers are removed at the next start.
        self.0.iter().for_each(|(_, path)| drop(removal::remove_file(path)));
    }
}

type Writer<'a> = SstFileWriter<'a>;

self_cell!(
    /// An SST file writer and the options that it borrows.
    struct Table {
        owner: Options,
        #[not_covariant]
        dependent: Writer,
    }
);

/// The state of the writing thread.
struct Tables {
    dir: PathBuf,
    options: EngineOptions,
    cache: Cache,
    open: Option<OpenTable>,
    files: TableFiles,
}

struct OpenTable {
    family: Family,
    table: Table,
    /// A second handle of the table's file, to sync it while it is written.
    file: File,
    synced_bytes: u64,
}

impl Tables {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<(), OpenError> {
        if self.open.as_ref().is_some_and(|open| open.family != family) {
            self.close()?;
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.begin(family)?,
        };

        let size = open.table.with_dependent_mut(|_, table| table.put(key, value).map(|()| table.file_size()));
        let size = size.map_err(|error| write_error("write a table", &error))?;
        if size - open.synced_bytes >= SYNC_BYTES {
            with_path(&self.dir, open.file.sync_data())?;
            open.synced_bytes = size;
        }
        self.open = Some(open);
        if size >= TABLE_BYTES { self.close() } else { Ok(()) }
    }

    fn begin(&mut self, family: Family) -> Result<OpenTable, OpenError> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let path = self.dir.join(format!("{}.sst", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
        self.files.0.push((family, path.clone()));
        // The floor tells RocksDB's compactions which history to drop. It has no effect on writing a table.
        let unused_floor = Arc::default();
        let options = tuning::family(family, &self.options, &self.cache, &unused_floor);
        let table = Table::try_new(options, |options| {
            let table = SstFileWriter::create(options);
            table.open(&path).map(|()| table).map_err(|error| write_error("create a table", &error))
        })?;
        Ok(OpenTable { family, table, file: with_path(&path, File::open(&path))?, synced_bytes: 0 })
    }

    fn close(&mut self) -> Result<(), OpenError> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        let finished = open.table.with_dependent_mut(|_, table| table.finish());
        finished.map_err(|error| write_error("finish a table", &error))
    }
}
