//! Inspects the data directory of a stopped member.
//!
//! Inspection does not write, create, rename or truncate any file. It reports damage with the same errors as start-up.
//! The only operation here that modifies the directory is [`StoppedMember::skip_entry`].
//!
//! [`StoppedMember::open`] locks the directory and reads the identity. The log and the state are opened separately on demand,
//! since one may be intact when the other is not. `conclavectl debug` formats the output.
//!
//! # Invariants
//!
//! - The directory of a running member cannot be inspected, because [`StoppedMember::open`] takes the same lock
//!   (`tests::a_directory_in_use_is_rejected`).
//! - Nothing is written (`tests::inspection_does_not_modify_the_directory` compares every byte).
//! - Data is decoded by the same code as at start-up (`log::inspect`, `conclave_disk::open_read_only`).

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use conclave_node::datadir::{DataDir, DataDirError, Identity};
use conclave_replica::log::{self, EntryKind, InspectedLog, LogEntry, ReadError};
use conclave_state::{
    auth,
    etcd_file::{Export, Measurement},
    state::Point,
};
use conclave_storage::{
    engine::{Engine, EngineOptions, Family, Key, OpenError, Read},
    fs::{LogIo, RealIo},
    types::LogIndex,
};

use crate::census::Census;

mod skip;
#[cfg(test)]
mod tests;

pub use skip::SkipError;

/// Size in bytes of the batches in which entries are read.
const BATCH_BYTES: u64 = 1 << 20;

/// The locked data directory of a stopped member.
pub struct StoppedMember {
    dir: DataDir,
}

impl StoppedMember {
    /// # Errors
    /// Fails if `path` is not a data directory, or if the member is running.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        Ok(Self { dir: DataDir::open_read_only(path)? })
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        self.dir.identity()
    }

    /// # Errors
    /// Returns the error that would stop start-up.
    pub fn log(&self) -> Result<InspectedLog<RealIo>, log::OpenError> {
        let io = Arc::new(RealIo::read_only(&self.dir.log_dir()));
        log::inspect(&io, self.dir.identity().incarnation)
    }

    /// Opens the state as of its last flush. The database writes its info log to `info_log_dir`.
    ///
    /// # Errors
    /// Returns the error that would stop start-up.
    pub fn state(&self, info_log_dir: &Path) -> Result<State, OpenError> {
        conclave_disk::open_read_only(&self.dir.kv_dir(), &EngineOptions::default(), info_log_dir).map(State)
    }
}

/// Calls `each` on the entries in `from..to` until it returns `false`.
///
/// # Errors
/// Fails if an entry cannot be read.
pub fn entries<I: LogIo>(
    log: &InspectedLog<I>,
    from: LogIndex,
    to: LogIndex,
    each: &mut dyn FnMut(&LogEntry) -> bool,
) -> Result<(), ReadError> {
    // The base is the entry just before the first one that the log holds.
    let (base_index, _) = log.base;
    let (last_index, _) = log.last;
    let mut next = from.max(base_index.next());
    let to = to.min(last_index.next());
    while next < to {
        for entry in log.entries.read(next, to, BATCH_BYTES)? {
            next = entry.index.next();
            if !each(&entry) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Describes an entry in one line.
#[must_use]
pub fn describe(entry: &LogEntry) -> String {
    match entry.kind {
        EntryKind::Normal if entry.data.is_empty() => "start of term".to_owned(),
        EntryKind::Normal => match conclave_state::state::decode_entry(entry.data.clone()) {
            Ok(decoded) => format!("{decoded:?}"),
            Err(error) => format!("unreadable: {error}"),
        },
        EntryKind::ConfChange => format!("single membership change, {} bytes", entry.data.len()),
        EntryKind::ConfChangeV2 => format!("joint membership change, {} bytes", entry.data.len()),
    }
}

/// A read-only state.
pub struct State(Engine);

impl State {
    /// Returns the position of the last applied Raft entry, or `None` if there is none or one is only partly applied.
    #[must_use]
    pub fn point(&self) -> Option<Point> {
        Point::of_view(&self.0.view())
    }

    /// Reads and counts all current data.
    #[must_use]
    pub fn census(&self) -> Census {
        Census::of_store(&self.0.view())
    }

    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        auth::status(&self.0.view()).enabled
    }

    /// Returns the names of the users that have the root role.
    #[must_use]
    pub fn root_users(&self) -> Vec<String> {
        let view = self.0.view();
        auth::users(&view)
            .into_iter()
            .filter(|name| auth::user(&view, name).is_some_and(|user| user.is_root()))
            .collect()
    }

    /// Exports the state as an etcd snapshot. `point` must be [`State::point`]. A large state is sorted in `temp_dir`.
    #[must_use]
    pub fn export(&self, point: Point, temp_dir: &Path) -> Export {
        Measurement::new(self.0.view(), point, temp_dir).finish()
    }

    /// Calls `each` on the records of a column family, in order, until it returns `false`.
    pub fn records(&self, family: Family, each: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let view = self.0.view();
        let mut cursor = view.scan(family, &[], None);
        while cursor.valid() && each(cursor.key(), cursor.value()) {
            cursor.next();
        }
    }
}

/// Formats a stored key for display.
#[must_use]
pub fn key(family: Family, bytes: &[u8]) -> String {
    match Key::decode(family, bytes) {
        Ok(key) => format!("{key:?}"),
        Err(_) => format!("unreadable: {:?}", Bytes::copy_from_slice(bytes)),
    }
}
