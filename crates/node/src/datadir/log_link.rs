//! Ties a data directory to a Raft log that lies outside it, under `--wal-dir`.
//!
//! `DATA/log` is then an absolute link, so that the log is found without the flag. A copy of the data directory has the
//! same link, and would write into the original's log. Two things prevent that:
//!
//! - The log directory is locked for as long as the data directory is.
//! - The log directory links back to its *owner*, the data directory that last started with it. Another data directory
//!   may use the log only if `--wal-dir` names it, or if the owner no longer links to it. A directory that was moved or
//!   remounted passes this test, because nothing is left at its old path.
//!
//! Start-up calls [`DataDir::follow_wal_dir`] and then [`LockedDir::claim_log`]. Offline commands call only
//! [`LockedDir::lock_log`], which changes nothing.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::Arc,
};

use conclave_storage::fs::RealIo;
use rustix::fs::FlockOperation;

use super::{
    DataDir, DataDirError, LOG, LockedDir, MODE,
    building::{LOG_QUARANTINED, remove},
    etcd::{copy_durably, names, resolve, sync},
    identity, sync_ancestors,
};

/// The link from a log directory to its owner's identity file. A link to the owner itself would form a cycle.
const OWNER: &str = ".owner";
/// The log in the data directory, between its replacement by a copy under `--wal-dir` and its deletion.
const LOG_REPLACED: &str = "log.aside-moved";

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
    /// Locks the log if it is outside this directory. Fails if it has another owner.
    pub(super) fn lock_log(&mut self) -> Result<(), DataDirError> {
        let link = self.path.join(LOG);
        if self.log_lock.is_none() && link.is_symlink() && link.is_dir() {
            self.log_lock = Some(self.lock_own_log(&link)?);
        }
        Ok(())
    }

    /// Locks the log directory `log`. Fails if it has another owner.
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
        // After a restore or recovery, `--wal-dir` may still hold the previous log, so the new one gets a subdirectory.
        let subdirectory = wal_dir.join(format!("log-{:x}", self.identity.incarnation));
        let places = [subdirectory.as_path(), wal_dir.as_path()];

        let is_in_data_dir = current.is_dir() && !current.is_symlink();
        if is_in_data_dir {
            if resolve(&wal_dir).starts_with(resolve(&current)) {
                return Ok(());
            }
            // A directory with an origin comes from an offline command, which does not know the member's flags.
            if self.identity.origin.is_some() {
                return self.move_log(&wal_dir, &subdirectory);
            }
        } else if places.into_iter().any(|place| is_same_dir(place, &current)) {
            return self.dir.adopt_log(&current);
        } else if let Some(found) = places.into_iter().find(|place| self.is_own_log(place)) {
            // Either log may be an outdated copy, with which the member would forget votes and entries.
            if self.dir.other_owner(&current).is_none() && holds_a_log(&current) {
                return Err(DataDirError::TwoLogs {
                    linked: resolve(&current),
                    link: current,
                    found: found.to_owned(),
                });
            }
            return self.dir.adopt_log(found);
        }

        if current.is_dir() {
            self.dir.lock_log()?;
            tracing::warn!(target: "conclave", is = %resolve(&current).display(), wanted = %wal_dir.display(), "ignoring --wal-dir; the member's log is in another directory");
        }
        Ok(())
    }

    /// Whether `path` holds an intact log of this member.
    fn is_own_log(&self, path: &Path) -> bool {
        let io = Arc::new(RealIo::read_only(path));
        holds_a_log(path) && conclave_replica::log::inspect(&io, self.identity.incarnation).is_ok()
    }

    /// Moves the log from the data directory to `target`, a new subdirectory of `wal_dir`.
    ///
    /// A crash may leave the data directory without `log`. The next start then finds the log at `target`.
    fn move_log(&mut self, wal_dir: &Path, target: &Path) -> Result<(), DataDirError> {
        remove(&self.dir, LOG_REPLACED)?;
        if let Err(error) = self.replace_log_with_copy(wal_dir, target) {
            tracing::warn!(target: "conclave", wanted = %target.display(), %error, "ignoring --wal-dir; cannot move the log there");
            return Ok(());
        }
        self.dir.adopt_log(target)?;

        // A recovery keeps its link to the previous log, and invites the user to delete that log. If the link leads to
        // `wal_dir`, `rm -r LINK/` would now delete the new log too.
        for name in names(self.path()).map_err(|error| self.dir.failed("list it", error))? {
            let path = self.path().join(&name);
            if name.starts_with(LOG_QUARANTINED) && path.is_symlink() && is_same_dir(&path, wal_dir) {
                remove(&self.dir, &name)?;
            }
        }
        remove(&self.dir, LOG_REPLACED)
    }

    /// Durably copies the log to `target`, and renames the original. After an error, the original is still in place.
    fn replace_log_with_copy(&self, wal_dir: &Path, target: &Path) -> io::Result<()> {
        // A copy of this data directory may have moved its log there, and written to it since.
        if target.exists() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        DirBuilder::new().recursive(true).mode(MODE).create(wal_dir)?;
        let partial = target.with_extension("partial");
        let _ = fs::remove_dir_all(&partial);

        let replaced = copy_durably(&self.log_dir(), &partial)
            .and_then(|()| fs::rename(&partial, target))
            .and_then(|()| sync_ancestors(&resolve(target)))
            .and_then(|()| fs::rename(self.log_dir(), self.path().join(LOG_REPLACED)));
        if replaced.is_err() {
            let _ = fs::remove_dir_all(&partial);
            let _ = fs::remove_dir_all(target);
        }
        replaced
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
