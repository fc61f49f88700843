//! Classifies RocksDB's errors.

use std::{io, path::Path};

use conclave_storage::engine::{
    OpenError,
    error::{ADVICE_CORRUPT, ADVICE_SPACE, stop},
    exit_on_corruption,
};

const ADVICE_IO: &str = "No acknowledged write was lost: unflushed writes are in the Raft log. Check the kernel log \
     for disk errors, then restart this member. If the error recurs, change the disk and replace this member \
     (docs/operations/replacing-a-member.md)";

/// Classifies a RocksDB error. A lock conflict has no error kind, so it is recognized by its message.
pub(crate) fn open_error(path: &Path, error: &rocksdb::Error) -> OpenError {
    let text = error.to_string();
    match error.kind() {
        rocksdb::ErrorKind::IOError if text.contains("lock") && text.contains("LOCK") => OpenError::Locked(format!(
            "{}: the store is in use by another process ({text}). Stop that process, or use a different \
             --data-dir",
            path.display()
        )),
        rocksdb::ErrorKind::InvalidArgument if text.contains("Column families not opened") => {
            // The store has column families that this version does not know. Reporting it as corrupt would make the
            // member set a valid store aside.
            OpenError::Io(format!(
                "{}: a newer version wrote this directory ({text}). Start that version, or a later one",
                path.display()
            ))
        }
        rocksdb::ErrorKind::Corruption | rocksdb::ErrorKind::InvalidArgument => OpenError::corrupt(path, text),
        _ if text.contains("No such file") && (text.contains(".sst") || text.contains("MANIFEST")) => {
            OpenError::corrupt(path, text)
        }
        _ if is_full(error) => OpenError::Full(format!("{}: {text}. {ADVICE_SPACE}", path.display())),
        _ => OpenError::Io(format!("{}: {text}. {}", path.display(), advice(error))),
    }
}

/// Adds the path to the error of a file operation.
pub(crate) fn with_path<T>(path: &Path, done: io::Result<T>) -> Result<T, OpenError> {
    done.map_err(|error| OpenError::io(path, &error))
}

/// Classifies an error in writing a file that is not yet part of the store.
pub(crate) fn write_error(action: &str, error: &rocksdb::Error) -> OpenError {
    let text = format!("cannot {action}: {error}. {}", advice(error));
    if is_full(error) { OpenError::Full(text) } else { OpenError::Io(text) }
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

/// Stops this member after a RocksDB error. After a failed write or sync the disk's state is unknown, and only a
/// restart rereads it.
#[cold]
pub(crate) fn failed(action: &str, error: &rocksdb::Error) -> ! {
    let cause = match error.kind() {
        rocksdb::ErrorKind::Corruption => exit_on_corruption(&format!("cannot {action}: {error}")),
        _ if is_full(error) => "disk-full",
        _ => "disk-failed",
    };
    stop(cause, format!("store: cannot {action}: {error}. {}", advice(error)))
}
