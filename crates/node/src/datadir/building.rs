//! The file operations of the two offline commands that make a data directory the start of a new cluster.
//!
//! - A *restore* builds a directory from a snapshot. The caller starts with [`RestoreDir::begin`], fills the store and
//!   the log, and ends with [`RestoreDir::finish`].
//! - A *rebootstrap* (`conclavectl recover --new-cluster`) keeps a member's store, and gives the member a new log and a
//!   new identity, its *successor*. The caller starts with [`DataDir::begin_recovery`], writes the new log in
//!   [`DataDir::make_successor_log`], and switches to both with [`DataDir::finish_recovery`].
//!
//! In this file's names, *recovery* means a rebootstrap. It is not the recovery of a damaged member from its peers.
//!
//! Both commands create a marker file, `unfinished`, before their first change, and remove it after their last. No
//! member starts while the marker exists. After a crash the user runs the command again, so each step must be safe to
//! repeat.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use conclave_storage::{
    engine::{Engine, EngineOptions, OpenError, backend::Opener},
    fs::RealIo,
};

use super::{
    DataDir, DataDirError, Identity, KV, LOG, LockedDir, MODE, SNAPSHOT_DIR, identity, known, read_identity,
    unfinished::{Successor, Unfinished},
    write_identity,
};

/// Holds the input of a restore while it runs.
const DOWNLOADS: &str = "restore-downloads";
/// Name prefix of the old log after a rebootstrap. An operator may delete it.
const LOG_QUARANTINED: &str = "log.aside-";
/// Name of the replacement log until it is complete.
const LOG_NEW: &str = "log.new";
/// The known-peers file, which a rebootstrap renames.
const KNOWN: &str = known::FILE.name;
const KNOWN_QUARANTINED: &str = "known-peers.aside-";

/// A locked directory into which a snapshot is being restored.
#[derive(Debug)]
pub struct RestoreDir {
    dir: LockedDir,
    /// Whether this restore created the directory.
    created: bool,
    /// Remembers whether the store needs a newer directory format, until `finish` records that in the identity file.
    format: Arc<identity::PendingFormat>,
}

impl RestoreDir {
    /// Checks, without changing anything, that a data directory can be created at `path`.
    ///
    /// # Errors
    /// Fails if the path is occupied by anything other than an unfinished restore.
    pub fn may_begin(path: &Path) -> Result<(), DataDirError> {
        // Opening a directory that does not exist would create it.
        if fs::symlink_metadata(path).is_err() {
            return Ok(());
        }
        Self::check_usable(&LockedDir::open(path)?)
    }

    fn check_usable(dir: &LockedDir) -> Result<(), DataDirError> {
        match Unfinished::read(&dir.io).map_err(|error| error.at(&dir.path))? {
            Some(Unfinished::Restore) => Ok(()),
            Some(other) => Err(DataDirError::Unfinished { path: dir.path.clone(), command: other.command() }),
            None if dir.has(identity::FILE.name)? => Err(DataDirError::Occupied(dir.path.clone())),
            None => dir.check_unused(),
        }
    }

    /// Creates the directory if needed, locks it and clears any unfinished attempt. No member can start in it until
    /// [`RestoreDir::finish`].
    ///
    /// # Errors
    /// Fails as [`RestoreDir::may_begin`] does, or if the directory cannot be written.
    pub fn begin(path: &Path) -> Result<Self, DataDirError> {
        let created = fs::symlink_metadata(path).is_err();
        let building = Self { dir: LockedDir::open(path)?, created, format: Arc::default() };
        let dir = &building.dir;
        Self::check_usable(dir)?;

        let failed = |error| dir.failed("start the restore", error);
        dir.sync_ancestors()?;
        Unfinished::Restore.write(&dir.io).map_err(failed)?;
        building.clear()?;
        for name in [LOG, KV, SNAPSHOT_DIR] {
            DirBuilder::new().mode(MODE).create(dir.path.join(name)).map_err(failed)?;
        }
        dir.sync()?;
        Ok(building)
    }

