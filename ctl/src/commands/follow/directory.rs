//! Writes a batch of files into the directory.
//!
//! New contents are first *staged* in [`STATE_DIRECTORY`], so a full disk leaves the old files as they are. Then obsolete
//! files are removed, and the staged ones are renamed into place.
//!
//! *Invariants*
//!
//! - Only a regular file or an empty directory that the [`Ledger`] claims is ever replaced or removed.
//! - Every path is opened one component at a time, and no link is followed.
//! - After an error, the value must be dropped. [`Directory::open`] and a complete batch repair any state.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use bytes::Bytes;
use rustix::{
    fs::{
        AtFlags, Dir, FileType, Mode, OFlags, RenameFlags, Stat, fchmod, fstat, mkdirat, openat, renameat,
        renameat_with, statat, syncfs, unlinkat,
    },
    io::Errno,
};

use super::{
    ledger::{Ledger, ROOT, open_private},
    wanted::{Batch, parents},
};
use crate::print::quote;

/// Holds the ledger, the locks and the staged files.
pub(super) const STATE_DIRECTORY: &str = ".conclave-follow";
const FOLLOWER_LOCK: &str = "lock";
const COMMAND_LOCK: &str = "command";
const STAGED_PREFIX: &str = "staged-";
/// Up to this many files are synced one by one. For more, one sync of the whole file system is quicker.
const MAX_SEPARATE_SYNCS: usize = 32;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A predecessor that was just killed needs a moment to exit.
const FOLLOWER_LOCK_POLLS: u32 = 100;
/// A predecessor's command is killed after 2 s.
const COMMAND_LOCK_POLLS: u32 = 1_000;

/// The errors that concern one name, and not the whole directory.
const ERRORS_OF_A_NAME: [Errno; 10] = [
    Errno::EXIST,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::LOOP,
    Errno::XDEV,
    Errno::ACCESS,
    Errno::PERM,
    Errno::NAMETOOLONG,
    Errno::INVAL,
    Errno::ILSEQ,
];

pub(super) struct Directory {
    path: PathBuf,
    root: File,
    state: File,
    lock: File,
    ledger: Ledger,
    mode: u32,
    /// The directory's group, if it has the setgid bit. Staged files do not inherit it if the bit was set later.
    group: Option<u32>,
    /// Whether a batch has been applied. Permissions are corrected only by the first, so that the command may change them.
    is_settled: bool,
}

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) has_changed: bool,
    /// The names that could not be written, with the reason.
    pub(super) skipped: BTreeMap<Bytes, String>,
    /// Whether one of them could be a file, and does not have its key's value.
    pub(super) is_blocked: bool,
}

/// The entry that the directory has under a name.
enum Found {
    /// No entry, or only one that the batch may remove.
    Vacant,
    /// A claimed file, and the directory that it is in.
    Own(File, Stat),
    Obstacle(Errno),
}

impl Directory {
    pub(super) fn open(path: &Path, mode: u32, prefix: &Bytes) -> io::Result<Self> {
        let is_new = !path.exists();
        fs::create_dir_all(path)?;
        let root = File::open(path)?;
        if is_new {
            set_directory_mode(&root, directory_mode(mode))?;
        }
        let state = make_directory(&root, STATE_DIRECTORY.as_bytes(), 0o700)
            .map_err(|errno| failed("open", STATE_DIRECTORY.as_bytes(), errno))?;

        let lock = open_private(&state, FOLLOWER_LOCK, OFlags::RDWR)?;
        if !wait_for_lock(&lock, FOLLOWER_LOCK_POLLS)? {
            return Err(io::Error::other("another `conclavectl follow` is using it"));
        }
        // If this runs out, the holder is a daemon that the command left behind.
        wait_for_lock(&open_private(&state, COMMAND_LOCK, OFlags::RDWR)?, COMMAND_LOCK_POLLS)?;
        remove_staged(&state)?;

        let mut ledger = Ledger::open(&state, prefix)?;
        ledger.claim(is_new.then_some(ROOT))?;
        Ok(Self { path: path.to_owned(), root, state, lock, ledger, mode, group: None, is_settled: false })
    }

