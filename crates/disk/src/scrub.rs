//! Verifies every block of the store on disk while the member runs.
//!
//! It opens the store a second time, read-only, and bypasses the block and page caches, which could hide later
//! corruption. That also validates the manifest, as the next start would.

use std::path::{Path, PathBuf};

use conclave_storage::engine::{
    Family, OpenError,
    backend::{Scrub, SuspectedDamage},
};
use rocksdb::{BlockBasedOptions, DB, ErrorKind, Options, ReadOptions};
use rustix::fs::{Mode, OFlags};

use crate::{families, manifest, stores};

/// Bytes read before reopening. An open store pins files that the member has since deleted.
const STEP_BYTES: usize = 256 << 20;
/// Bytes per disk read, and between pauses.
const CHUNK_BYTES: usize = 256 << 10;

/// The progress of one scrub.
pub(crate) struct RocksScrub {
    path: PathBuf,
    /// The position in [`Family::STORED`] of the family being read.
    family_index: usize,
    resume_key: Vec<u8>,
}

impl Scrub for RocksScrub {
    fn restarted(&self) -> Box<dyn Scrub> {
        Box::new(Self::of(&self.path))
    }

    fn is_done(&self) -> bool {
        self.family_index == Family::STORED.len()
    }

    /// Fails only for apparent corruption, and the next step then reads the same data again. After any other error, the
    /// rest of the family is skipped.
    fn step(&mut self, pause: &mut dyn FnMut(usize) -> bool) -> Result<(), SuspectedDamage> {
        let problem = match stores::current_dir(&self.path).and_then(|path| manifest::check(&path).map(|()| path)) {
            Err(OpenError::Corrupt(damage)) => return Err(SuspectedDamage(damage)),
            Err(other) => other.to_string(),
            Ok(path) => match self.read(&path, pause) {
                Ok(()) => return Ok(()),
                Err(error) if is_damage(&error) => return Err(SuspectedDamage(error.to_string())),
                Err(other) => other.to_string(),
            },
        };

        // Errors such as too many open files do not justify discarding the state.
        tracing::warn!(target: "conclave", problem, family = Family::STORED[self.family_index].name(), "scrub skipped a table");
        self.next_family();
        Ok(())
    }
}

impl RocksScrub {
    pub(crate) fn of(path: &Path) -> Self {
        Self { path: path.to_owned(), family_index: 0, resume_key: Vec::new() }
    }

    fn next_family(&mut self) {
        self.family_index += 1;
        self.resume_key = Vec::new();
    }

    /// Reads on from the saved position, until [`STEP_BYTES`] are read or `pause` returns false. Reading is all that it
    /// takes, because RocksDB verifies the checksum of each block that it loads.
    ///
    /// `pause` is called after each chunk with the chunk's size, so that the caller can limit the rate.
    fn read(&mut self, path: &Path, pause: &mut dyn FnMut(usize) -> bool) -> Result<(), rocksdb::Error> {
        let mut options = Options::default();
        let mut table = BlockBasedOptions::default();
        table.disable_cache();
        options.set_block_based_table_factory(&table);
        options.set_max_open_files(32);
        options.set_max_file_opening_threads(1);
        // Not every file system supports direct I/O.
        options.set_use_direct_reads(rustix::fs::open(path.join("CURRENT"), OFlags::DIRECT, Mode::empty()).is_ok());
        let families = families::existing(path)?.into_iter().map(|family| (family.name(), options.clone()));
        let fail_if_wal_exists = false;
        let db = DB::open_cf_with_opts_for_read_only(&options, path, families, fail_if_wal_exists)?;

        let mut bytes_read = 0;
        let mut bytes_at_last_pause = 0;
        while let Some(family) = Family::STORED.get(self.family_index) {
            let Some(handle) = db.cf_handle(family.name()) else {
                self.next_family();
                continue;
            };
            let mut read_options = ReadOptions::default();
            read_options.set_readahead_size(CHUNK_BYTES);
            let mut cursor = db.raw_iterator_cf_opt(handle, read_options);
            cursor.seek(&self.resume_key);

            while let Some((key, value)) = cursor.item() {
                if bytes_read >= bytes_at_last_pause + CHUNK_BYTES {
                    let proceed = pause(bytes_read - bytes_at_last_pause);
                    self.resume_key = key.to_vec();
                    bytes_at_last_pause = bytes_read;
                    if bytes_read >= STEP_BYTES || !proceed {
                        return Ok(());
                    }
                }
                bytes_read += key.len() + value.len();
                cursor.next();
            }
            cursor.status()?;
            self.next_family();
        }
        Ok(())
    }
}

/// Returns whether a file is missing, unreadable on the device, or has invalid contents.
///
/// While opening a store, RocksDB reports any table that it cannot open as corruption, even for a harmless cause such
/// as too many open files. Those messages contain "IO error".
fn is_damage(error: &rocksdb::Error) -> bool {
    let contains = |words| error.as_ref().contains(words);
    contains("No such file")
        || contains("Input/output error")
        || (error.kind() == ErrorKind::Corruption && !contains("IO error"))
}