    /// Makes the log directory a link to `log_at`. Deletes whatever an earlier attempt left at `log_at`, so that path
    /// must be reserved for this restore.
    ///
    /// # Errors
    /// If the directory or the link to it cannot be created.
    pub fn link_log(&self, log_at: &Path) -> Result<(), DataDirError> {
        remove(&self.dir, LOG)?;
        if log_at.exists() {
            let _lock = self.dir.lock_own_log(log_at)?;
            fs::remove_dir_all(log_at).map_err(|error| self.dir.failed("clear its log directory", error))?;
        }
        self.dir.link_log(log_at)?;
        self.dir.sync()
    }

    /// Makes the member reject peers that belong to another attempt to convert its etcd cluster.
    ///
    /// # Errors
    /// If `known-peers` cannot be written.
    pub fn record_conversion_attempt(&self, attempt: u64) -> Result<(), DataDirError> {
        let dir = &self.dir;
        let mut peers = known::KnownPeers::open(RealIo::new(&dir.path)).map_err(|error| error.at(&dir.path))?;
        // The cohort normally lists the data directories that created the cluster. Members compare it in every
        // handshake, so storing the attempt there makes them reject a peer of another attempt.
        let cohort = [(known::CONVERSION_ATTEMPT, attempt)].into();
        peers.set_cohort(cohort).map_err(|error| dir.failed("write its `known-peers` file", error))
    }

    /// Removes only the files that a restore may have created.
    fn clear(&self) -> Result<(), DataDirError> {
        let metadata = identity::FILE.names().chain(known::FILE.names());
        for name in metadata.chain([identity::FILE.new_name, LOG, KV, SNAPSHOT_DIR, DOWNLOADS]) {
            remove(&self.dir, name)?;
        }
        Ok(())
    }

    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.dir.path.join(LOG)
    }

    /// Opens the directory's store, so that [`RestoreDir::finish`] records the format that it needs.
    ///
    /// # Errors
    /// Fails if the store cannot be created.
    pub fn open_store(&self, opener: &dyn Opener, options: &EngineOptions) -> Result<Engine, OpenError> {
        let options = EngineOptions { format_guard: Some(self.format.clone()), ..options.clone() };
        opener.open(&self.dir.path.join(KV), &options)
    }

    /// Creates a directory for the restore's input, which is removed when the restore ends or starts over. It lies
    /// inside the data directory, because the parent of a mounted data directory may be read-only.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create_download_dir(&self) -> Result<PathBuf, DataDirError> {
        let path = self.dir.path.join(DOWNLOADS);
        DirBuilder::new().mode(MODE).create(&path).map_err(|error| self.dir.failed("start the restore", error))?;
        Ok(path)
    }

    /// Completes the restore by writing the identity. The log and state must be complete and durable.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The directory then stays unfinished.
    pub fn finish(self, identity: &Identity) -> Result<(), DataDirError> {
        let dir = &self.dir;
        remove(dir, DOWNLOADS)?;
        for name in [LOG, KV, SNAPSHOT_DIR] {
            sync_dir(dir, name)?;
        }
        self.format.write_identity(&dir.io, identity).map_err(|error| error.at(&dir.path))?;
        Unfinished::remove(&dir.io).map_err(|error| dir.failed("finalize it", error))
    }

    /// Removes everything that the restore created. If that fails, the directory stays unfinished.
    pub fn abandon(self) {
        let gone = self.clear().is_ok() && Unfinished::remove(&self.dir.io).is_ok();
        if gone && self.created {
            let _ = fs::remove_dir(&self.dir.path);
        }
    }
}

impl DataDir {
    /// Locks a stopped member's directory to rebootstrap it as a one-member cluster. Also returns the successor chosen
    /// by an interrupted attempt.
    ///
    /// # Errors
    /// See [`DataDirError`]. Also fails if the directory holds no member.
    pub fn open_to_recover(path: &Path) -> Result<(Self, Option<Successor>), DataDirError> {
        let failed = |source| DataDirError::Failed { path: path.to_owned(), action: "inspect it", source };
        fs::metadata(path).map_err(failed)?;
        let mut dir = LockedDir::open(path)?;
        dir.lock_log()?;
        let successor = match Unfinished::read(&dir.io).map_err(|error| error.at(path))? {
            None => None,
            Some(Unfinished::Recover(successor)) => Some(successor),
            Some(other) => {
                return Err(DataDirError::Unfinished { path: path.to_owned(), command: other.command() });
            }
        };
        match read_identity(&dir.io).map_err(|error| error.at(path))? {
            Some(identity) => Ok((Self { dir, identity }, successor)),
            None => {
                dir.check_unused()?;
                Err(failed(std::io::Error::other("it is empty: no member was ever started in it")))
            }
        }
    }

