//! Opens the entries of the directory one component at a time, and follows no link.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
};

use bytes::Bytes;
use rustix::{
    fs::{Mode, OFlags, Stat, fsync, openat},
    io::Errno,
};

use crate::{commands::follow::wanted::parents, print::quote};

pub(super) fn open_directory(parent: &File, name: &[u8]) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty()).map(File::from)
}

/// Opens the directory that contains `name`. The last component of `a/` is empty, so its parent is `a`.
pub(super) fn open_parent(root: &File, name: &[u8]) -> Result<File, Errno> {
    let root = open_directory(root, b".")?;
    parents(name).try_fold(root, |above, parent| open_directory(&above, last_component(parent)))
}

/// Opens the last component of `name` for reading.
pub(super) fn open_file(parent: &File, name: &[u8]) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    openat(parent, last_component(name), flags, Mode::empty()).map(File::from)
}

/// Returns whether the regular file that `stat` describes has this content.
pub(super) fn has_content(parent: &File, name: &[u8], stat: &Stat, content: &[u8]) -> bool {
    let mut found = Vec::new();
    usize::try_from(stat.st_size) == Ok(content.len())
        && open_file(parent, name).is_ok_and(|mut file| file.read_to_end(&mut found).is_ok() && found == content)
}

/// Returns once the changes of the directory's entries would survive a power failure.
pub(super) fn sync_directory(directory: &File) -> io::Result<()> {
    match fsync(directory) {
        // Some file systems, such as CIFS, sync no directories.
        Err(Errno::INVAL) => Ok(()),
        synced => Ok(synced?),
    }
}

/// Syncs each directory that contains one of the files or directories, unless it has been removed too.
pub(super) fn sync_parents<'a>(root: &File, names: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
    let parent = |name: &'a [u8]| {
        let name = name.strip_suffix(b"/").unwrap_or(name);
        &name[..name.len() - last_component(name).len()]
    };
    let directories: BTreeSet<_> = names.into_iter().map(parent).collect();
    directories.into_iter().flat_map(|name| open_parent(root, name)).try_for_each(|found| sync_directory(&found))
}

pub(super) fn last_component(name: &[u8]) -> &[u8] {
    name.rsplit(|byte| *byte == b'/').next().unwrap_or(name)
}

/// Returns the ledger's name for a directory.
pub(super) fn as_directory(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

pub(super) fn failed(action: &str, name: &[u8], error: impl Into<io::Error>) -> io::Error {
    io::Error::other(format!("cannot {action} {}: {}", quote(name), describe(&error.into())))
}

pub(super) fn describe(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::CrossesDevices {
        return "it is below a mount point inside --dir, and no file can be renamed across one; give that directory \
                a follower and a prefix of its own"
            .to_owned();
    }
    error.to_string()
}