    /// Returns a locked, empty file for the command's standard input. If this process is killed, the command keeps the
    /// lock until it has ended, and the next `follow` waits for that before it changes a file.
    pub(super) fn lock_for_command(&self) -> io::Result<File> {
        let file = open_private(&self.state, COMMAND_LOCK, OFlags::RDWR)?;
        wait_for_lock(&file, 1)?;
        Ok(file)
    }

    pub(super) fn apply(&mut self, batch: &Batch) -> io::Result<Outcome> {
        let (held, named) = (self.lock.metadata()?, fs::metadata(self.path.join(STATE_DIRECTORY).join(FOLLOWER_LOCK)));
        if !named.is_ok_and(|named| (named.dev(), named.ino()) == (held.dev(), held.ino())) {
            return Err(io::Error::other("it was moved or removed"));
        }
        let root = self.root.metadata()?;
        self.group = Mode::from_raw_mode(root.mode()).contains(Mode::SGID).then_some(root.gid());
        if !self.is_settled {
            self.widen_directories()?;
        }

        let mut outcome = Outcome::default();
        let mut writes = Vec::new();
        for (name, content) in batch.files.iter().filter_map(|(name, content)| Some((name, content.as_ref()?))) {
            match self.look(name)? {
                Found::Own(parent, stat) if self.is_current(&parent, name, &stat, content) => {}
                Found::Own(..) => writes.push((name, content, /* is_new */ false)),
                Found::Vacant => writes.push((name, content, true)),
                Found::Obstacle(errno) => self.skip(name, content, errno, &mut outcome)?,
            }
        }

        let staged = self.stage(writes.iter().map(|(_, content, _)| *content));
        if let Err(error) = staged.and_then(|()| self.ledger.claim(writes.iter().map(|(name, ..)| &name[..]))) {
            // The application may need the space.
            remove_staged(&self.state)?;
            return Err(error);
        }
        outcome.has_changed = self.remove_obsolete(batch)?;
        for (number, (name, content, is_new)) in writes.into_iter().enumerate() {
            let staged = format!("{STAGED_PREFIX}{number}");
            let Err(error) = self.put_in_place(&staged, name, is_new) else {
                outcome.has_changed = true;
                continue;
            };
            // An old file that cannot be replaced is of another revision, so it cannot be skipped.
            let errno = Errno::from_io_error(&error).filter(|errno| is_new && ERRORS_OF_A_NAME.contains(errno));
            self.skip(name, content, errno.ok_or_else(|| failed("write", name, error))?, &mut outcome)?;
            unlinkat(&self.state, staged, AtFlags::empty())?;
        }

        self.ledger.compact(&self.state)?;
        self.is_settled = true;
        Ok(outcome)
    }

    fn skip(&mut self, name: &Bytes, content: &[u8], errno: Errno, outcome: &mut Outcome) -> io::Result<()> {
        let is_impossible = matches!(errno, Errno::NAMETOOLONG | Errno::INVAL | Errno::ILSEQ);
        // Another program's file with the right content does no harm yet. It is not claimed, so it is never removed.
        let is_equal = self.open_parent(name).is_ok_and(|parent| has_content(&parent, name, content));
        outcome.is_blocked |= !is_impossible && !is_equal;

        let reason = match errno {
            Errno::EXIST | Errno::ISDIR | Errno::NOTDIR | Errno::LOOP => {
                "a file, link or directory that `follow` did not write is in its way; move that away".to_owned()
            }
            other => other.to_string(),
        };
        outcome.skipped.insert(name.clone(), reason);
        self.ledger.release(name)
    }

    /// Opens the directory that contains `name`.
    fn open_parent(&self, name: &[u8]) -> Result<File, Errno> {
        let root = open_directory(&self.root, b".")?;
        parents(name).try_fold(root, |above, parent| open_directory(&above, last_component(parent)))
    }

