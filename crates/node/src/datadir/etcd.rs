//! Manages a data directory that holds the files of both etcd and Conclave.
//!
//! Started on an etcd member's directory, Conclave *converts* the data: it builds its own files next to etcd's `member`
//! directory, and leaves that in place. etcd's files are outdated after Conclave's first write, so [`block`] creates
//! the *blocker*, a file that keeps etcd from starting. [`hand_back`] undoes a conversion: it deletes Conclave's files,
//! and then the blocker.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use super::{
    Conversion, DataDirError, LOG, LockedDir,
    building::remove,
    conversion::{self, failed},
    has_member, identity, is_reserved, unfinished,
};

pub use super::conversion::DATABASE;

/// The directory that holds all of etcd's files, except a WAL under `--wal-dir`.
pub const MEMBER: &str = "member";
pub const SNAPSHOTS: &str = "member/snap";
pub const WAL: &str = "member/wal";

/// etcd's former v2 proxy kept its data under this name. If a file has the name, etcd 3.4 to 3.7 exit before they open
/// or create a store, whether or not `member` exists.
pub(super) const BLOCKER: &str = "proxy";
const BLOCKER_TEXT: &str = "\
Conclave uses this directory. This file keeps etcd from starting here with outdated or no data.
Do not delete it. To return to etcd, see `conclavectl help conversion`.
";

/// The complete Raft log while it moves out of `member`.
const LOG_MOVED: &str = "log.moved";
/// An incomplete copy of the Raft log from another file system.
const LOG_COPYING: &str = "log.copying";

/// Whether `dir` holds the data of an etcd member.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    // Data that this user may not read must not look like an empty directory.
    let exists = |part| match dir.join(part).symlink_metadata() {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    };
    dir.join(MEMBER).is_dir() && (exists(DATABASE) || exists(WAL))
}

#[must_use]
pub fn is_blocked(dir: &Path) -> bool {
    dir.join(BLOCKER).is_file()
}

/// Durably keeps etcd from starting in `dir`. Idempotent.
///
/// # Errors
/// If the file cannot be created.
pub fn block(dir: &Path) -> Result<(), DataDirError> {
    let failed = failed(dir, "create the file `proxy`, which keeps etcd from starting");
    if !is_blocked(dir) {
        let mut file = File::create(dir.join(BLOCKER)).map_err(&failed)?;
        // Only the name matters, so a full disk is no obstacle.
        let _ = file.write_all(BLOCKER_TEXT.as_bytes());
    }
    sync(dir).map_err(failed)
}

pub(super) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Whether deleting `dir/member` would delete `path`. Neither has to exist.
#[must_use]
pub fn is_in_member(dir: &Path, path: &Path) -> bool {
    resolve(path).starts_with(resolve(&dir.join(MEMBER)))
}

/// Resolves the links in the part of `path` that exists.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve_from = |existing: &Path| Some(existing.canonicalize().ok()?.join(path.strip_prefix(existing).ok()?));
    path.ancestors().find_map(resolve_from).unwrap_or(path)
}

/// Moves a Raft log that lies under `member` to its usual place. Returns whether there was one.
///
/// In that layout, [`LOG`] is a symbolic link into `member`. A directory cannot be renamed over a link, so the log
/// first moves to [`LOG_MOVED`], then the link is deleted, and then the log takes the link's name.
///
/// # Errors
/// If the member is running, or the log cannot be moved. The next call continues.
pub fn move_log_out_of_member(path: &Path) -> Result<bool, DataDirError> {
    let link = path.join(LOG);
    let moved = path.join(LOG_MOVED);
    let needs_moving = link.is_symlink() && is_in_member(path, &link);
    // `moved` exists only if an earlier call was interrupted.
    if !needs_moving && !moved.is_dir() {
        return Ok(false);
    }

    let dir = LockedDir::open(path)?;
    let failed = failed(path, "move the Raft log out of `member`");
    if !moved.is_dir() {
        remove(&dir, LOG_COPYING)?;
        move_dir(&resolve(&link), &path.join(LOG_COPYING), &moved).map_err(&failed)?;
        dir.sync()?;
    }

    if link.is_symlink() {
        fs::remove_file(&link).map_err(&failed)?;
    }
    fs::rename(&moved, &link).map_err(failed)?;
    dir.sync()?;
    Ok(true)
}

/// Makes `from` appear at `to` in one step. Between file systems it is copied by way of `partial`.
fn move_dir(from: &Path, partial: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if matches!(error.kind(), io::ErrorKind::CrossesDevices | io::ErrorKind::ResourceBusy) => {
            copy_durably(from, partial)?;
            fs::rename(partial, to)
        }
        renamed => renamed,
    }
}

