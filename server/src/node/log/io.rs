//! The file operations that the log is allowed to use. A trait, because two disks exist: the machine's, here, and the
//! simulated one of the test crate, which loses and tears whatever was not synced.
//!
//! Every call is one step at which a machine can die; the torture tests crash at each of them. So the list is short and
//! nothing else in this room touches a file.

use std::{
    fs::{File, OpenOptions},
    io,
    num::NonZeroU64,
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::Advice;

use crate::{node::space::Ballast, removal};

/// Byte-level access to the files of **one** folder; names are plain file names in it.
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
    /// Makes the file's bytes, and its length as far as reading them back needs it, durable. A failure is final: the
    /// kernel may have dropped the dirty pages and would report success the next time, so nobody may call it again.
    fn sync_data(&self, file: &Self::File) -> io::Result<()>;

    /// Advice: these bytes are synced and not read again soon, so their memory is of more use to others.
    fn uncache(&self, _file: &Self::File, _bytes: Range<u64>) {}

    /// The disk is full: lets go what was held back for that. Whether there was anything, and another try is worth it.
    fn make_room(&self) -> bool {
        false
    }
}

/// A folder on the machine's disk.
#[derive(Debug)]
pub struct RealIo {
    dir: PathBuf,
    ballast: Option<Ballast>,
    /// Files are opened for reading alone.
    only_look: bool,
    /// What is to be synced is left to the kernel.
    unsynced: bool,
    /// Files are large, and nobody waits for their space.
    large: bool,
}

impl RealIo {
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ballast: None, only_look: false, unsynced: false, large: false }
    }

    /// A folder in which nothing may change: a write is refused by the kernel.
    #[must_use]
    pub fn to_look(dir: &Path) -> Self {
        Self { only_look: true, ..Self::new(dir) }
    }

    /// A folder of large files, whose space comes back in small steps.
    #[must_use]
    pub(in crate::node) fn of_large_files(self) -> Self {
        Self { large: true, ..self }
    }

    /// Syncs nothing, and says that it did: `--unsafe-no-fsync`. What is written survives the process and not the machine.
    #[must_use]
    pub(in crate::node) fn without_sync(self) -> Self {
        Self { unsynced: true, ..self }
    }

    /// With something to let go when the disk is full.
    #[must_use]
    pub(in crate::node) fn with_ballast(self, ballast: Ballast) -> Self {
        Self { ballast: Some(ballast), ..self }
    }
}

/// The log holds everything that clients wrote, so only the member's own user may read it.
const FILE_MODE: u32 = 0o600;

/// The kernel caches a file in pages as large as the writes that made it, and each later write and sync looks at all blocks of the
/// page that it touches. With the zeros of a segment in pages of a megabyte that was a fifth of the log's CPU.
const PIECE: usize = 64 << 10;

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
        OpenOptions::new().read(true).write(!self.only_look).open(self.dir.join(name))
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
            .step_by(PIECE)
            .zip(buf.chunks(PIECE))
            .try_for_each(|(offset, piece)| file.write_all_at(piece, offset))
    }

    /// Calls the kernel once: the standard library's own call would try again when interrupted.
    fn sync_data(&self, file: &File) -> io::Result<()> {
        if self.unsynced {
            return Ok(());
        }
        Ok(rustix::fs::fdatasync(file)?)
    }

    fn uncache(&self, file: &File, bytes: Range<u64>) {
        if let Some(length) = NonZeroU64::new(bytes.end - bytes.start) {
            let _ = rustix::fs::fadvise(file, bytes.start, Some(length), Advice::DontNeed);
        }
    }

    fn make_room(&self) -> bool {
        self.ballast.as_ref().is_some_and(Ballast::let_go)
    }
}