    fn look(&self, name: &[u8]) -> io::Result<Found> {
        let claims = &self.ledger.claims;
        let entry = self.open_parent(name).and_then(|parent| {
            statat(&parent, last_component(name), AtFlags::SYMLINK_NOFOLLOW).map(|stat| (parent, stat))
        });
        Ok(match entry {
            Ok((parent, stat)) => match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile if claims.contains(name) => Found::Own(parent, stat),
                FileType::Directory if claims.contains(&as_directory(name)) => Found::Vacant,
                _ => Found::Obstacle(Errno::EXIST),
            },
            Err(Errno::NOENT) => Found::Vacant,
            Err(Errno::NOTDIR) if parents(name).any(|parent| claims.contains(parent)) => Found::Vacant,
            Err(errno @ (Errno::NOTDIR | Errno::LOOP)) => Found::Obstacle(errno),
            Err(errno) if ERRORS_OF_A_NAME.contains(&errno) && !claims.contains(name) => Found::Obstacle(errno),
            Err(errno) => return Err(failed("read", name, errno)),
        })
    }

    fn is_current(&self, parent: &File, name: &[u8], stat: &Stat, content: &[u8]) -> bool {
        let has_permissions = stat.st_mode & 0o777 == self.mode && self.group.is_none_or(|group| group == stat.st_gid);
        (self.is_settled || has_permissions) && has_content(parent, name, content)
    }

    /// Writes and syncs the contents, so that a power failure after a rename cannot leave an empty file.
    fn stage<'a>(&self, contents: impl ExactSizeIterator<Item = &'a Bytes>) -> io::Result<()> {
        let syncs_each = contents.len() <= MAX_SEPARATE_SYNCS;
        for (number, content) in contents.enumerate() {
            let mut file =
                open_private(&self.state, &format!("{STAGED_PREFIX}{number}"), OFlags::WRONLY | OFlags::EXCL)?;
            file.write_all(content)?;
            self.set_group(&file)?;
            fchmod(&file, Mode::from_raw_mode(self.mode))?;
            if syncs_each {
                file.sync_all()?;
            }
        }
        if syncs_each { Ok(()) } else { Ok(syncfs(&self.state)?) }
    }

    /// Removes the files that have no key, and the directories that this empties. Returns whether a file was removed.
    fn remove_obsolete(&mut self, batch: &Batch) -> io::Result<bool> {
        let claims = &self.ledger.claims;
        let mut obsolete = BTreeSet::new();
        for (name, _) in batch.files.iter().filter(|(_, content)| content.is_none()) {
            obsolete.extend(parents(name).map(as_directory).chain([name.clone()]).filter(|name| claims.contains(name)));
        }
        if batch.is_complete {
            obsolete.extend(claims.iter().filter(|name| *name != ROOT && !batch.files.contains_key(*name)).cloned());
        }

        let mut has_removed = false;
        // In this order, a directory follows its files.
        for name in obsolete.iter().rev() {
            if let Some(path) = name.strip_suffix(b"/") {
                let parent = self.open_parent(path);
                let removed = parent.and_then(|parent| unlinkat(parent, last_component(path), AtFlags::REMOVEDIR));
                if !matches!(removed, Ok(()) | Err(Errno::NOENT | Errno::NOTDIR)) {
                    continue;
                }
            } else if let Found::Own(parent, _) = self.look(name)? {
                unlinkat(parent, last_component(name), AtFlags::empty())
                    .map_err(|errno| failed("remove", name, errno))?;
                has_removed = true;
            }
            self.ledger.release(name)?;
        }
        Ok(has_removed)
    }

    fn put_in_place(&mut self, staged: &str, name: &[u8], is_new: bool) -> io::Result<()> {
        let mut directory = open_directory(&self.root, b".")?;
        for parent in parents(name) {
            directory = match open_directory(&directory, last_component(parent)) {
                Err(Errno::NOENT) => {
                    self.ledger.claim([&as_directory(parent)[..]])?;
                    make_directory(&directory, last_component(parent), directory_mode(self.mode))?
                }
                opened => opened?,
            };
        }

        let flags = if is_new { RenameFlags::NOREPLACE } else { RenameFlags::empty() };
        match renameat_with(&self.state, staged, &directory, last_component(name), flags) {
            // Some file systems, such as NFS, have no flags.
            Err(Errno::INVAL | Errno::NOSYS) => Ok(renameat(&self.state, staged, &directory, last_component(name))?),
            renamed => Ok(renamed?),
        }
    }

    fn set_group(&self, file: &File) -> io::Result<()> {
        match self.group {
            Some(group) if file.metadata()?.gid() != group => fchown(file, None, Some(group)).map_err(|error| {
                io::Error::other(format!("cannot give a file the directory's group {group}: {error}"))
            }),
            _ => Ok(()),
        }
    }

    /// Lets the readers of a wider `--mode` or a new group into the directories that an earlier run created.
    fn widen_directories(&self) -> io::Result<()> {
        for name in self.ledger.claims.iter().filter(|name| name.ends_with(b"/")) {
            // The last component of `a/` is empty, so its parent is `a`.
            let Ok(directory) = self.open_parent(if name == ROOT { b"" } else { name }) else { continue };
            self.set_group(&directory)?;
            let current = fstat(&directory)?.st_mode & 0o7777;
            let wanted = current | directory_mode(self.mode) | self.group.map_or(0, |_| Mode::SGID.bits());
            if wanted != current {
                fchmod(&directory, Mode::from_raw_mode(wanted))?;
            }
        }
        Ok(())
    }
}

