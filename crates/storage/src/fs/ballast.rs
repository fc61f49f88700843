//! The ballast file, which reserves disk space and holds no data.

use std::{
    fs::{File, OpenOptions},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use rustix::fs::FallocateFlags;

/// The file's name in the data directory.
pub const FILE: &str = "ballast";
/// The magic number of tmpfs (`linux/magic.h`), where a ballast would consume memory.
const TMPFS: i64 = 0x0102_1994;

/// A data directory's ballast, which may not currently exist.
#[derive(Clone, Debug)]
pub struct Ballast(PathBuf);

impl Ballast {
    pub fn of(dir: &Path) -> Self {
        Self(dir.join(FILE))
    }

    /// Returns the file's size, or 0 if there is none.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        std::fs::metadata(&self.0).map_or(0, |meta| meta.len())
    }

    /// Deletes the file. Returns whether it existed.
    pub fn release(&self) -> bool {
        std::fs::remove_file(&self.0).is_ok()
    }

    /// Reserves `bytes` unless already reserved, and returns whether it created the file. Does nothing if the file
    /// system cannot preallocate.
    pub fn make(&self, bytes: u64) -> bool {
        if bytes == 0 || self.bytes() == bytes || self.is_in_memory() {
            return false;
        }
        // Remove a file of another size, or one left incomplete by a crash.
        self.release();
        let created = self.reserve(bytes);
        if created.is_err() {
            self.release();
        }
        created.is_ok()
    }

    fn reserve(&self, bytes: u64) -> std::io::Result<()> {
        let file: File = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.0)?;
        Ok(rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?)
    }

    fn is_in_memory(&self) -> bool {
        let dir = self.0.parent().unwrap_or(&self.0);
        rustix::fs::statfs(dir).is_ok_and(|found| found.f_type == TMPFS)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn ballast_reserves_space_until_released() {
        let temp = tempfile::tempdir().expect("create a directory");
        let ballast = Ballast::of(temp.path());
        assert!(!ballast.release(), "a missing ballast is not released");
        if ballast.is_in_memory() {
            assert!(!ballast.make(1 << 20));
            return;
        }
        assert!(!ballast.make(0) && ballast.make(1 << 20), "made");
        let blocks = std::fs::metadata(temp.path().join(FILE)).expect("it was made").blocks() * 512;
        assert!(blocks >= 1 << 20, "it holds {blocks} bytes, and is not only a size");
        assert!(!ballast.make(1 << 20), "a ballast of the right size is not made again");
        assert!(ballast.make(2 << 20), "a ballast of another size is made again");
        assert!(ballast.release() && !ballast.release());
    }
}
