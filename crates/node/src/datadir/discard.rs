//! Empties the directory of a member that never ran, so that it can join under another ID.

use std::{fs, path::Path};

use super::{DataDirError, LockedDir, identity, is_reserved, read_identity};

/// Deletes the files of a member that has never run Raft, and so holds no vote and no acknowledged write. Unrelated
/// files stay.
///
/// # Errors
/// [`DataDirError::Occupied`] if the member has run.
pub fn discard_unstarted_member(path: &Path) -> Result<(), DataDirError> {
    let dir = LockedDir::open(path)?;
    let Some(stored) = read_identity(&dir.io).map_err(|error| error.at(path))? else { return Ok(()) };
    if stored.initialised {
        return Err(DataDirError::Occupied(path.to_owned()));
    }

    let failed = |error| dir.failed("empty it", error);
    for entry in fs::read_dir(path).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if is_reserved(&entry.file_name().to_string_lossy()) {
            let file = entry.path();
            if file.is_dir() { fs::remove_dir_all(file) } else { fs::remove_file(file) }.map_err(failed)?;
        }
    }

    // The identity goes last, so that the next start can finish after a crash.
    dir.sync()?;
    fs::remove_file(path.join(identity::FILE.name)).map_err(failed)?;
    dir.sync()
}
