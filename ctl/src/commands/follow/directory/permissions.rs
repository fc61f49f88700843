//! The mode, owner and group of the files, and of the directories that `follow` creates.

use std::{
    fs::File,
    io,
    os::unix::fs::{MetadataExt, fchown},
};

use rustix::{
    fs::{Mode, Stat, fchmod, fstat, mkdirat},
    io::Errno,
    process::{getegid, geteuid},
};

use super::paths::open_directory;

#[derive(Clone, Copy)]
pub(super) struct Permissions {
    mode: u32,
    owner: Option<u32>,
    /// The directory's group, if it has the setgid bit. Staged files do not inherit it if the bit was set later.
    group: Option<u32>,
}

impl Permissions {
    pub(super) fn read(root: &File, mode: u32, owner: Option<u32>) -> io::Result<Self> {
        let root = root.metadata()?;
        Ok(Self { mode, owner, group: Mode::from_raw_mode(root.mode()).contains(Mode::SGID).then_some(root.gid()) })
    }

    pub(super) fn are_those_of(self, stat: &Stat) -> bool {
        stat.st_mode & 0o777 == self.mode && self.is_owned_by(stat.st_uid, stat.st_gid)
    }

    /// Fails with the difference and its remedy if a new file would have other readers than this one.
    pub(super) fn compare(self, stat: &Stat) -> Result<(), String> {
        let mode = stat.st_mode & 0o7777;
        let has_group_rights = (mode >> 3) & 0o7 != mode & 0o7;
        if mode != self.mode {
            Err(format!("the mode {mode:04o}; use --mode={mode:04o}"))
        } else if stat.st_uid != self.owner.unwrap_or_else(|| geteuid().as_raw()) {
            Err(format!("the owner {0}; use --owner={0}", stat.st_uid))
        } else if has_group_rights && stat.st_gid != self.group.unwrap_or_else(|| getegid().as_raw()) {
            Err(format!("the group {}; give the directory that group and the setgid bit", stat.st_gid))
        } else {
            Ok(())
        }
    }

    pub(super) fn give_to_file(self, file: &File) -> io::Result<()> {
        self.set_owner(file)?;
        Ok(fchmod(file, Mode::from_raw_mode(self.mode))?)
    }

    /// Lets the readers of the files into a directory, and takes no right away.
    pub(super) fn widen_directory(self, directory: &File) -> io::Result<()> {
        self.set_owner(directory)?;
        let current = fstat(directory)?.st_mode & 0o7777;
        let wanted = current | directory_mode(self.mode) | self.group.map_or(0, |_| Mode::SGID.bits());
        if wanted != current {
            fchmod(directory, Mode::from_raw_mode(wanted))?;
        }
        Ok(())
    }

    fn is_owned_by(self, owner: u32, group: u32) -> bool {
        self.owner.is_none_or(|wanted| wanted == owner) && self.group.is_none_or(|wanted| wanted == group)
    }

    fn set_owner(self, file: &File) -> io::Result<()> {
        let found = file.metadata()?;
        if self.is_owned_by(found.uid(), found.gid()) {
            return Ok(());
        }
        fchown(file, self.owner, self.group).map_err(|error| {
            let owner = self.owner.map(|owner| format!("the owner {owner}"));
            let group = self.group.map(|group| format!("the directory's group {group}"));
            let wanted: Vec<_> = owner.into_iter().chain(group).collect();
            io::Error::other(format!("cannot give a file {}: {error}", wanted.join(" and ")))
        })
    }
}

/// Users that may read the files may list and enter the directories.
pub(super) fn directory_mode(file_mode: u32) -> u32 {
    let read_bits = file_mode & 0o044;
    0o700 | read_bits | (read_bits >> 2)
}

/// Ignores the umask, and keeps the bit by which files inherit the directory's group.
pub(super) fn set_directory_mode(directory: &File, mode: u32) -> Result<(), Errno> {
    let current = fstat(directory)?.st_mode;
    if current & 0o777 == mode { Ok(()) } else { fchmod(directory, Mode::from_raw_mode((current & 0o7000) | mode)) }
}

/// Opens a directory, which is created with `mode` if it is missing.
pub(super) fn make_directory(parent: &File, name: &[u8], mode: u32) -> Result<File, Errno> {
    match mkdirat(parent, name, Mode::from_raw_mode(mode)) {
        Err(Errno::EXIST) => open_directory(parent, name),
        made => {
            let directory = made.and_then(|()| open_directory(parent, name))?;
            set_directory_mode(&directory, mode).map(|()| directory)
        }
    }
}
