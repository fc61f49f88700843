//! How the store says that it cannot be opened, or that this member cannot go on.

use std::{
    fmt, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use crate::failure::{self, Failure};

/// Exit code of a member that stopped because its store could not be read or written: `EX_IOERR` of `sysexits.h`.
pub const EXIT_STORE: i32 = 74;

const ADVICE_CORRUPT: &str = "What is on disk is not what was written: the disk, its controller or the memory of this \
     machine changed it. No answer was given from it and no file was changed. Copy the data folder away, then restore a \
     backup (single member), or remove this member from its cluster and add it again under a new id";

const ADVICE_HEALING: &str = "Start this member again: if the others are a majority without it, it takes their state in \
     the place of its own. Otherwise restore a backup. The disk, its controller or the memory of this machine may be failing";

/// In the folder of a store that was found damaged while it was used; it holds what was found.
const NOTE: &str = "damaged";
/// Where this process would leave it.
static NOTE_AT: OnceLock<PathBuf> = OnceLock::new();

const ADVICE_SPACE: &str = "The disk is full. Nothing that was acknowledged is lost: free space or grow the volume, then \
     start this member again";

const ADVICE_IO: &str = "Nothing that was acknowledged is lost: the raft log holds what the store has not flushed. See the \
     kernel's log for the disk, then start this member again; if the error comes back, replace the disk, remove this \
     member from its cluster and add it again under a new id";

/// What cannot be opened, and why; the text says what to do. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has it open.
    #[error("store: {0}")]
    Locked(String),
    /// Files are damaged, missing or of another format.
    #[error("store: {0}")]
    Corrupt(String),
    /// There is no room.
    #[error("store: {0}")]
    Full(String),
    /// The file system refused.
    #[error("store: {0}")]
    Io(String),
}

impl OpenError {
    pub(super) fn corrupt(path: &Path, error: impl fmt::Display) -> Self {
        Self::Corrupt(format!("{}: {error}. {ADVICE_CORRUPT}", path.display()))
    }

    /// Of a file operation beside RocksDB's.
    pub(super) fn io(path: &Path, error: &io::Error) -> Self {
        let text = format!("{}: {error}", path.display());
        if failure::is_full(error.kind()) { Self::Full(format!("{text}. {ADVICE_SPACE}")) } else { Self::Io(text) }
    }

    /// Stops this member, which cannot go on without the store that it was to open.
    #[cold]
    pub(super) fn stop(self) -> ! {
        stop(self.cause(), self.to_string())
    }

    /// One word for machines.
    #[must_use]
    pub fn cause(&self) -> &'static str {
        match self {
            Self::Corrupt(_) => "data-damaged",
            Self::Full(_) => "disk-full",
            Self::Locked(_) | Self::Io(_) => "disk-failed",
        }
    }

    /// Sorts what RocksDB answered. Its lock is told from other I/O errors by its text: it has no kind of its own.
    pub(super) fn new(path: &Path, error: &rocksdb::Error) -> Self {
        let text = error.to_string();
        match error.kind() {
            rocksdb::ErrorKind::IOError if text.contains("lock") && text.contains("LOCK") => Self::Locked(format!(
                "{}: the store is in use by another process ({text}). Stop that process, or give this one another --data-dir",
                path.display()
            )),
            rocksdb::ErrorKind::InvalidArgument if text.contains("Column families not opened") => {
                Self::Corrupt(format!(
                    "{}: a newer version wrote this folder ({text}). Start that version, or a later one",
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

/// RocksDB's own word for it, or the kernel's: it has no kind that the crate shows.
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

/// Stops this member: what it holds is not what it wrote, and whatever it would answer or build on it could be wrong.
/// Other rooms call it when a key or value of theirs does not decode.
#[cold]
pub fn fatal(context: &str, error: impl fmt::Display) -> ! {
    stop("data-damaged", format!("store: {context}: {error}. {ADVICE_CORRUPT}"))
}

/// Stops this member because RocksDB failed. Final: after a failed write or sync it is unknown what is on disk, and only
/// a restart reads it back.
#[cold]
pub(super) fn failed(action: &str, error: &rocksdb::Error) -> ! {
    let cause = match error.kind() {
        rocksdb::ErrorKind::Corruption => condemn(&format!("cannot {action}: {error}")),
        _ if is_full(error) => "disk-full",
        _ => "disk-failed",
    };
    stop(cause, format!("store: cannot {action}: {error}. {}", advice(error)))
}

/// From now on [`condemn`] leaves its note with the store in this folder; one that is there is void. The first call counts.
pub fn note_damage_in(store: &Path) {
    let _ = (fs::remove_file(store.join(NOTE)), NOTE_AT.set(store.join(NOTE)));
}

/// What the process before found wrong with the store in this folder.
#[must_use]
pub fn condemned(store: &Path) -> Option<String> {
    fs::read(store.join(NOTE)).ok().map(|note| String::from_utf8_lossy(&note).into_owned())
}

/// Stops this member for damage that is its own, so that another member's state would heal it. That is not known of what
/// [`fatal`] is for: a defect of this program would meet all members alike, and all would give up their states.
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
    // A test sees the same stop as a panic, which it can catch and show.
    if cfg!(test) {
        panic!("{text}");
    }
    Failure { code: EXIT_STORE, cause, text }.stop()
}
