//! Deletes etcd's files from a converted member, which may be running.

use std::{fs, io, path::Path};

use conclave_node::datadir::{Conversion, DataDirError, etcd};

use super::{ConversionError, EtcdPaths, Phase, io_error};

impl EtcdPaths {
    /// Deletes etcd's database, snapshots and WAL. etcd stays blocked.
    ///
    /// # Errors
    /// If the conversion has not committed. Without `discard_writes`, also if etcd has run since.
    pub fn delete_etcd_files(&self, discard_writes: bool) -> Result<(), ConversionError> {
        let dir = &self.data_dir;
        match self.phase()? {
            // A blocked directory is left by an earlier clean-up.
            Phase::Unrelated if !etcd::is_blocked(dir) => return Err(ConversionError::NoEtcdData(dir.clone())),
            Phase::Unconverted | Phase::Joining => return Err(ConversionError::NotCommitted),
            Phase::Undoing => return Err(ConversionError::Undoing { flags: self.flags() }),
            Phase::Forked if !discard_writes => return Err(ConversionError::Forked { flags: self.flags() }),
            Phase::Unrelated | Phase::Converted | Phase::Forked => {}
        }
        let source = Conversion::read(dir)?.and_then(|conversion| conversion.source);
        if source.is_some_and(|source| !source.committed) {
            return Err(ConversionError::NotCommitted);
        }

        let _lock = self.database().exists().then(|| self.lock_database()).transpose()?;
        etcd::move_log_out_of_member(dir).map_err(|error| match error {
            DataDirError::Locked(_) => ConversionError::LogInMember,
            other => other.into(),
        })?;
        etcd::block(dir)?;

        // The database goes first, because the other files mean nothing without it.
        delete(&self.database())?;
        self.wal_segments()?.iter().try_for_each(|segment| delete(segment))?;
        // etcd preallocates its next segment under these names.
        ["0.tmp", "1.tmp"].into_iter().try_for_each(|name| delete(&self.wal().join(name)))?;
        delete(&dir.join(etcd::SNAPSHOTS))?;
        delete(&dir.join(etcd::MEMBER))
    }
}

/// Deletes a file or directory if it exists. A mount point stays, empty.
pub(super) fn delete(path: &Path) -> Result<(), ConversionError> {
    let deleted = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match deleted {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy) => Ok(()),
        deleted => deleted.map_err(io_error(path)),
    }
}