fn copy_durably(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        DirBuilder::new().mode(super::MODE).create(to)?;
        for name in names(from)?.iter().filter(|name| *name != super::IGNORED) {
            copy_durably(&from.join(name), &to.join(name))?;
        }
    } else {
        fs::copy(from, to)?;
    }
    sync(to)
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Checks that Conclave's files can be created next to etcd's.
///
/// # Errors
/// If another program's file has one of their names.
pub fn check_names_are_free(dir: &Path) -> Result<(), DataDirError> {
    let taken = names(dir).map_err(failed(dir, "list it"))?.into_iter().find(|name| is_reserved(name));
    match taken {
        Some(name) if !has_conclave_files(dir) => {
            Err(failed(dir, "create Conclave's files")(io::Error::other(format!("move `{name}` away"))))
        }
        _ => Ok(()),
    }
}

/// Whether `dir` holds a Conclave member, or the marker of an offline command that has not finished.
fn has_conclave_files(dir: &Path) -> bool {
    has_member(dir) || dir.join(unfinished::FILE.name).exists()
}

/// Deletes Conclave's files, and then lets etcd start again. `wal_dir` holds etcd's WAL.
///
/// # Errors
/// If the member is running, or a file cannot be deleted. The next call continues.
pub fn hand_back(path: &Path, wal_dir: &Path) -> Result<(), DataDirError> {
    let dir = LockedDir::open(path)?;
    let conversion = Conversion::read(path)?.unwrap_or_default();
    if conversion.undoing || has_conclave_files(path) {
        let log_dir = conversion.log_dir(wal_dir);
        // If `path` is a copy of a data directory, this may be the original's log. Locking then fails, which keeps
        // that log from being deleted.
        let _log_lock = if log_dir.exists() { Some(dir.lock_own_log(&log_dir)?) } else { None };
        // After a crash, this keeps a member from starting on the remaining files, and lets the next call continue.
        Conversion { undoing: true, ..conversion }.write(path)?;

        // `is_reserved` recognizes most of Conclave's file names. These are the others to delete here.
        let unreserved = [identity::FILE.name, unfinished::FILE.name, LOG_MOVED, LOG_COPYING];
        for name in names(path).map_err(failed(path, "list it"))? {
            if is_reserved(&name) || unreserved.contains(&name.as_str()) {
                remove(&dir, &name)?;
            }
        }
        if log_dir.exists() {
            fs::remove_dir_all(log_dir).map_err(failed(path, "delete the Raft log"))?;
        }
        dir.sync()?;
    }

    // The conversion file records this member's vote on whose etcd data the cluster converts. The vote is outdated once
    // etcd runs again, so the file must be gone before the blocker.
    for name in [conversion::FILE.name, BLOCKER] {
        remove(&dir, name)?;
        dir.sync()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn every_spelling_of_a_path_in_member_is_recognized() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        assert!(is_in_member(&data, &data.join(WAL)));

        fs::create_dir_all(data.join(WAL)).unwrap();
        symlink(data.join(WAL), root.path().join("link")).unwrap();
        for (path, expected) in [
            ("link/new", true),
            ("data/../data/member/./other/", true),
            ("data/member/../wal", false),
            ("data/member-wal", false),
        ] {
            assert_eq!(is_in_member(&data, &root.path().join(path)), expected, "{path}");
        }
    }

    #[test]
    fn an_interrupted_move_of_the_log_is_finished() {
        for finished_steps in 0..4 {
            let root = tempfile::tempdir().unwrap();
            let at = |name: &str| root.path().join(name);
            let old = at("member/wal/conclave-1");
            fs::create_dir_all(&old).unwrap();
            fs::write(old.join("segment"), "entries").unwrap();
            symlink(&old, at(LOG)).unwrap();
            if finished_steps >= 1 {
                copy_durably(&old, &at(LOG_COPYING)).unwrap();
            }
            if finished_steps >= 2 {
                fs::rename(at(LOG_COPYING), at(LOG_MOVED)).unwrap();
            }
            if finished_steps >= 3 {
                fs::remove_file(at(LOG)).unwrap();
            }

            assert!(move_log_out_of_member(root.path()).unwrap());
            assert!(!move_log_out_of_member(root.path()).unwrap());
            fs::remove_dir_all(at(MEMBER)).unwrap();
            assert_eq!(names(root.path()).unwrap(), [LOG]);
            assert_eq!(fs::read(at("log/segment")).unwrap(), b"entries");
        }
    }
}
