//! The file operations available to the log. The trait is implemented here for the real disk, and in the test crate for
//! a simulated one that loses or tears unsynced data.
//!
//! # Invariants
//!
//! - The log uses no other file access, so the torture tests, which crash at every call of the trait, miss none.

pub mod ballast;
pub mod removal;

use std::{
    fs::{File, OpenOptions},
    io,
    num::NonZeroU64,
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Advice, FallocateFlags},
    io::Errno,
};

use self::ballast::Ballast;

/// Byte-level access to the files of one directory. Names are plain file names.
pub trait LogIo: Send + Sync + 'static {
    type File: Send + Sync + 'static;

    /// Names of the regular files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes a new, empty file; an existing one is an error.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn unlink(&self, name: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;

    fn len(&self, file: &Self::File) -> io::Result<u64>;
    /// Fills the whole buffer, or fails.
    fn read_at(&self, file: &Self::File, offset: u64, buf: &mut [u8]) -> io::Result<()>;
    /// Writes the whole buffer, or fails; the file grows when needed. Durable only after [`LogIo::sync_data`].
    fn write_at(&self, file: &Self::File, offset: u64, buf: &[u8]) -> io::Result<()>;
    /// Syncs the file's data and the metadata needed to read it. Never retry after a failure: the kernel may have
    /// dropped the dirty pages and would then report success.
    fn sync_data(&self, file: &Self::File) -> io::Result<()>;

    /// Extends the file over `bytes` without writing them: they are reserved and read as zeros. Durable only after
    /// [`LogIo::sync_data`]. Returns false if the file system cannot do that.
    fn allocate(&self, _file: &Self::File, _bytes: Range<u64>) -> io::Result<bool> {
        Ok(false)
    }

    /// Hints that these bytes will not be read soon. Linux evicts clean pages, and starts to write back dirty ones.
    fn uncache(&self, _file: &Self::File, _bytes: Range<u64>) {}

    /// Releases reserved space on a full disk. Returns whether any was freed, making a retry worthwhile.
    fn release_reserve(&self) -> bool {
        false
    }
}

/// A directory on the real disk.
#[derive(Debug)]
pub struct RealIo {
    dir: PathBuf,
    ballast: Option<Ballast>,
    /// Opens files read-only.
    read_only: bool,
    /// Skips syncs.
    unsynced: bool,
    /// Deletes files gradually, because they are large and their space is not urgently needed.
    large: bool,
}

impl RealIo {
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ballast: None, read_only: false, unsynced: false, large: false }
    }

    /// Opens files read-only, so that the kernel rejects writes.
    #[must_use]
    pub fn read_only(dir: &Path) -> Self {
        Self { read_only: true, ..Self::new(dir) }
    }

    /// Frees the space of deleted files in small steps.
    #[must_use]
    pub fn of_large_files(self) -> Self {
        Self { large: true, ..self }
    }

    /// Makes syncs no-ops (`--unsafe-no-fsync`). Writes then survive a process crash but not a machine crash.
    #[must_use]
    pub fn without_sync(self) -> Self {
        Self { unsynced: true, ..self }
    }

    /// Sets the *ballast*, a file that reserves space. [`LogIo::release_reserve`] releases it when the disk is full.
    #[must_use]
    pub fn with_ballast(self, ballast: Ballast) -> Self {
        Self { ballast: Some(ballast), ..self }
    }
}

/// The log holds everything that clients wrote, so only the member's own user may read it.
const FILE_MODE: u32 = 0o600;

/// Maximum bytes per write call. The kernel sizes cache pages by the write that created them, and later writes and
/// syncs visit every block of a touched page. Zero-filling in 1 MiB pages costs a fifth of the log's CPU time.
const CHUNK_BYTES: usize = 64 << 10;

impl LogIo for RealIo {
    type File = File;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).mode(FILE_MODE).open(self.dir.join(name))
    }

    fn open(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(!self.read_only).open(self.dir.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        let path = self.dir.join(name);
        if self.large { removal::remove_file(&path) } else { std::fs::remove_file(path) }
    }

    fn sync_dir(&self) -> io::Result<()> {
        if self.unsynced {
            return Ok(());
        }
        Ok(rustix::fs::fsync(File::open(&self.dir)?)?)
    }

    fn len(&self, file: &File) -> io::Result<u64> {
        Ok(file.metadata()?.len())
    }

    fn read_at(&self, file: &File, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        file.read_exact_at(buf, offset)
    }

    fn write_at(&self, file: &File, offset: u64, buf: &[u8]) -> io::Result<()> {
        (offset..)
            .step_by(CHUNK_BYTES)
            .zip(buf.chunks(CHUNK_BYTES))
            .try_for_each(|(offset, chunk)| file.write_all_at(chunk, offset))
    }

    /// Makes exactly one system call. The standard library would retry if interrupted.
    fn sync_data(&self, file: &File) -> io::Result<()> {
        if self.unsynced {
            return Ok(());
        }
        Ok(rustix::fs::fdatasync(file)?)
    }

    fn allocate(&self, file: &File, bytes: Range<u64>) -> io::Result<bool> {
        match rustix::fs::fallocate(file, FallocateFlags::empty(), bytes.start, bytes.end - bytes.start) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn uncache(&self, file: &File, bytes: Range<u64>) {
        if let Some(length) = NonZeroU64::new(bytes.end - bytes.start) {
            let _ = rustix::fs::fadvise(file, bytes.start, Some(length), Advice::DontNeed);
        }
    }

    fn release_reserve(&self) -> bool {
        self.ballast.as_ref().is_some_and(Ballast::release)
    }
}
