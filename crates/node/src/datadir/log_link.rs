//! Ties a data directory to a Raft log that lies outside it, under `--wal-dir`.
//!
//! The data directory's entry `log` is then an absolute link, so that the log is found without the flag. A copy of the
//! data directory has the same link, and would write into the original's log. Two things prevent that:
//!
//! - The log directory is locked for as long as the data directory is.
//! - The log directory links back to its *owner*, the data directory that last started with it. Another data directory
//!   may use the log only if `--wal-dir` names it, or if the owner no longer links to it. A directory that was moved or
//!   remounted passes this test, because nothing is left at its old path.
//!
//! Start-up calls [`DataDir::follow_wal_dir`] and then [`LockedDir::claim_log`]. Offline commands call only
//! [`LockedDir::lock_log`], which changes nothing.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::Arc,
};

use conclave_storage::fs::RealIo;
use rustix::fs::FlockOperation;

use super::{
    DataDir, DataDirError, LOG, LockedDir,
    etcd::{resolve, sync},
    identity,
};

/// The link from a log directory to its owner's identity file. A link to the owner itself would form a cycle.
const OWNER: &str = ".owner";

/// The exclusive lock on a log directory.
#[derive(Debug)]
pub(super) struct LogLock(File);

impl LogLock {
    fn take(dir: &LockedDir, log: &Path) -> Result<Self, DataDirError> {
        let file = File::open(log).map_err(|error| dir.failed("open its log directory", error))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::LogLocked(resolve(log))),
            Err(errno) => Err(dir.failed("lock its log directory", errno.into())),
        }
    }
}

impl Drop for LogLock {
    /// Closing the file is not enough: a child process that another thread is starting shares it until `exec`.
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
    }
}

impl LockedDir {
    /// Locks the log if it is outside this directory. Fails if another data directory owns the log.
    ///
    /// Does nothing if the lock is already held. A takeover relies on that: `adopt_log` locks the log whoever owns it,
    /// so the `claim_log` that follows skips the check of the owner and records the new one.
    pub(super) fn lock_log(&mut self) -> Result<(), DataDirError> {
        let link = self.path.join(LOG);
        if self.log_lock.is_none() && link.is_symlink() && link.is_dir() {
            self.log_lock = Some(self.lock_own_log(&link)?);
        }
        Ok(())
    }

    /// Locks the log directory `log`. Fails if another data directory owns the log.
    pub(super) fn lock_own_log(&self, log: &Path) -> Result<LogLock, DataDirError> {
        match self.other_owner(log) {
            Some(owner) => Err(DataDirError::LogShared { log: resolve(log), owner }),
            None => LogLock::take(self, log),
        }
    }

    /// Like [`Self::lock_log`], and makes this directory the owner.
    pub(super) fn claim_log(&mut self) -> Result<(), DataDirError> {
        self.lock_log()?;
        // A member must be able to start on a full disk, so a failure is only logged.
        if self.log_lock.is_some()
            && let Err(error) = self.record_owner()
        {
            tracing::warn!(target: "conclave", %error, "cannot link the log directory back to the data directory");
        }
        Ok(())
    }

    fn record_owner(&self) -> io::Result<()> {
        let log = self.path.join(LOG);
        let target = self.path.canonicalize()?.join(identity::FILE.name);
        if fs::read_link(log.join(OWNER)).is_ok_and(|recorded| recorded == target) {
            return Ok(());
        }
        replace_link(&log, OWNER, &target)
    }

    /// Returns the owner of `log`, if that is another data directory and still links to it.
    fn other_owner(&self, log: &Path) -> Option<PathBuf> {
        let identity_file = fs::read_link(log.join(OWNER)).ok()?;
        let owner = identity_file.parent()?;
        let still_links = is_same_dir(&owner.join(LOG), log);
        (still_links && !is_same_dir(owner, &self.path)).then(|| owner.to_owned())
    }

    /// Locks `log`, which `--wal-dir` names, and links to it. It may have another owner: someone who moves a data
    /// directory to a new disk often keeps the old one for a while.
    fn adopt_log(&mut self, log: &Path) -> Result<(), DataDirError> {
        self.log_lock = Some(LogLock::take(self, log)?);
        if let Some(owner) = self.other_owner(log) {
            tracing::warn!(target: "conclave", previous = %owner.display(), "taking over the log in --wal-dir from another data directory; do not start that one again");
        }
        if !is_same_dir(&self.path.join(LOG), log) {
            replace_link(&self.path, LOG, &resolve(log)).map_err(|error| self.failed("link to its log", error))?;
            tracing::info!(target: "conclave", path = %log.display(), "now using the Raft log in --wal-dir");
        }
        Ok(())
    }
}

impl DataDir {
    /// Makes an existing member use the log under `--wal-dir`, if the flag is set and that is safe.
    pub(super) fn follow_wal_dir(&mut self) -> Result<(), DataDirError> {
        let Some(wal_dir) = self.dir.log_at.clone() else { return Ok(()) };
        let current = self.log_dir();
        let is_in_data_dir = current.is_dir() && !current.is_symlink();

        // The flag names the log that is already in use.
        if is_same_dir(&wal_dir, &current) {
            return if is_in_data_dir { Ok(()) } else { self.dir.adopt_log(&current) };
        }

        // The linked log was moved or copied to the directory that the flag names.
        if !is_in_data_dir && self.holds_log_of_this_member(&wal_dir) {
            // If the linked log is still usable too, either could be outdated. Choosing that one would make the member
            // forget votes and entries.
            if self.dir.other_owner(&current).is_none() && holds_a_log(&current) {
                return Err(DataDirError::TwoLogs { linked: resolve(&current), link: current, found: wal_dir });
            }
            return self.dir.adopt_log(&wal_dir);
        }

        // Otherwise the log stays where it is. The member may have ignored the flag for years, so the flag may name
        // storage that is not durable.
        if current.is_dir() {
            self.dir.lock_log()?;
            tracing::warn!(target: "conclave", is = %resolve(&current).display(), wanted = %wal_dir.display(), "ignoring --wal-dir; the member's log is in another directory");
        }
        Ok(())
    }

    /// Whether `path` holds an intact log of this member.
    fn holds_log_of_this_member(&self, path: &Path) -> bool {
        let io = Arc::new(RealIo::read_only(path));
        holds_a_log(path) && conclave_replica::log::inspect(&io, self.identity.incarnation).is_ok()
    }
}

/// Whether `path` has the file that every log has.
fn holds_a_log(path: &Path) -> bool {
    path.join("hard-state").is_file()
}

/// Whether both paths lead to one directory, through whichever links and mounts.
fn is_same_dir(first: &Path, second: &Path) -> bool {
    match (first.metadata(), second.metadata()) {
        (Ok(first), Ok(second)) => first.dev() == second.dev() && first.ino() == second.ino(),
        _ => false,
    }
}

/// Makes `dir/name` a link to `target`, atomically and durably.
fn replace_link(dir: &Path, name: &str, target: &Path) -> io::Result<()> {
    let new = dir.join(".link.new");
    let _ = fs::remove_file(&new);
    symlink(target, &new)?;
    fs::rename(&new, dir.join(name))?;
    sync(dir)
}
