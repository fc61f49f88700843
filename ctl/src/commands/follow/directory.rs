//! Writes a batch of files into the directory.
//!
//! New contents are first *staged* in the state directory, so a full disk leaves the old files as they are. Then obsolete
//! files are removed, and the staged ones are renamed into place.
//!
//! *Invariants*
//!
//! - Only a regular file or an empty directory that the [`Ledger`] claims is ever replaced or removed.
//! - An existing file is claimed only if it equals the file that would be written.
//! - After an error, the value must be dropped. [`Directory::open`] and a complete batch repair any state.

mod archive;
mod paths;
mod permissions;
mod state_directory;
mod trial;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
};

use bytes::Bytes;
use rustix::{
    fs::{AtFlags, FileType, OFlags, RenameFlags, Stat, renameat, renameat_with, statat, syncfs, unlinkat},
    io::Errno,
};

use super::{
    ledger::{Ledger, ROOT, open_private},
    wanted::{Batch, parents},
};
use paths::{as_directory, describe, failed, has_content, last_component, open_directory, open_parent, sync_parents};
use permissions::{Permissions, directory_mode, make_directory, set_directory_mode};
pub(super) use state_directory::STATE_DIRECTORIES;
use state_directory::{STAGED_PREFIX, StateDirectory};

/// Up to this many files are synced one by one. For more, one sync of the whole file system is usually quicker, although
/// it also waits for the writes of all other programs.
const MAX_SEPARATE_SYNCS: usize = 256;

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

#[derive(Clone)]
pub(super) struct Settings {
    pub(super) path: PathBuf,
    pub(super) prefix: Bytes,
    pub(super) mode: u32,
    pub(super) owner: Option<u32>,
    /// Whether each batch that changes a file must be followed by [`Directory::accept`] or [`Directory::undo`].
    pub(super) has_check: bool,
    pub(super) is_once: bool,
}

pub(super) struct Directory {
    settings: Settings,
    root: File,
    state: StateDirectory,
    ledger: Ledger,
    permissions: Permissions,
    /// Whether a batch has been kept. Permissions are corrected only by the first, so that the command may change them.
    is_settled: bool,
}

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) has_changed: bool,
    /// The names that could not be written, with the reason.
    pub(super) skipped: BTreeMap<Bytes, String>,
    /// Whether one of them could be a file, and is stale or would become so.
    pub(super) is_blocked: bool,
}

/// The entry that the directory has under a name.
enum Found {
    /// No entry, or only one that the batch may remove.
    Vacant,
    /// A claimed file, and the directory that it is in.
    Own(File, Stat),
    /// The same for a regular file without a claim.
    Foreign(File, Stat),
    Obstacle(Errno),
}

/// A file to write.
struct Change<'a> {
    name: &'a Bytes,
    content: &'a Bytes,
    is_new: bool,
}

impl Directory {
    /// Also puts the previous files back if a predecessor has ended before its check.
    pub(super) fn open(settings: &Settings) -> io::Result<Self> {
        let is_new = !settings.path.exists();
        fs::create_dir_all(&settings.path)?;
        let root = File::open(&settings.path)?;
        if is_new {
            set_directory_mode(&root, directory_mode(settings.mode))?;
        }

        let state = StateDirectory::open(&root, &settings.path)?;
        let ledger = Ledger::open(&state.file, &settings.prefix)?;
        let permissions = Permissions::read(&root, settings.mode, settings.owner)?;
        let mut directory = Self { settings: settings.clone(), root, state, ledger, permissions, is_settled: false };
        directory.undo()?;
        directory.ledger.claim(is_new.then_some(ROOT))?;
        Ok(directory)
    }

    /// Returns a locked, empty file for the command's standard input. If this process is killed, the command keeps the
    /// lock until it has ended, and the next `follow` waits for that before it changes a file.
    pub(super) fn lock_for_command(&self) -> io::Result<File> {
        self.state.lock_for_command()
    }

    /// Makes the next batch archive the files that it removes or replaces.
    pub(super) fn forget_origin(&mut self) -> io::Result<()> {
        self.ledger.set_origin(None, /* is_durable */ true)
    }

