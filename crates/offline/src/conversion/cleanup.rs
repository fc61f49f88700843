//! Deletes etcd's files from a converted member, which may be running.
//!
//! A member that was *converted* from etcd keeps etcd's files next to its own, so that it can return to etcd.
//! `conclavectl conversion cleanup` ends that possibility and frees the space:
//!
//! 1. Check that this member has seen the conversion commit, and that etcd has not run here since (`Phase::Forked`).
//! 2. Move Conclave's Raft log out of etcd's `member` directory, if it is there.
//! 3. Make sure that etcd is *blocked*: a file in the directory makes etcd refuse to start. With its data gone, etcd
//!    could otherwise start as an empty member.
//! 4. Delete etcd's database, and then its WAL and snapshots.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
};

use conclave_node::datadir::{Conversion, DataDirError, OriginKind, etcd, read_identity};
use conclave_state::etcd_file::Wal;
use conclave_storage::fs::RealIo;

use super::{ConversionError, EtcdPaths, Phase, io_error};
use crate::owner::OwnerGuard;

/// The first records of a WAL segment, which name its member, fit in this.
const WAL_HEADER_BYTES: u64 = 4096;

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
        self.check_wal_owner()?;

        let _lock = self.database().exists().then(|| self.lock_database()).transpose()?;
        // If root runs this in another user's directory, the guard gives the new files to that user.
        let _owner = OwnerGuard::if_needed(dir);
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

    /// A mistaken `--wal-dir` may name the WAL of another etcd on this machine.
    fn check_wal_owner(&self) -> Result<(), ConversionError> {
        let Some(wal_dir) = &self.wal_dir else { return Ok(()) };
        let Some(segment) = self.wal_segments()?.into_iter().next() else { return Ok(()) };

        let mut header = Vec::new();
        let file = File::open(&segment).map_err(io_error(&segment))?;
        file.take(WAL_HEADER_BYTES).read_to_end(&mut header).map_err(io_error(&segment))?;
        // Only the IDs are needed, so the database's applied index does not matter.
        let mut wal = Wal::new(0);
        let is_last_segment = false;
        // The header may end within a later record, which is an error after the IDs have been read.
        drop(wal.read_segment(header.as_slice(), is_last_segment));
        let (_, owner) = wal.ids();

        let Ok(Some(identity)) = read_identity(&RealIo::read_only(&self.data_dir)) else {
            return Err(ConversionError::ForeignWal(wal_dir.clone()));
        };
        let is_own = if identity.origin.is_some_and(|origin| origin.how == OriginKind::Recovered) {
            // A recovery has replaced etcd's member ID, so the WAL is recognized by its place: in this data directory,
            // or next to the log directory that this member's conversion created.
            etcd::is_in_member(&self.data_dir, wal_dir)
                || Conversion::read(&self.data_dir)?.is_some_and(|conversion| conversion.log_dir(wal_dir).is_dir())
        } else {
            identity.member == owner
        };
        if is_own { Ok(()) } else { Err(ConversionError::ForeignWal(wal_dir.clone())) }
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
