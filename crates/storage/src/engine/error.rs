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

pub const ADVICE_CORRUPT: &str = "The data on disk is corrupt; the disk, its controller or the memory may be failing. \
     No corrupt data was served and no file was changed. Save a copy of the data directory. Then restore a backup \
     (single member), or replace this member (docs/operations/replacing-a-member.md)";

const ADVICE_RECOVERY: &str = "Restart this member: if the other members form a quorum, it recovers from their \
     snapshot. Otherwise restore a backup. The disk, its controller or the memory may be failing";

/// The corruption report, a file in the directory of a store that was found corrupt while in use.
const REPORT_FILE: &str = "damaged";
/// A file in the same directory, which says that the store differs from the majority's.
pub const DIVERGED_FILE: &str = "diverged";
/// The files that describe the current store without being part of it. They last until it is replaced.
pub const MARKER_FILES: &[&str] = &[REPORT_FILE, DIVERGED_FILE];
/// The path at which this process writes the corruption report.
static REPORT_PATH: OnceLock<PathBuf> = OnceLock::new();

/// Both a member and the commands that create its data directory, such as a restore, can fail with this.
pub const ADVICE_SPACE: &str = "The disk is full. No acknowledged write was lost. Free space or grow the volume, then \
     repeat the command that failed, or start the member again if it stopped";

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
    pub fn corrupt(path: &Path, error: impl fmt::Display) -> Self {
        Self::Corrupt(format!("{}: {error}. {ADVICE_CORRUPT}", path.display()))
    }

    /// Converts an error from a file operation outside RocksDB.
    pub fn io(path: &Path, error: &io::Error) -> Self {
        let text = format!("{}: {error}", path.display());
        if failure::is_full(error.kind()) { Self::Full(format!("{text}. {ADVICE_SPACE}")) } else { Self::Io(text) }
    }

    /// Stops this member, which cannot run without its store.
    #[cold]
    pub fn stop(self) -> ! {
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
}

/// Stops this member because its stored data is invalid, so any response could be wrong. Other modules call this when a
/// key or value does not decode.
#[cold]
pub fn fatal(context: &str, error: impl fmt::Display) -> ! {
    stop("data-damaged", format!("store: {context}: {error}. {ADVICE_CORRUPT}"))
}

/// Sets the directory in which [`exit_on_corruption`] writes its report, and removes any old report. Only the first call sets the
/// directory.
pub fn set_report_dir(store: &Path) {
    let _ = fs::remove_file(store.join(REPORT_FILE));
    let _ = REPORT_PATH.set(store.join(REPORT_FILE));
}

/// Returns the corruption report that the previous process left in `store`, if any.
#[must_use]
pub fn corruption_report(store: &Path) -> Option<String> {
    fs::read(store.join(REPORT_FILE)).ok().map(|note| String::from_utf8_lossy(&note).into_owned())
}

/// Stops this member for local corruption, and leaves a report that makes its next start recover from another member.
/// [`fatal`] leaves no report, because its errors may come from a bug that affects all members, and all would then
/// discard their state.
#[cold]
pub fn exit_on_corruption(found: &str) -> ! {
    let write_report = |path: &PathBuf| {
        fs::File::create(path)?.write_all(found.as_bytes())?;
        // Syncing the directory makes the file's existence durable.
        fs::File::open(path.with_file_name(""))?.sync_all()
    };
    let is_recorded = REPORT_PATH.get().is_some_and(|path| write_report(path).is_ok());
    stop("data-damaged", format!("store: {found}. {}", if is_recorded { ADVICE_RECOVERY } else { ADVICE_CORRUPT }))
}

/// Stops this member with [`EXIT_STORE`].
pub fn stop(cause: &'static str, text: String) -> ! {
    #[cfg(feature = "testing")]
    if CATCHING.get() {
        panic!("{text}");
    }
    Failure { code: EXIT_STORE, cause, text }.stop()
}

#[cfg(feature = "testing")]
thread_local!(static CATCHING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });

/// Runs `run`, and returns `None` if it panics or a store failure on this thread would have stopped the process.
#[cfg(feature = "testing")]
pub fn catch_stop<T>(run: impl FnOnce() -> T) -> Option<T> {
    let outer = CATCHING.replace(true);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
    CATCHING.set(outer);
    result.ok()
}