    pub(super) fn apply(&mut self, batch: &Batch) -> io::Result<Outcome> {
        self.state.check_location()?;
        self.permissions = Permissions::read(&self.root, self.settings.mode, self.settings.owner)?;
        if !self.is_settled {
            self.widen_directories()?;
        }

        let mut outcome = Outcome::default();
        let changes = self.compare(batch, &mut outcome)?;
        if outcome.is_blocked && self.settings.has_check {
            // The check would see files of two revisions.
            return Ok(outcome);
        }
        let obsolete = self.obsolete(batch);
        if let Err(error) = self.prepare(batch, &changes, &obsolete) {
            // The application may need the space.
            self.end_trial()?;
            return Err(error);
        }

        outcome.has_changed = self.remove(&obsolete)?;
        self.claim_missing_directories(&changes)?;
        for (number, Change { name, is_new, .. }) in changes.into_iter().enumerate() {
            let staged = format!("{STAGED_PREFIX}{number}");
            let Err(error) = self.put_in_place(&staged, name, is_new) else {
                outcome.has_changed = true;
                continue;
            };
            // An old file that cannot be replaced is of another revision, so it cannot be skipped.
            let errno = Errno::from_io_error(&error).filter(|errno| is_new && ERRORS_OF_A_NAME.contains(errno));
            self.skip(name, errno.ok_or_else(|| failed("write", name, error))?, &mut outcome)?;
            unlinkat(&self.state.file, staged, AtFlags::empty())?;
        }

        self.ledger.compact(&self.state.file)?;
        if !self.settings.has_check {
            self.is_settled = true;
        } else if !outcome.has_changed {
            self.accept()?;
        }
        Ok(outcome)
    }

