//! Builds a data directory from a snapshot, or rebootstraps one as a new cluster.
//!
//! The `unfinished` marker exists from the first change to the last, so each step only needs to be repeatable.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use conclave_storage::fs::RealIo;

use super::{
    ARCHIVE, DataDir, DataDirError, Folder, Identity, KV, LOG, MODE, identity, known, read_identity,
    unfinished::{Successor, Unfinished},
    write_identity,
};

/// Name prefix of the old log after a rebootstrap. An operator may delete it.
const LOG_ASIDE: &str = "log.aside-";
/// Name of the replacement log until it is complete.
const LOG_NEW: &str = "log.new";
/// The known-peers file, which a rebootstrap renames.
const KNOWN: &str = known::FILE.name;
const KNOWN_ASIDE: &str = "known-peers.aside-";

/// A locked directory into which a snapshot is being restored.
#[derive(Debug)]
pub struct Building {
    folder: Folder,
    /// Whether this restore created the directory.
    made: bool,
}

impl Building {
    /// Checks, without changing anything, that a data directory can be created at `path`.
    ///
    /// # Errors
    /// Fails if the path is occupied by anything other than an unfinished restore.
    pub fn may_begin(path: &Path) -> Result<(), DataDirError> {
        if fs::symlink_metadata(path).is_err() {
            return Ok(());
        }
        Self::may_take(&Folder::open(path)?)
    }

    fn may_take(folder: &Folder) -> Result<(), DataDirError> {
        match Unfinished::read(&folder.io).map_err(|error| error.at(&folder.path))? {
            Some(Unfinished::Restore) => Ok(()),
            Some(other) => Err(DataDirError::Unfinished { path: folder.path.clone(), command: other.command() }),
            None if folder.has(identity::FILE.name)? => Err(DataDirError::Occupied(folder.path.clone())),
            None => folder.must_be_empty(),
        }
    }

    /// Creates the directory if needed, locks it and clears any unfinished attempt. No member can start in it until
    /// [`Building::finish`].
    ///
    /// # Errors
    /// Fails as [`Building::may_begin`] does, or if the directory cannot be written.
    pub fn begin(path: &Path) -> Result<Self, DataDirError> {
        let made = fs::symlink_metadata(path).is_err();
        let building = Self { folder: Folder::open(path)?, made };
        let folder = &building.folder;
        Self::may_take(folder)?;
        let failed = |error| folder.failed("start the restore", error);
        folder.sync_above()?;
        Unfinished::Restore.write(&folder.io).map_err(failed)?;
        building.clear()?;
        for name in [LOG, KV, ARCHIVE] {
            DirBuilder::new().mode(MODE).create(folder.path.join(name)).map_err(failed)?;
        }
        folder.sync()?;
        Ok(building)
    }

    /// Puts the log in `log_at`, a directory that only this work uses, and clears what an earlier attempt left there.
    ///
    /// # Errors
    /// If the directory or the link to it cannot be created.
    pub fn link_log(&self, log_at: &Path) -> Result<(), DataDirError> {
        remove(&self.folder, LOG)?;
        if log_at.exists() {
            fs::remove_dir_all(log_at).map_err(|error| self.folder.failed("clear its log directory", error))?;
        }
        self.folder.link_log(log_at)?;
        self.folder.sync()
    }

