//! Entries that an administrator has skipped.
//!
//! An empty file `skip-INDEX-TERM` next to the segments makes that entry read as an empty one. Replay, replication and backup
//! increments all read through [`super::LogReader`], so they agree. The segments are not changed.

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::failure::LogFailed;

/// Durably marks an entry of a closed log as skipped. Marking it again has no effect.
///
/// # Errors
/// If the marker cannot be created.
pub fn mark_skipped(io: &impl LogIo, index: LogIndex, term: Term) -> Result<(), LogFailed> {
    let name = format!("skip-{index}-{term}");
    let synced = match io.create(&name) {
        Ok(file) => io.sync_data(&file),
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    };
    synced.and_then(|()| io.sync_dir()).map_err(|source| LogFailed::new("create", &name, source))
}

/// The entry that a file name marks, if any.
pub(super) fn marked_by(name: &str) -> Option<(LogIndex, Term)> {
    let (index, term) = name.strip_prefix("skip-")?.split_once('-')?;
    Some((LogIndex(index.parse().ok()?), Term(term.parse().ok()?)))
}
