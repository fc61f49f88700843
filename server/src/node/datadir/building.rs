//! A folder that is being made from an archive, and one whose member becomes another cluster's.
//!
//! Both stand under the file `unfinished` from their first change to their last, so neither needs more care than that each
//! step can be done again.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{
    ARCHIVE, DataDir, DataDirError, Folder, Identity, KV, LOG, MODE, identity, known, read_identity,
    unfinished::{Successor, Unfinished},
    write_identity,
};
use crate::node::log::RealIo;

/// The log of a member that became another cluster's; a person may remove it.
const LOG_ASIDE: &str = "log.aside-";
/// The log that takes its place, until it is whole.
const LOG_NEW: &str = "log.new";
/// Whom a member knew before it became another cluster's.
const KNOWN: &str = known::FILE.name;
const KNOWN_ASIDE: &str = "known-peers.aside-";

/// A locked folder into which an archive is being put.
#[derive(Debug)]
pub struct Building {
    folder: Folder,
    /// There was no such folder.
    made: bool,
}

impl Building {
    /// Whether a member's folder could be made here; nothing is changed.
    ///
    /// # Errors
    /// If something is there that is not this program's own unfinished work.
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

    /// Makes the folder if there is none, locks it, and takes away what an unfinished attempt left. From here on no member
    /// starts in it until [`Building::finish`].
    ///
    /// # Errors
    /// As [`Building::may_begin`], or if it cannot be written.
    pub fn begin(path: &Path) -> Result<Self, DataDirError> {
        let made = fs::symlink_metadata(path).is_err();
        let building = Self { folder: Folder::open(path)?, made };
        let folder = &building.folder;
        Self::may_take(folder)?;
        let failed = |error| folder.failed("begin in it", error);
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

    /// Takes away everything that may have been made, and nothing else.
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

    /// Log and state are whole and durable: the folder is this member's.
    ///
    /// # Errors
    /// If a file cannot be written; then it is still unfinished.
    pub fn finish(self, identity: &Identity) -> Result<(), DataDirError> {
        let folder = &self.folder;
        for name in [LOG, KV, ARCHIVE] {
            sync_folder(folder, name)?;
        }
        write_identity(&folder.io, identity).map_err(|error| error.at(&folder.path))?;
        Unfinished::remove(&folder.io).map_err(|error| folder.failed("finish it", error))
    }

    /// Takes everything away again that was made. What cannot be removed stays unfinished.
    pub fn abandon(self) {
        let gone = self.clear().is_ok() && Unfinished::remove(&self.folder.io).is_ok();
        if gone && self.made {
            let _ = fs::remove_dir(&self.folder.path);
        }
    }
}

impl DataDir {
    /// Locks the folder of a member that does not run, which is to become, or is becoming, the only member of a new
    /// cluster. With it comes what an unfinished attempt decided.
    ///
    /// # Errors
    /// See [`DataDirError`]; also if there is no member in it.
    pub fn open_to_recover(path: &Path) -> Result<(Self, Option<Successor>), DataDirError> {
        let failed = |source| DataDirError::Failed { path: path.to_owned(), action: "look at it", source };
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

    /// From here on no member starts in the folder until [`DataDir::succeed`].
    ///
    /// # Errors
    /// If it cannot be written; then nothing was begun.
    pub fn begin_recovery(&self, successor: Successor) -> Result<(), DataDirError> {
        let folder = &self.folder;
        Unfinished::Recover(successor).write(&folder.io).map_err(|error| folder.failed("begin in it", error))
    }

    /// Whether the log that takes the old one's place still has to be made.
    #[must_use]
    pub fn needs_successor_log(&self) -> bool {
        let there = |name: &str| self.folder.path.join(name).is_dir();
        // The old log goes aside only once the new one is whole.
        !there(&self.aside(LOG_ASIDE))
    }

    /// An empty folder for the log that takes the old one's place.
    ///
    /// # Errors
    /// If it cannot be made.
    pub fn make_successor_log(&self) -> Result<PathBuf, DataDirError> {
        remove(&self.folder, LOG_NEW)?;
        let path = self.folder.path.join(LOG_NEW);
        DirBuilder::new().mode(MODE).create(&path).map_err(|error| self.folder.failed("make its new log", error))?;
        Ok(path)
    }

    /// State and new log are whole and durable: the folder is the successor's.
    ///
    /// The old log stands under a name that its own incarnation gives, as long as the identity is the old one's; so a
    /// crash between any two steps leaves them where the next attempt goes on.
    ///
    /// # Errors
    /// If a file cannot be written; then it is still unfinished.
    pub fn succeed(self, identity: &Identity) -> Result<(), DataDirError> {
        let folder = &self.folder;
        if self.identity.incarnation != identity.incarnation {
            let failed = |error| folder.failed("exchange its log", error);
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
            // Of the old cluster, if there is any; nothing in it is a promise of the new one.
            remove(folder, ARCHIVE)?;
            DirBuilder::new().mode(MODE).create(self.archive_dir()).map_err(failed)?;
            folder.sync()?;
            write_identity(&folder.io, identity).map_err(|error| error.at(&folder.path))?;
        }
        Unfinished::remove(&folder.io).map_err(|error| folder.failed("finish it", error))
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
    use crate::node::log::LogIo;
    RealIo::new(&folder.path.join(name)).sync_dir().map_err(|error| folder.failed("sync its parts", error))
}