    /// Marks the directory as unfinished, so that no member starts in it until [`DataDir::finish_recovery`].
    ///
    /// # Errors
    /// Fails if the marker cannot be written. Recovery has then not begun.
    pub fn begin_recovery(&self, successor: Successor) -> Result<(), DataDirError> {
        let dir = &self.dir;
        Unfinished::Recover(successor).write(&dir.io).map_err(|error| dir.failed("start the recovery", error))
    }

    /// Returns whether the replacement log still has to be created.
    #[must_use]
    pub fn needs_successor_log(&self) -> bool {
        let exists = |name: &str| self.dir.path.join(name).is_dir();
        // The old log is renamed only once the new one is complete.
        !exists(&self.quarantine_name(LOG_QUARANTINED))
    }

    /// Creates an empty directory for the replacement log.
    ///
    /// # Errors
    /// Fails if it cannot be created.
    pub fn make_successor_log(&self) -> Result<PathBuf, DataDirError> {
        remove(&self.dir, LOG_NEW)?;
        let path = self.dir.path.join(LOG_NEW);
        DirBuilder::new().mode(MODE).create(&path).map_err(|error| self.dir.failed("create its new log", error))?;
        Ok(path)
    }

    /// Switches the directory to the successor's identity. The state and new log must be complete and durable.
    ///
    /// The old log is kept under a name that includes the old identity's incarnation. The identity is replaced last, so
    /// a retry after a crash derives the same name, and can tell whether the log was already moved.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The directory then stays unfinished.
    pub fn finish_recovery(self, identity: &Identity) -> Result<(), DataDirError> {
        let dir = &self.dir;
        // The incarnation is the random ID in an identity. If the directory already has the successor's, an interrupted
        // attempt has done everything but remove the marker.
        if self.identity.incarnation != identity.incarnation {
            let failed = |error| dir.failed("replace its log", error);
            let log = self.log_dir();
            let new = dir.path.join(LOG_NEW);
            if self.needs_successor_log() {
                sync_dir(dir, LOG_NEW)?;
                fs::rename(&log, dir.path.join(self.quarantine_name(LOG_QUARANTINED))).map_err(failed)?;
                dir.sync()?;
            }
            if new.is_dir() {
                fs::rename(&new, &log).map_err(failed)?;
            }

            if dir.has(KNOWN)? {
                fs::rename(dir.path.join(KNOWN), dir.path.join(self.quarantine_name(KNOWN_QUARANTINED)))
                    .map_err(failed)?;
            }
            // `names` includes the file's spare copy, from which the old peers would otherwise be read back.
            known::FILE.names().try_for_each(|name| remove(dir, name))?;
            // Any staged snapshot belongs to the old cluster.
            remove(dir, SNAPSHOT_DIR)?;
            DirBuilder::new().mode(MODE).create(self.snapshot_dir()).map_err(failed)?;
            dir.sync()?;

            write_identity(&dir.io, identity).map_err(|error| error.at(&dir.path))?;
        }
        Unfinished::remove(&dir.io).map_err(|error| dir.failed("finalize it", error))
    }

    fn quarantine_name(&self, name: &str) -> String {
        format!("{name}{:x}", self.identity.incarnation)
    }
}

/// Deletes a file, a link or a whole directory, if it exists.
pub(super) fn remove(dir: &LockedDir, name: &str) -> Result<(), DataDirError> {
    let path = dir.path.join(name);
    let removed = match fs::symlink_metadata(&path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(&path),
        Ok(_) => fs::remove_file(&path),
        Err(_) => return Ok(()),
    };
    removed.map_err(|error| dir.failed("clear it", error))
}

fn sync_dir(dir: &LockedDir, name: &str) -> Result<(), DataDirError> {
    use conclave_storage::fs::LogIo;
    RealIo::new(&dir.path.join(name)).sync_dir().map_err(|error| dir.failed("sync its subdirectories", error))
}
