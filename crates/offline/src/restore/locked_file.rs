//! Keeps etcd from opening a database file while it is being read.

use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::unix::fs::FileExt,
};

use conclave_state::etcd_file::ReadAt;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

/// A file that holds an `flock` until it is dropped.
pub(crate) struct LockedFile(File);

impl LockedFile {
    /// Returns `None` if the file is locked exclusively. Other errors are ignored, so that a file system without locks
    /// can still be read.
    pub(crate) fn try_shared(file: File) -> Option<Self> {
        Self::try_lock(file, FlockOperation::NonBlockingLockShared)
    }

    /// Returns `None` if the file is locked in any way.
    pub(crate) fn try_exclusive(file: File) -> Option<Self> {
        Self::try_lock(file, FlockOperation::NonBlockingLockExclusive)
    }

    fn try_lock(file: File, operation: FlockOperation) -> Option<Self> {
        match flock(&file, operation) {
            Err(Errno::WOULDBLOCK) => None,
            _ => Some(Self(file)),
        }
    }
}

impl Drop for LockedFile {
    /// Closing the file is not enough: a child process that another thread is starting shares it until `exec`.
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

impl ReadAt for LockedFile {
    fn length(&self) -> io::Result<u64> {
        (&self.0).seek(SeekFrom::End(0))
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn drop_unlocks_despite_a_duplicate_descriptor() {
        let database = tempfile::NamedTempFile::new().unwrap();
        let lock_exclusively = || flock(database.as_file(), FlockOperation::NonBlockingLockExclusive);
        let file = database.reopen().unwrap();
        let _inherited = file.try_clone().unwrap();
        let locked = LockedFile::try_shared(file).unwrap();
        assert_eq!(lock_exclusively(), Err(Errno::WOULDBLOCK));
        drop(locked);
        assert_eq!(lock_exclusively(), Ok(()));
        assert!(LockedFile::try_shared(database.reopen().unwrap()).is_none());
    }
}
