//! Gives the files that root creates in a data directory to the directory's owner.
//!
//! A member usually runs as a service user, while an administrator runs `conclavectl` as root. The member could not
//! open the files that root created, and so could not start. Each procedure that leaves files for a member therefore
//! holds an [`OwnerGuard`], which changes their owner when the procedure ends, whether it succeeded or failed.
//!
//! # Invariants
//!
//! - *No file outside the directory changes its owner.* Symbolic links in the directory are not followed, and files
//!   with a second hard link are skipped. Each file is opened relative to its open parent, and is then examined and
//!   changed through that descriptor, so replacing it with a link in between has no effect.
//! - *Unrelated files keep their owner*, such as `lost+found` or a backup that root stored next to the member's files.

use std::{
    ffi::CStr,
    fs::File,
    io,
    os::unix::fs::{MetadataExt, fchown},
    path::Path,
};

use rustix::fs::{Dir, Mode, OFlags, openat};

const ROOT_UID: u32 = 0;

/// The entries of a data directory that an offline procedure may create or write to (`conclave_node::datadir`).
const MEMBER_FILES: &[&CStr] = &[
    c"archive",
    c"ballast",
    c"identity",
    c"identity.copy",
    c"known-peers",
    c"known-peers.copy",
    c"kv",
    c"log",
    c"log.new",
    c"members",
    c"proxy",
    c"unfinished",
];

/// When dropped, gives the member's root-owned files to the user and group of the data directory.
///
/// Drop it after the store is closed, because RocksDB may create files until then.
///
/// A file whose owner cannot be changed is skipped. Root may lack that right, for example in a container without
/// `CAP_CHOWN`, and the data that the procedure wrote is valid all the same.
pub(crate) struct OwnerGuard {
    data_dir: File,
    uid: u32,
    gid: u32,
}

impl OwnerGuard {
    /// Returns `None` unless this process runs as root and `path` belongs to another user.
    pub(crate) fn if_needed(path: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let data_dir = File::open(path).ok()?;
        let metadata = data_dir.metadata().ok()?;
        if metadata.uid() == ROOT_UID {
            return None;
        }
        Some(Self { data_dir, uid: metadata.uid(), gid: metadata.gid() })
    }

    /// Changes the owner of the entry `name` in `parent`, and of everything below it. Fails for a symbolic link.
    fn chown_tree(&self, parent: &File, name: &CStr) -> io::Result<()> {
        // Without `NONBLOCK`, opening a named pipe would wait for a writer.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(openat(parent, name, flags, Mode::empty())?);
        let metadata = file.metadata()?;

        if metadata.is_dir() {
            for entry in Dir::read_from(&file)? {
                let entry = entry?;
                if ![c".", c"..", c"lost+found"].contains(&entry.file_name()) {
                    let _ = self.chown_tree(&file, entry.file_name());
                }
            }
        }

        let is_only_here = metadata.is_dir() || (metadata.is_file() && metadata.nlink() == 1);
        if is_only_here && metadata.uid() == ROOT_UID {
            fchown(&file, Some(self.uid), Some(self.gid))?;
            file.sync_all()?;
        }
        Ok(())
    }
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        for name in MEMBER_FILES {
            let _ = self.chown_tree(&self.data_dir, name);
        }
    }
}
