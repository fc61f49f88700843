//! Finds space for a revert's private file.
//!
//! The file's size is unknown until it is complete, so it moves to the next directory when one has no more space.

use std::{
    env,
    fs::{self, File},
    io::{self, Read, Seek},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    vec,
};

use rustix::{
    fs::{MemfdFlags, fstatvfs, memfd_create},
    process::{geteuid, getpid},
};
use tempfile::TempPath;

use crate::failure::{Failure, code};

/// Tried after `$TMPDIR`. A reboot may empty `/tmp`. A Pod with a read-only file system has only the last one, and a
/// member's Pod also has its volume as the working directory.
const DIRECTORIES: [&str; 4] = ["/var/tmp", "/tmp", ".", "/dev/shm"];
/// A member may use the same disk. This much of its free space stays free, or half if that is less.
const SPARED_BYTES: u64 = 1 << 30;
const MAX_MEMORY_BYTES: u64 = 64 << 20;
const GROUP_AND_OTHER_WRITE: u32 = 0o022;

/// Returns the existing directories for temporary data, best first.
pub(super) fn directories() -> Vec<PathBuf> {
    let all = env::var_os("TMPDIR").map(PathBuf::from).into_iter().chain(DIRECTORIES.map(PathBuf::from));
    all.filter_map(|directory| fs::canonicalize(directory).ok()).collect()
}

/// Whether a file is likely to outlast this process. A container ends with its first process, and a Job's Pod then loses
/// its `/dev/shm`.
pub(super) fn is_lasting(path: &Path) -> bool {
    !getpid().is_init() && !path.starts_with("/dev/shm")
}

/// Fails if another user could have chosen the file's contents.
pub(super) fn check_private(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let problem = if !metadata.is_file() {
        "it is not a regular file".to_owned()
    } else if metadata.uid() != geteuid().as_raw() {
        format!("it belongs to another user, whose ID is {}", metadata.uid())
    } else if metadata.mode() & GROUP_AND_OTHER_WRITE != 0 {
        "other users may write it".to_owned()
    } else {
        return Ok(());
    };
    Err(io::Error::other(problem))
}

/// A file that is deleted when this is dropped.
struct Storage {
    file: File,
    /// `None` if the file has no name.
    path: Option<TempPath>,
    max_bytes: u64,
}

impl Storage {
    /// Without a directory, the file is in memory.
    fn create(directory: Option<&Path>, needs_name: bool) -> io::Result<Self> {
        let Some(directory) = directory else {
            let file = memfd_create("revert", MemfdFlags::CLOEXEC)?.into();
            return Ok(Self { file, path: None, max_bytes: MAX_MEMORY_BYTES });
        };
        let (file, path) = tempfile::Builder::new().prefix("conclave-revert-").tempfile_in(directory)?.into_parts();
        check_private(&file)?;

        let space = fstatvfs(&file)?;
        // A file system without a size reports no blocks.
        let free_bytes = if space.f_blocks == 0 { u64::MAX } else { space.f_bavail.saturating_mul(space.f_frsize) };
        let max_bytes = free_bytes - SPARED_BYTES.min(free_bytes / 2);
        Ok(Self { file, path: needs_name.then_some(path), max_bytes })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if offset + bytes.len() as u64 > self.max_bytes {
            return Err(io::Error::other(format!("it has space for only {} bytes", self.max_bytes)));
        }
        self.file.write_all_at(bytes, offset)
    }
}

/// A private file that is being written.
pub(super) struct Spool {
    /// The directories that have not been tried. The last entry stands for memory.
    untried: vec::IntoIter<Option<PathBuf>>,
    needs_name: bool,
    /// `None` until the first bytes arrive.
    storage: Option<Storage>,
    length: u64,
    /// Each place that was tried, with the reason for leaving it.
    attempts: Vec<String>,
}

impl Spool {
    /// Unless it `needs_name`, the file cannot outlast the process.
    pub(super) fn new(directories: Vec<PathBuf>, needs_name: bool) -> Self {
        let untried: Vec<_> = directories.into_iter().map(Some).chain([None]).collect();
        Self { untried: untried.into_iter(), needs_name, storage: None, length: 0, attempts: Vec::new() }
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let mut outcome = self.storage.as_ref().map(|storage| storage.write_at(bytes, self.length));
        while !matches!(outcome, Some(Ok(()))) {
            if let (Some(attempt), Some(Err(error))) = (self.attempts.last_mut(), &outcome) {
                *attempt += &format!(": {error}");
            }
            let Some(directory) = self.untried.next() else { return Err(unsaved(self.attempts.join("; "))) };
            self.attempts.push(directory.as_ref().map_or("memory".to_owned(), |path| path.display().to_string()));
            outcome = Some(self.move_and_append(directory.as_deref(), bytes));
        }
        self.length += bytes.len() as u64;
        Ok(())
    }

    fn move_and_append(&mut self, directory: Option<&Path>, bytes: &[u8]) -> io::Result<()> {
        let mut next = Storage::create(directory, self.needs_name)?;
        next.write_at(bytes, self.length)?;
        if let Some(Storage { file, .. }) = &mut self.storage {
            file.rewind()?;
            io::copy(&mut file.take(self.length), &mut next.file)?;
        }
        self.storage = Some(next);
        Ok(())
    }

    /// Returns the file. If it `is_kept` and has a name, it survives a power cut, and its path is returned too.
    pub(super) fn finish(self, is_kept: bool) -> io::Result<(File, Option<PathBuf>)> {
        let Storage { file, path, .. } = self.storage.ok_or(io::ErrorKind::UnexpectedEof)?;
        let Some(path) = path.filter(|_| is_kept) else { return Ok((file, None)) };
        file.sync_all()?;
        // A user may be allowed to write to a directory, but not to open it.
        if let Some(directory) = path.parent().and_then(|directory| File::open(directory).ok()) {
            directory.sync_all()?;
        }
        Ok((file, Some(path.keep()?)))
    }
}

pub(super) fn unsaved(reason: impl std::fmt::Display) -> Failure {
    Failure::new(code::ERROR, format!("cannot save the values that the revert needs: {reason}")).hint(
        "Nothing was changed. Set TMPDIR to a directory with more space, or revert longer prefixes, one at a time.",
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn a_file_that_outgrows_its_directory_moves_to_the_next_usable_one() {
        let [small, large] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut spool = Spool::new(vec![small.path().into(), "/proc".into(), large.path().into()], true);
        spool.append(b"first").unwrap();
        spool.storage.as_mut().unwrap().max_bytes = 6;
        spool.append(b" second").unwrap();

        let path = spool.finish(/* is_kept */ true).unwrap().1.unwrap();
        assert_eq!((path.parent(), fs::read(&path).unwrap()), (Some(large.path()), b"first second".to_vec()));
        assert_eq!(fs::read_dir(small.path()).unwrap().count(), 0);
    }

    #[test]
    fn memory_is_the_last_resort_and_has_a_limit() {
        let mut spool = Spool::new(vec!["/proc".into()], true);
        spool.append(b"fits").unwrap();

        let failure = spool.append(&vec![0; MAX_MEMORY_BYTES as usize]).unwrap_err();
        assert!(failure.text().contains("/proc: ") && failure.text().contains("memory: it has space"), "{failure}");
    }
}