/// Returns whether `name` is a regular file with this content. Nothing else is opened.
fn has_content(parent: &File, name: &[u8], content: &[u8]) -> bool {
    let is_candidate = statat(parent, last_component(name), AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|stat| {
        FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
            && usize::try_from(stat.st_size) == Ok(content.len())
    });
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut found = Vec::new();
    is_candidate
        && openat(parent, last_component(name), flags, Mode::empty())
            .is_ok_and(|file| File::from(file).read_to_end(&mut found).is_ok() && found == content)
}

fn last_component(name: &[u8]) -> &[u8] {
    name.rsplit(|byte| *byte == b'/').next().unwrap_or(name)
}

/// Returns the ledger's name for a directory.
fn as_directory(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Users that may read the files may list and enter the directories.
fn directory_mode(file_mode: u32) -> u32 {
    let read_bits = file_mode & 0o044;
    0o700 | read_bits | (read_bits >> 2)
}

/// Ignores the umask, and keeps the bit by which files inherit the directory's group.
fn set_directory_mode(directory: &File, mode: u32) -> Result<(), Errno> {
    let current = fstat(directory)?.st_mode;
    if current & 0o777 == mode { Ok(()) } else { fchmod(directory, Mode::from_raw_mode((current & 0o7000) | mode)) }
}

fn open_directory(parent: &File, name: &[u8]) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty()).map(File::from)
}

/// Opens a directory, which is created with `mode` if it is missing.
fn make_directory(parent: &File, name: &[u8], mode: u32) -> Result<File, Errno> {
    match mkdirat(parent, name, Mode::from_raw_mode(mode)) {
        Err(Errno::EXIST) => open_directory(parent, name),
        made => {
            let directory = made.and_then(|()| open_directory(parent, name))?;
            set_directory_mode(&directory, mode).map(|()| directory)
        }
    }
}

fn remove_staged(state: &File) -> io::Result<()> {
    for entry in Dir::read_from(state)? {
        let entry = entry?;
        if entry.file_name().to_bytes().starts_with(STAGED_PREFIX.as_bytes()) {
            unlinkat(state, entry.file_name(), AtFlags::empty())?;
        }
    }
    Ok(())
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

fn failed(action: &str, name: &[u8], error: impl Into<io::Error>) -> io::Error {
    io::Error::other(format!("cannot {action} {}: {}", quote(name), error.into()))
}