    /// Removes only the files that a restore may have created.
    fn clear(&self) -> Result<(), DataDirError> {
        for name in identity::FILE.names().chain([identity::FILE.new_name, LOG, KV, ARCHIVE]) {
            remove(&self.folder, name)?;
        }
        Ok(())
    }

    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.folder.path.join(LOG)
    }

    #[must_use]
    pub fn kv_dir(&self) -> PathBuf {
        self.folder.path.join(KV)
    }

    /// Completes the restore by writing the identity. The log and state must be complete and durable.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The directory then stays unfinished.
    pub fn finish(self, identity: &Identity) -> Result<(), DataDirError> {
        let folder = &self.folder;
        for name in [LOG, KV, ARCHIVE] {
            sync_folder(folder, name)?;
        }
        write_identity(&folder.io, identity).map_err(|error| error.at(&folder.path))?;
        Unfinished::remove(&folder.io).map_err(|error| folder.failed("finalize it", error))
    }

    /// Removes everything that the restore created. If that fails, the directory stays unfinished.
    pub fn abandon(self) {
        let gone = self.clear().is_ok() && Unfinished::remove(&self.folder.io).is_ok();
        if gone && self.made {
            let _ = fs::remove_dir(&self.folder.path);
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
        let folder = Folder::open(path)?;
        let successor = match Unfinished::read(&folder.io).map_err(|error| error.at(path))? {
            None => None,
            Some(Unfinished::Recover(successor)) => Some(successor),
            Some(other) => {
                return Err(DataDirError::Unfinished { path: path.to_owned(), command: other.command() });
            }
        };
        match read_identity(&folder.io).map_err(|error| error.at(path))? {
            Some(identity) => Ok((Self { folder, identity }, successor)),
            None => {
                folder.must_be_empty()?;
                Err(failed(std::io::Error::other("it is empty: no member was ever started in it")))
            }
        }
    }

    /// Marks the directory as unfinished, so that no member starts in it until [`DataDir::succeed`].
    ///
    /// # Errors
    /// Fails if the marker cannot be written. Recovery has then not begun.
    pub fn begin_recovery(&self, successor: Successor) -> Result<(), DataDirError> {
        let folder = &self.folder;
        Unfinished::Recover(successor).write(&folder.io).map_err(|error| folder.failed("start the restore", error))
    }

    /// Returns whether the replacement log still has to be created.
    #[must_use]
    pub fn needs_successor_log(&self) -> bool {
        let there = |name: &str| self.folder.path.join(name).is_dir();
        // The old log is renamed only once the new one is complete.
        !there(&self.aside(LOG_ASIDE))
    }

    /// Creates an empty directory for the replacement log.
    ///
    /// # Errors
    /// Fails if it cannot be created.
    pub fn make_successor_log(&self) -> Result<PathBuf, DataDirError> {
        remove(&self.folder, LOG_NEW)?;
        let path = self.folder.path.join(LOG_NEW);
        DirBuilder::new().mode(MODE).create(&path).map_err(|error| self.folder.failed("create its new log", error))?;
        Ok(path)
    }

    /// Switches the directory to the successor's identity. The state and new log must be complete and durable.
    ///
    /// The old log is renamed after its incarnation, and the identity is replaced last, so a retry can resume after a
    /// crash at any step.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The directory then stays unfinished.
    pub fn succeed(self, identity: &Identity) -> Result<(), DataDirError> {
        let folder = &self.folder;
        if self.identity.incarnation != identity.incarnation {
            let failed = |error| folder.failed("replace its log", error);
            let (log, new) = (self.log_dir(), folder.path.join(LOG_NEW));
            if self.needs_successor_log() {
                sync_folder(folder, LOG_NEW)?;
                fs::rename(&log, folder.path.join(self.aside(LOG_ASIDE))).map_err(failed)?;
                folder.sync()?;
            }
            if new.is_dir() {
                fs::rename(&new, &log).map_err(failed)?;
            }
            if folder.has(KNOWN)? {
                fs::rename(folder.path.join(KNOWN), folder.path.join(self.aside(KNOWN_ASIDE))).map_err(failed)?;
            }
            known::FILE.names().try_for_each(|name| remove(folder, name))?;
            // Any staged snapshot belongs to the old cluster.
            remove(folder, ARCHIVE)?;
            DirBuilder::new().mode(MODE).create(self.archive_dir()).map_err(failed)?;
            folder.sync()?;
            write_identity(&folder.io, identity).map_err(|error| error.at(&folder.path))?;
        }
        Unfinished::remove(&folder.io).map_err(|error| folder.failed("finalize it", error))
    }

    fn aside(&self, name: &str) -> String {
        format!("{name}{:x}", self.identity.incarnation)
    }
}

pub(super) fn remove(folder: &Folder, name: &str) -> Result<(), DataDirError> {
    let path = folder.path.join(name);
    let removed = match fs::symlink_metadata(&path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(&path),
        Ok(_) => fs::remove_file(&path),
        Err(_) => return Ok(()),
    };
    removed.map_err(|error| folder.failed("clear it", error))
}

fn sync_folder(folder: &Folder, name: &str) -> Result<(), DataDirError> {
    use conclave_storage::fs::LogIo;
    RealIo::new(&folder.path.join(name)).sync_dir().map_err(|error| folder.failed("sync its subdirectories", error))
}
