//! Errors from opening the store, and fatal store failures.

use std::{
    fmt, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use crate::failure::{self, Failure};

/// Exit code of a member that stopped because its store could not be read or written: `EX_IOERR` of `sysexits.h`.
pub const EXIT_STORE: i32 = 74;

const ADVICE_CORRUPT: &str = "The data on disk is corrupt; the disk, its controller or the memory may be failing. No \
     corrupt data was served and no file was changed. Save a copy of the data directory. Then restore a backup \
     (single member), or remove this member from the cluster and add it again with an empty data directory";

const ADVICE_HEALING: &str = "Restart this member: if the other members form a quorum, it recovers from their \
     snapshot. Otherwise restore a backup. The disk, its controller or the memory may be failing";

/// The corruption report, a file in the directory of a store that was found corrupt while in use.
const NOTE: &str = "damaged";
/// The path at which this process writes that report.
static NOTE_AT: OnceLock<PathBuf> = OnceLock::new();

const ADVICE_SPACE: &str =
    "The disk is full. No acknowledged write was lost. Free space or grow the volume, then restart this member";

const ADVICE_IO: &str = "No acknowledged write was lost: unflushed writes are in the Raft log. Check the kernel log \
     for disk errors, then restart this member. If the error recurs, replace the disk, remove this member from the \
     cluster and add it again with an empty data directory";

/// The store cannot be opened. The message includes the remedy. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has it open.
    #[error("store: {0}")]
    Locked(String),
    /// Files are damaged, missing or of another format.
    #[error("store: {0}")]
    Corrupt(String),
    /// The disk is full.
    #[error("store: {0}")]
    Full(String),
    /// Another I/O error occurred.
    #[error("store: {0}")]
    Io(String),
}

impl OpenError {
    pub(super) fn corrupt(path: &Path, error: impl fmt::Display) -> Self {
        Self::Corrupt(format!("{}: {error}. {ADVICE_CORRUPT}", path.display()))
    }

    /// Converts an error from a file operation outside RocksDB.
    pub(super) fn io(path: &Path, error: &io::Error) -> Self {
        let text = format!("{}: {error}", path.display());
        if failure::is_full(error.kind()) { Self::Full(format!("{text}. {ADVICE_SPACE}")) } else { Self::Io(text) }
    }

    /// Stops this member, which cannot run without its store.
    #[cold]
    pub(super) fn stop(self) -> ! {
        stop(self.cause(), self.to_string())
    }

    /// Returns the machine-readable cause.
    #[must_use]
    pub fn cause(&self) -> &'static str {
        match self {
            Self::Corrupt(_) => "data-damaged",
            Self::Full(_) => "disk-full",
            Self::Locked(_) | Self::Io(_) => "disk-failed",
        }
    }

    /// Classifies a RocksDB error. A lock conflict has no error kind, so it is recognized by its message.
    pub(super) fn new(path: &Path, error: &rocksdb::Error) -> Self {
        let text = error.to_string();
        match error.kind() {
            rocksdb::ErrorKind::IOError if text.contains("lock") && text.contains("LOCK") => Self::Locked(format!(
                "{}: the store is in use by another process ({text}). Stop that process, or use a different \
                 --data-dir",
                path.display()
            )),
            rocksdb::ErrorKind::InvalidArgument if text.contains("Column families not opened") => {
                Self::Corrupt(format!(
                    "{}: a newer version wrote this directory ({text}). Start that version, or a later one",
                    path.display()
                ))
            }
            rocksdb::ErrorKind::Corruption | rocksdb::ErrorKind::InvalidArgument => Self::corrupt(path, text),
            _ if text.contains("No such file") && (text.contains(".sst") || text.contains("MANIFEST")) => {
                Self::corrupt(path, text)
            }
            _ if is_full(error) => Self::Full(format!("{}: {text}. {ADVICE_SPACE}", path.display())),
            _ => Self::Io(format!("{}: {text}. {}", path.display(), advice(error))),
        }
    }
}

/// Matches RocksDB's or the kernel's message, because the crate exposes no error kind for a full disk.
fn is_full(error: &rocksdb::Error) -> bool {
    let text = error.to_string();
    text.contains("No space left") || text.contains("Disk quota exceeded")
}

fn advice(error: &rocksdb::Error) -> &'static str {
    match error.kind() {
        rocksdb::ErrorKind::Corruption => ADVICE_CORRUPT,
        _ if is_full(error) => ADVICE_SPACE,
        _ => ADVICE_IO,
    }
}

/// Stops this member because its stored data is invalid, so any response could be wrong. Other modules call this when a
/// key or value does not decode.
#[cold]
pub fn fatal(context: &str, error: impl fmt::Display) -> ! {
    stop("data-damaged", format!("store: {context}: {error}. {ADVICE_CORRUPT}"))
}

/// Stops this member after a RocksDB error. After a failed write or sync the disk's state is unknown, and only a
/// restart rereads it.
#[cold]
pub(super) fn failed(action: &str, error: &rocksdb::Error) -> ! {
    let cause = match error.kind() {
        rocksdb::ErrorKind::Corruption => condemn(&format!("cannot {action}: {error}")),
        _ if is_full(error) => "disk-full",
        _ => "disk-failed",
    };
    stop(cause, format!("store: cannot {action}: {error}. {}", advice(error)))
}

/// Sets the directory in which [`condemn`] writes its report, and removes any old report. Only the first call sets the
/// directory.
pub fn note_damage_in(store: &Path) {
    let _ = (fs::remove_file(store.join(NOTE)), NOTE_AT.set(store.join(NOTE)));
}

/// Returns the corruption report that the previous process left in `store`, if any.
#[must_use]
pub fn condemned(store: &Path) -> Option<String> {
    fs::read(store.join(NOTE)).ok().map(|note| String::from_utf8_lossy(&note).into_owned())
}

/// Stops this member for local corruption, which another member's state can repair. Errors passed to [`fatal`] may not
/// be local: a bug would affect all members, and all would discard their state.
#[cold]
pub fn condemn(found: &str) -> ! {
    let leave = |path: &PathBuf| {
        fs::File::create(path)?.write_all(found.as_bytes())?;
        fs::File::open(path.with_file_name(""))?.sync_all()
    };
    // Tests run many stores in one process.
    let is_noted = !cfg!(test) && NOTE_AT.get().is_some_and(|path| leave(path).is_ok());
    stop("data-damaged", format!("store: {found}. {}", if is_noted { ADVICE_HEALING } else { ADVICE_CORRUPT }))
}

fn stop(cause: &'static str, text: String) -> ! {
    // Panic in tests, so that they can catch and report the failure.
    if cfg!(test) {
        panic!("{text}");
    }
    Failure { code: EXIT_STORE, cause, text }.stop()
}
