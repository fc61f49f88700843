//! A stopped member's data folder, looked into and left as it is.
//!
//! It promises that looking changes nothing: no file is written, made, renamed or cut, and a member that starts
//! afterwards finds what it would have found. Damage is told in the words in which a start would tell it.
//!
//! *Invariants*
//! - *Nobody looks while a member runs*: the folder is locked as a member locks it ([`Stopped::open`];
//!   `tests::a_folder_in_use_is_refused`).
//! - *Nothing is written* (`tests::looking_changes_nothing`, which compares every byte of the folder).
//! - *One decoder*: what is shown was read by the code that a start runs (`log::examine`, `Engine::open_to_look`).
//!
//! *Life of a look*: [`Stopped::open`] locks the folder and reads the identity; log and state are each opened when they
//! are asked for, since one may be sound when the other is not.
//!
//! *Not here*: what is printed, and how (`conclavectl debug`).
//!
//! The only change that this module can make is [`Stopped::skip_entry`].

use std::{path::Path, sync::Arc};

use bytes::Bytes;

use crate::{
    engine::{Engine, EngineOptions, Family, Key, OpenError, Read},
    etcd_file::Export,
    node::{
        datadir::{DataDir, DataDirError, Identity},
        log::{self, EntryKind, Examined, LogEntry, LogIo, ReadError, RealIo},
    },
    state::Point,
    types::LogIndex,
};

mod skip;
#[cfg(test)]
mod tests;

pub use skip::SkipError;

/// Entries are read in pieces of this size.
const PIECE: u64 = 1 << 20;

/// A locked folder of a member that does not run.
pub struct Stopped {
    dir: DataDir,
}

impl Stopped {
    /// # Errors
    /// If there is no member's folder, or the member runs.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        Ok(Self { dir: DataDir::open_to_look(path)? })
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        self.dir.identity()
    }

    /// # Errors
    /// What a start would stop for.
    pub fn log(&self) -> Result<Examined<RealIo>, log::OpenError> {
        let io = Arc::new(RealIo::to_look(&self.dir.log_dir()));
        log::examine(&io, self.dir.identity().incarnation)
    }

    /// The state as it was flushed last. The database's own notes of this opening go to `notes`.
    ///
    /// # Errors
    /// What a start would stop for.
    pub fn state(&self, notes: &Path) -> Result<State, OpenError> {
        Engine::open_to_look(&self.dir.kv_dir(), &EngineOptions::default(), notes).map(State)
    }
}

/// Hands the entries from `from` up to, not including, `to` to `each`, until it says that it has enough.
///
/// # Errors
/// If an entry cannot be read.
pub fn entries<I: LogIo>(
    log: &Examined<I>,
    from: LogIndex,
    to: LogIndex,
    each: &mut dyn FnMut(&LogEntry) -> bool,
) -> Result<(), ReadError> {
    let end = log.last.0.next();
    let (mut next, to) = (from.max(log.base.0.next()), to.min(end));
    while next < to {
        for entry in log.entries.read(next, to, PIECE)? {
            next = entry.index.next();
            if !each(&entry) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// What an entry asks for, in one line.
#[must_use]
pub fn describe(entry: &LogEntry) -> String {
    match entry.kind {
        EntryKind::Normal if entry.data.is_empty() => "a term begins".to_owned(),
        EntryKind::Normal => match crate::state::decode_entry(entry.data.clone()) {
            Ok(decoded) => format!("{decoded:?}"),
            Err(error) => format!("unreadable: {error}"),
        },
        EntryKind::ConfChange => format!("a change of one member, {} bytes", entry.data.len()),
        EntryKind::ConfChangeV2 => format!("a joint change of members, {} bytes", entry.data.len()),
    }
}

/// A state that is only read.
pub struct State(Engine);

impl State {
    /// Where it stands; None: within an entry, or in front of the first.
    #[must_use]
    pub fn point(&self) -> Option<Point> {
        Point::of_view(&self.0.view())
    }

    /// As etcd's file; `point` is [`State::point`].
    #[must_use]
    pub fn export(&self, point: Point) -> Export {
        Export::measure(self.0.view(), point, &mut |_| {})
    }

    /// Hands the records of a family to `each`, in order, until it says that it has enough.
    pub fn records(&self, family: Family, each: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let view = self.0.view();
        let mut cursor = view.scan(family, &[], None);
        while cursor.valid() && each(cursor.key(), cursor.value()) {
            cursor.next();
        }
    }
}

/// A key as people read it.
#[must_use]
pub fn key(family: Family, bytes: &[u8]) -> String {
    match Key::decode(family, bytes) {
        Ok(key) => format!("{key:?}"),
        Err(_) => format!("unreadable: {:?}", Bytes::copy_from_slice(bytes)),
    }
}