    /// Returns the files to write. Claims the existing files that need no change, and skips the blocked names.
    fn compare<'a>(&mut self, batch: &'a Batch, outcome: &mut Outcome) -> io::Result<Vec<Change<'a>>> {
        let (mut changes, mut adopted) = (Vec::new(), Vec::new());
        for (name, content) in batch.files.iter().filter_map(|(name, content)| Some((name, content.as_ref()?))) {
            match self.look(name)? {
                Found::Own(parent, stat) if self.is_current(&parent, name, &stat, content) => {}
                Found::Own(..) => changes.push(Change { name, content, is_new: false }),
                Found::Vacant => changes.push(Change { name, content, is_new: true }),
                Found::Foreign(parent, stat) if has_content(&parent, name, &stat, content) => {
                    let Err(difference) = self.permissions.compare(&stat) else {
                        adopted.push(&name[..]);
                        continue;
                    };
                    // The file would be stale after the key's next change, which `--once` does not see.
                    outcome.is_blocked |= !self.settings.is_once;
                    let reason = format!("an existing file has its value, but {difference}, or move the file away");
                    outcome.skipped.insert(name.clone(), reason);
                }
                Found::Foreign(..) => self.skip(name, Errno::EXIST, outcome)?,
                Found::Obstacle(errno) => self.skip(name, errno, outcome)?,
            }
        }
        self.ledger.claim(adopted)?;
        Ok(changes)
    }

    fn skip(&mut self, name: &Bytes, errno: Errno, outcome: &mut Outcome) -> io::Result<()> {
        let is_impossible = matches!(errno, Errno::NAMETOOLONG | Errno::INVAL | Errno::ILSEQ);
        outcome.is_blocked |= !is_impossible;

        let reason = match errno {
            Errno::EXIST | Errno::ISDIR | Errno::NOTDIR | Errno::LOOP => {
                "a file, link or directory that `follow` did not write is in its way; move that away".to_owned()
            }
            other => describe(&other.into()),
        };
        outcome.skipped.insert(name.clone(), reason);
        self.ledger.release([&name[..]])
    }

    fn look(&self, name: &[u8]) -> io::Result<Found> {
        let claims = &self.ledger.claims;
        let entry = open_parent(&self.root, name).and_then(|parent| {
            statat(&parent, last_component(name), AtFlags::SYMLINK_NOFOLLOW).map(|stat| (parent, stat))
        });
        Ok(match entry {
            Ok((parent, stat)) => match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile if claims.contains(name) => Found::Own(parent, stat),
                FileType::RegularFile => Found::Foreign(parent, stat),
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
        (self.is_settled || self.permissions.are_those_of(stat)) && has_content(parent, name, stat, content)
    }

    /// Returns the claims for the files that have no key, and for the directories that may become empty.
    fn obsolete(&self, batch: &Batch) -> BTreeSet<Bytes> {
        let deleted = batch.files.iter().filter(|(_, content)| content.is_none());
        let mut obsolete: BTreeSet<_> = deleted.flat_map(|(name, _)| self.claims_on_path(name)).collect();
        if batch.is_complete {
            let claims = self.ledger.claims.iter();
            obsolete.extend(claims.filter(|name| *name != ROOT && !batch.files.contains_key(*name)).cloned());
        }
        obsolete
    }

    /// Returns the claims for a file and the directories above it.
    fn claims_on_path(&self, name: &[u8]) -> Vec<Bytes> {
        let names = parents(name).map(as_directory).chain([Bytes::copy_from_slice(name)]);
        names.filter(|name| self.ledger.claims.contains(name)).collect()
    }

    /// Does all that needs much space, and changes none of the application's files.
    fn prepare(&mut self, batch: &Batch, changes: &[Change<'_>], obsolete: &BTreeSet<Bytes>) -> io::Result<()> {
        self.stage(changes)?;
        self.ledger.claim(changes.iter().map(|change| &change.name[..]))?;

        let mut previous = Vec::new();
        for name in obsolete.iter().filter(|name| !name.ends_with(b"/")) {
            if let Found::Own(..) = self.look(name)? {
                previous.push(&name[..]);
            }
        }
        let changes_files = !previous.is_empty() || !changes.is_empty();
        previous.extend(changes.iter().filter(|change| !change.is_new).map(|change| &change.name[..]));

        // The origin follows the archive and precedes the changes, so a kill cannot leave a file unarchived.
        let is_continuous = self.ledger.origin.is_some_and(|origin| batch.continues(origin));
        if !previous.is_empty() && !is_continuous {
            self.archive(&previous)?;
        }
        if changes_files || !is_continuous {
            self.ledger.set_origin(Some(batch.origin), /* is_durable */ !is_continuous)?;
        }

        if changes_files && self.settings.has_check {
            let new: Vec<_> = changes.iter().filter(|change| change.is_new).map(|change| &change.name[..]).collect();
            self.begin_trial(&previous, &new)?;
        }
        Ok(())
    }

    /// Writes and syncs the contents, so that a power failure after a rename cannot leave an empty file.
    fn stage(&self, changes: &[Change<'_>]) -> io::Result<()> {
        let syncs_each = changes.len() <= MAX_SEPARATE_SYNCS;
        for (number, change) in changes.iter().enumerate() {
            let name = format!("{STAGED_PREFIX}{number}");
            let mut file = open_private(&self.state.file, &name, OFlags::WRONLY | OFlags::EXCL)?;
            file.write_all(change.content)?;
            self.permissions.give_to_file(&file)?;
            if syncs_each {
                file.sync_all()?;
            }
        }
        if syncs_each { Ok(()) } else { Ok(syncfs(&self.state.file)?) }
    }

    /// Removes claimed files, and those claimed directories that are then empty. Returns whether a file was removed.
    fn remove(&mut self, claims: &BTreeSet<Bytes>) -> io::Result<bool> {
        let mut has_removed = false;
        let mut gone = Vec::new();
        // In this order, a directory follows its files.
        for name in claims.iter().rev() {
            if let Some(path) = name.strip_suffix(b"/") {
                let parent = open_parent(&self.root, path);
                let removed = parent.and_then(|parent| unlinkat(parent, last_component(path), AtFlags::REMOVEDIR));
                if !matches!(removed, Ok(()) | Err(Errno::NOENT | Errno::NOTDIR)) {
                    continue;
                }
            } else if let Found::Own(parent, _) = self.look(name)? {
                unlinkat(parent, last_component(name), AtFlags::empty())
                    .map_err(|errno| failed("remove", name, errno))?;
                has_removed = true;
            }
            gone.push(&name[..]);
        }

        // Otherwise, a power failure could keep the release and bring the file back.
        sync_parents(&self.root, gone.iter().copied())?;
        self.ledger.release(gone)?;
        Ok(has_removed)
    }

    /// Claims the directories that the changes will create, with one sync for all.
    fn claim_missing_directories(&mut self, changes: &[Change<'_>]) -> io::Result<()> {
        let new = changes.iter().filter(|change| change.is_new);
        let mut missing: BTreeSet<_> = new.flat_map(|change| parents(change.name)).map(as_directory).collect();
        missing.retain(|name| open_parent(&self.root, name).err() == Some(Errno::NOENT));
        self.ledger.claim(missing.iter().map(|name| &name[..]))
    }

    fn put_in_place(&mut self, staged: &str, name: &[u8], is_new: bool) -> io::Result<()> {
        let mut directory = open_directory(&self.root, b".")?;
        for parent in parents(name) {
            directory = match open_directory(&directory, last_component(parent)) {
                Err(Errno::NOENT) => {
                    self.ledger.claim([&as_directory(parent)[..]])?;
                    let made = make_directory(&directory, last_component(parent), directory_mode(self.settings.mode))?;
                    self.permissions.widen_directory(&made)?;
                    made
                }
                opened => opened?,
            };
        }

        let flags = if is_new { RenameFlags::NOREPLACE } else { RenameFlags::empty() };
        let (state, name) = (&self.state.file, last_component(name));
        match renameat_with(state, staged, &directory, name, flags) {
            // Some file systems, such as NFS, have no flags.
            Err(Errno::INVAL | Errno::NOSYS) => Ok(renameat(state, staged, &directory, name)?),
            renamed => Ok(renamed?),
        }
    }

    /// Lets the readers of a wider `--mode`, a new owner or a new group into the directories that an earlier run created.
    fn widen_directories(&self) -> io::Result<()> {
        for name in self.ledger.claims.iter().filter(|name| name.ends_with(b"/")) {
            if let Ok(directory) = open_parent(&self.root, if name == ROOT { b"" } else { name }) {
                self.permissions.widen_directory(&directory)?;
            }
        }
        Ok(())
    }
}
