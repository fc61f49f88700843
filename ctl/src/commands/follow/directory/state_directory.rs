//! The *state directory*, in which `follow` keeps its ledger, its locks and the staged files.
//!
//! It is inside the application's tree, and programs such as Spring Boot and Traefik fail at a directory that they cannot
//! list. So every user may list it, it has no subdirectory, and no name in it ends like that of a configuration file.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use rustix::fs::{AtFlags, Dir, OFlags, unlinkat};

use super::{
    paths::{failed, open_directory},
    permissions::{make_directory, set_directory_mode},
};
use crate::commands::follow::ledger::open_private;

/// The name of a new state directory, and the one that 0.7.0 gave. Programs that read a ConfigMap's volume skip names
/// that begin with two dots. An existing one is never renamed, because 0.7.0 would lose its claims after a rollback.
pub(in crate::commands::follow) const STATE_DIRECTORIES: [&str; 2] = ["..conclave-follow", ".conclave-follow"];
/// Begins the name of each temporary file. 0.7.0 removes these too.
pub(super) const STAGED_PREFIX: &str = "staged-";
const MODE: u32 = 0o755;
const FOLLOWER_LOCK: &str = "lock";
const COMMAND_LOCK: &str = "command";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A predecessor that was just killed needs a moment to exit.
const FOLLOWER_LOCK_POLLS: u32 = 100;
/// A predecessor's command is killed after 2 s.
const COMMAND_LOCK_POLLS: u32 = 1_000;

pub(super) struct StateDirectory {
    pub(super) path: PathBuf,
    pub(super) file: File,
    lock: File,
}

impl StateDirectory {
    /// Opens and locks the state directory in `root`, and waits until the command of a predecessor has ended.
    pub(super) fn open(root: &File, root_path: &Path) -> io::Result<Self> {
        let existing = STATE_DIRECTORIES.into_iter().find(|name| open_directory(root, name.as_bytes()).is_ok());
        let name = existing.unwrap_or(STATE_DIRECTORIES[0]);
        let file =
            make_directory(root, name.as_bytes(), MODE).map_err(|errno| failed("open", name.as_bytes(), errno))?;

        let lock = open_private(&file, FOLLOWER_LOCK, OFlags::RDWR)?;
        if !wait_for_lock(&lock, FOLLOWER_LOCK_POLLS)? {
            return Err(io::Error::other("another `conclavectl follow` is using it"));
        }
        // If this runs out, the holder is a daemon that the command left behind.
        wait_for_lock(&open_private(&file, COMMAND_LOCK, OFlags::RDWR)?, COMMAND_LOCK_POLLS)?;
        // 0.7.0 made it private. Only the owner can change that, and `follow` itself works either way.
        let _ = set_directory_mode(&file, MODE);
        Ok(Self { path: root_path.join(name), file, lock })
    }

    /// Fails if the path no longer leads to this directory.
    pub(super) fn check_location(&self) -> io::Result<()> {
        let (held, named) = (self.lock.metadata()?, fs::metadata(self.path.join(FOLLOWER_LOCK)));
        let is_same = named.is_ok_and(|named| (named.dev(), named.ino()) == (held.dev(), held.ino()));
        if is_same { Ok(()) } else { Err(io::Error::other("it was moved or removed")) }
    }

    pub(super) fn lock_for_command(&self) -> io::Result<File> {
        let file = open_private(&self.file, COMMAND_LOCK, OFlags::RDWR)?;
        wait_for_lock(&file, 1)?;
        Ok(file)
    }

    pub(super) fn remove_staged(&self) -> io::Result<()> {
        for entry in Dir::read_from(&self.file)? {
            let entry = entry?;
            if entry.file_name().to_bytes().starts_with(STAGED_PREFIX.as_bytes()) {
                unlinkat(&self.file, entry.file_name(), AtFlags::empty())?;
            }
        }
        Ok(())
    }
}

/// Returns whether the lock was granted within so many attempts.
fn wait_for_lock(file: &File, polls: u32) -> io::Result<bool> {
    for _ in 0..polls {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::WouldBlock) => thread::sleep(LOCK_POLL_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(false)
}
