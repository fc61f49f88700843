//! The member's data folder: whose it is, what lies where, and that only one process uses it.
//!
//! ```text
//! DATA/identity    who this member is; written first, before anything else is made
//! DATA/known-peers under which incarnation it knows the other members
//! DATA/*.copy      of those two, for when one rots
//! DATA/members     where the others are, for when the state is lost
//! DATA/unfinished  somebody else works on the folder: no member starts in it
//! DATA/log/        the raft log (room `log`), or a link to where `--wal-dir` had it made
//! DATA/kv/         the state (room `engine`)
//! DATA/archive/    a state on its way here (`node::Staging`)
//! DATA/ballast     room that is held back, without meaning (`node::space`)
//! DATA/fixtures/   certificates that were made for `--auto-tls` and `--peer-auto-tls` (room `tls`), where etcd has them
//! ```
//!
//! # Invariants
//! - *One process at a time.* The folder itself is locked with `flock` as long as [`DataDir`] or [`FreshDir`] lives; the
//!   kernel lets go when the process dies (`a_second_process_is_refused`).
//! - *A folder that is not ours is not touched.* Without an identity it must hold none of the names above; unrelated
//!   files are ignored (`a_folder_that_is_not_ours_is_left_alone`).
//! - *A member is itself or nobody.* The identity is durable before the first raft write, and once the log exists it
//!   says so; a log that is missing later is then a loss and never a fresh start (`crash_at_every_call_of_the_identity`
//!   in the test crate).
//!
//! - *Who was let in once is never taken for another.* The incarnation of a peer is durable before the first message of
//!   it is let through, and is never replaced (`peers_are_remembered`, assert in [`KnownPeers::remember`]).
//!
//! - *What is half made is nobody's.* A folder into which a backup is being put, and one whose member becomes a new
//!   cluster's, hold `unfinished` from the first change to the last, and no member starts there (`restore` in the test
//!   crate, which kills the work at each call).
//!
//! # Life of a first start
//! 1. [`DataDir::open`] makes the folder (mode 0700), locks it and finds it empty: [`Opened::Fresh`].
//! 2. The caller decides ids, draws the incarnation at random, and calls [`FreshDir::found`].
//! 3. The log and the state are made. Up to here a crash leaves an identity that is not `initialised`, and the next
//!    start finishes what is missing.
//! 4. [`DataDir::mark_initialised`]. From now on nothing may be missing.
//!
//! # Not here
//! What is in `log/` and `kv/`; whether the identity fits the configured cluster (`node`).

mod addresses;
mod conversion;
mod identity;
mod known;
mod origin;
mod sealed;
mod unfinished;

mod building;

#[cfg(test)]
mod tests;

use std::{
    fs::{DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::{Access, FlockOperation};

use super::log::{LogOptions, RealIo};

pub use addresses::{note_members, noted_members};
pub use building::Building;
pub use conversion::{Conversion, ETCD_DATABASE, ETCD_WAL, has_etcd_data};
pub use identity::{FORMAT, Identity, IdentityError, read_identity, write_identity};
pub use known::KnownPeers;
pub use origin::{How, Origin};
pub use unfinished::Successor;
use unfinished::Unfinished;

/// Only the member's own user may look inside: the folder holds every client's data and, hashed, their passwords.
const MODE: u32 = 0o700;
const LOG: &str = "log";
const KV: &str = "kv";
const ARCHIVE: &str = "archive";
/// A state that could not be opened, where others hold it too.
const KV_ASIDE: &str = "kv.aside";
/// How a folder answers that this program cannot have made another one in.
const NOT_OURS_TO_SYNC: [io::ErrorKind; 4] = [
    io::ErrorKind::PermissionDenied,
    io::ErrorKind::ReadOnlyFilesystem,
    io::ErrorKind::InvalidInput,
    io::ErrorKind::Unsupported,
];
/// Names that a member writes; one that ends in a dash is a prefix. Without an identity they are lost data or another program's.
const RESERVED: &[&str] = &[
    LOG,
    "log.new",
    "log.aside-",
    KV,
    KV_ASIDE,
    ARCHIVE,
    "ballast",
    "members",
    "identity.copy",
    "known-peers",
    "known-peers.copy",
];
/// What a file system puts into the root of a fresh volume.
const IGNORED: &str = "lost+found";
/// Certificates that the member made for itself (`--auto-tls`), which it needs before it knows who it is.
pub const CERTIFICATES: &str = "fixtures";

/// Why a data folder was not opened. It was left as it is.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data folder {path}: cannot {action}: {source}")]
    Failed { path: PathBuf, action: &'static str, source: io::Error },
    #[error("log folder {0} is not empty (--wal-dir). It was not touched. Give this member an empty one")]
    LogFolderTaken(PathBuf),
    #[error("data folder {0} is not a folder")]
    NotAFolder(PathBuf),
    #[error("data folder {0} is already in use by another process")]
    Locked(PathBuf),
    #[error(
        "data folder {0} belongs to an etcd member (it holds `member/`). It was not touched. Start `conclave` on it to \
         convert it, or choose another --data-dir"
    )]
    Etcd(PathBuf),
    #[error(
        "data folder {path} is not empty and not a Conclave data folder (it holds `{found}`, and no `identity`). It was \
         not touched. Give this member an empty folder with --data-dir"
    )]
    NotOurs { path: PathBuf, found: String },
    #[error(
        "data folder {path} has format {found}; this version reads up to {known}. Start the version that wrote it, or a \
         newer one"
    )]
    NewerFormat { path: PathBuf, found: u32, known: u32 },
    #[error(
        "data folder {path}: the identity file is damaged ({detail}). Restore it from a backup of the folder, or remove \
         this member from its cluster and add it again with an empty folder"
    )]
    Corrupt { path: PathBuf, detail: String },
    #[error(
        "data folder {path}: the file `known-peers` is damaged ({detail}). It says under which incarnation the other \
         members are known, and a member that lost its folder is found out by it. Restore it from a backup of the \
         folder, or remove this member from its cluster and add it again with an empty folder"
    )]
    CorruptPeers { path: PathBuf, detail: String },
    #[error(
        "data folder {path}: the file `unfinished` is damaged ({detail}). It says what was being done here. Remove the whole \
         folder if it was being restored from a backup; a member that was becoming a new cluster's is restored from one"
    )]
    CorruptUnfinished { path: PathBuf, detail: String },
    #[error(
        "data folder {path} is unfinished: `{command}` was interrupted in it. No member starts here before that was done \
         again, with the same arguments, to its end"
    )]
    Unfinished { path: PathBuf, command: &'static str },
    #[error(
        "data folder {0} holds a member already. It was not touched. A backup is restored into a folder that is empty, or \
         that does not exist"
    )]
    Occupied(PathBuf),
    #[error(
        "data folder {path}: `{missing}` is missing although this member has already run. Restore the folder, or remove \
         this member from its cluster and add it again with an empty folder"
    )]
    Incomplete { path: PathBuf, missing: &'static str },
}

/// What was found.
#[derive(Debug)]
pub enum Opened {
    /// Nobody's yet.
    Fresh(FreshDir),
    Existing(DataDir),
}

/// A locked, empty folder.
#[derive(Debug)]
pub struct FreshDir {
    folder: Folder,
}

/// A locked folder with a member in it.
#[derive(Debug)]
pub struct DataDir {
    folder: Folder,
    identity: Identity,
}

#[derive(Debug)]
struct Folder {
    path: PathBuf,
    io: RealIo,
    /// Where the log is to stand that is made here, if not in the folder itself.
    log_at: Option<PathBuf>,
    /// Permission bits, if others than the owner may look inside.
    loose: Option<u32>,
    /// The folder itself; holds the lock while it is open.
    lock: File,
}

/// Whether some member's data is in a folder, which may not exist.
#[must_use]
pub fn has_member(path: &Path) -> bool {
    identity::FILE.names().any(|name| path.join(name).is_file())
}

impl DataDir {
    /// Makes the folder if there is none, locks it and finds out whose it is.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open(path: &Path) -> Result<Opened, DataDirError> {
        Self::open_with_log(path, None)
    }

    /// The same; a log that is made stands at `log_at`, and in the folder a link to it.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open_with_log(path: &Path, log_at: Option<&Path>) -> Result<Opened, DataDirError> {
        let mut folder = Folder::open(path)?;
        folder.log_at = log_at.map(Path::to_owned);
        if let Some(unfinished) = Unfinished::read(&folder.io).map_err(|error| error.at(path))? {
            return Err(DataDirError::Unfinished { path: path.to_owned(), command: unfinished.command() });
        }
        match read_identity(&folder.io).map_err(|error| error.at(path))? {
            Some(identity) => {
                let dir = Self { folder, identity };
                dir.make_parts()?;
                dir.mend();
                Ok(Opened::Existing(dir))
            }
            None => {
                folder.must_be_empty()?;
                Ok(Opened::Fresh(FreshDir { folder }))
            }
        }
    }

    /// Locks the folder of a member that does not run, to look at it: nothing is made that is missing.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open_to_look(path: &Path) -> Result<Self, DataDirError> {
        let failed = |source| DataDirError::Failed { path: path.to_owned(), action: "look at it", source };
        std::fs::metadata(path).map_err(failed)?;
        let folder = Folder::open(path)?;
        match read_identity(&RealIo::to_look(path)).map_err(|error| error.at(path))? {
            Some(identity) => Ok(Self { folder, identity }),
            None => {
                folder.must_be_empty()?;
                Err(failed(io::Error::other("it is empty: no member was ever started in it")))
            }
        }
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.folder.path
    }

    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.folder.path.join(LOG)
    }

    #[must_use]
    pub fn kv_dir(&self) -> PathBuf {
        self.folder.path.join(KV)
    }

    #[must_use]
    pub fn archive_dir(&self) -> PathBuf {
        self.folder.path.join(ARCHIVE)
    }

    /// How the raft log of this member has to be opened, with segments of the usual size.
    #[must_use]
    pub fn log_options(&self) -> LogOptions {
        self.identity.log_options(LogOptions::SEGMENT_BYTES)
    }

    /// Permission bits that let others than the owner in: worth a warning, and no more, because volumes of container
    /// platforms come with group permissions that a member cannot change.
    #[must_use]
    pub fn loose_permissions(&self) -> Option<u32> {
        self.folder.loose
    }

    /// The incarnations of other members that this one remembers.
    ///
    /// # Errors
    /// If the file cannot be read or believed.
    pub fn known_peers(&self) -> Result<KnownPeers<RealIo>, DataDirError> {
        KnownPeers::open(RealIo::new(&self.folder.path)).map_err(|error| error.at(&self.folder.path))
    }

    /// Notes durably that log and state exist, so that their absence is a loss from now on. Does nothing the second
    /// time.
    ///
    /// # Errors
    /// [`DataDirError::Failed`] if the file cannot be written.
    pub fn mark_initialised(&mut self) -> Result<(), DataDirError> {
        if self.identity.initialised {
            return Ok(());
        }
        self.identity.initialised = true;
        write_identity(&self.folder.io, &self.identity).map_err(|error| error.at(&self.folder.path))
    }

    fn state_aside(&self) -> PathBuf {
        self.folder.path.join(KV_ASIDE)
    }

    /// Puts the state aside and makes room for another one. Only where other members hold the state too. Where the old
    /// one is; None: one stands aside already, and is neither written over nor removed.
    ///
    /// # Errors
    /// [`DataDirError::Failed`]; the next start goes on from wherever it came to.
    pub fn put_state_aside(&self) -> Result<Option<PathBuf>, DataDirError> {
        let aside = self.state_aside();
        if aside.exists() {
            return Ok(None);
        }
        std::fs::rename(self.kv_dir(), &aside).map_err(|error| self.folder.failed("put its state aside", error))?;
        self.folder.sync()?;
        self.make_parts()?;
        Ok(Some(aside))
    }

    /// The member has a whole state again.
    ///
    /// # Errors
    /// [`DataDirError::Failed`].
    pub fn remove_state_aside(&self) -> Result<(), DataDirError> {
        building::remove(&self.folder, KV_ASIDE)
    }

    /// One sound copy is enough to start with, so a full disk is no reason not to.
    fn mend(&self) {
        for file in [identity::FILE, known::FILE] {
            match file.mend(&self.folder.io) {
                Ok(false) => {}
                Ok(true) => tracing::warn!(target: "conclave", file = file.name, "one of two copies was written anew"),
                Err(error) => tracing::warn!(target: "conclave", file = file.name, %error, "only one copy is sound"),
            }
        }
    }

    /// Makes `log/` and `kv/` while the member is being founded; later their absence is an error.
    fn make_parts(&self) -> Result<(), DataDirError> {
        for (name, path) in [(LOG, self.log_dir()), (KV, self.kv_dir())] {
            if path.is_dir() {
                continue;
            }
            // The state was put aside a moment ago, and its place is to be made.
            let aside = name == KV && self.state_aside().exists();
            if (self.identity.initialised || self.identity.origin.is_some()) && !aside {
                return Err(DataDirError::Incomplete { path: self.folder.path.clone(), missing: name });
            }
            match self.folder.log_at.as_ref().filter(|_| name == LOG) {
                Some(log_at) => self.folder.link_log(log_at)?,
                None => {
                    DirBuilder::new().mode(MODE).create(&path).map_err(|e| self.folder.failed("make its parts", e))?;
                }
            }
        }
        // Empty most of the time, and made anew when it is gone: nothing in it is a promise but what the log shows.
        if !self.archive_dir().is_dir() {
            let path = self.archive_dir();
            DirBuilder::new().mode(MODE).create(&path).map_err(|e| self.folder.failed("make its parts", e))?;
        }
        self.folder.sync()
    }
}

impl FreshDir {
    /// Makes the folder this member's, durably.
    ///
    /// # Errors
    /// [`DataDirError::Failed`] if a file or folder cannot be made.
    pub fn found(self, identity: Identity) -> Result<DataDir, DataDirError> {
        self.folder.sync_above()?;
        if let Some(log_at) = &self.folder.log_at {
            self.folder.free_for_log(log_at)?;
        }
        write_identity(&self.folder.io, &identity).map_err(|error| error.at(&self.folder.path))?;
        let dir = DataDir { folder: self.folder, identity };
        dir.make_parts()?;
        Ok(dir)
    }
}

impl Folder {
    fn open(path: &Path) -> Result<Self, DataDirError> {
        let failed = |action| move |source| DataDirError::Failed { path: path.to_owned(), action, source };
        match std::fs::metadata(path) {
            Ok(meta) if !meta.is_dir() => return Err(DataDirError::NotAFolder(path.to_owned())),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DirBuilder::new().recursive(true).mode(MODE).create(path).map_err(failed("create it"))?;
            }
            Err(error) => return Err(failed("look at it")(error)),
        }
        let lock = File::open(path).map_err(failed("open it"))?;
        rustix::fs::access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|errno| failed("read and write it")(errno.into()))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(DataDirError::Locked(path.to_owned())),
            Err(errno) => return Err(failed("lock it")(errno.into())),
        }
        let mode = lock.metadata().map_err(failed("look at it"))?.permissions().mode() & 0o777;
        let loose = (mode & 0o077 != 0).then_some(mode);
        Ok(Self { path: path.to_owned(), io: RealIo::new(path), log_at: None, loose, lock })
    }

    /// Makes an empty folder for the log on another disk, and the link to it. A crash in between leaves one of the two, and
    /// the next start makes the other.
    fn link_log(&self, log_at: &Path) -> Result<(), DataDirError> {
        let failed = |error| self.failed("make its log folder (--wal-dir)", error);
        DirBuilder::new().recursive(true).mode(MODE).create(log_at).map_err(failed)?;
        self.free_for_log(log_at)?;
        let log_at = log_at.canonicalize().map_err(failed)?;
        sync_above(&log_at).map_err(failed)?;
        std::os::unix::fs::symlink(&log_at, self.path.join(LOG)).map_err(failed)
    }

    /// Whether a log may be made there: nothing is written over.
    fn free_for_log(&self, log_at: &Path) -> Result<(), DataDirError> {
        let entries = match std::fs::read_dir(log_at) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(self.failed("look at its log folder (--wal-dir)", error)),
        };
        let names = entries
            .map(|entry| entry.map_or_else(|_| String::new(), |entry| entry.file_name().to_string_lossy().into()));
        match names.into_iter().find(|name: &String| name != IGNORED && !name.starts_with('.')) {
            Some(_) => Err(DataDirError::LogFolderTaken(log_at.to_owned())),
            None => Ok(()),
        }
    }

    fn must_be_empty(&self) -> Result<(), DataDirError> {
        let entries = std::fs::read_dir(&self.path).map_err(|error| self.failed("list it", error))?;
        let mut names = Vec::new();
        for entry in entries {
            names
                .push(entry.map_err(|error| self.failed("list it", error))?.file_name().to_string_lossy().into_owned());
        }
        if has_etcd_data(&self.path) && !names.iter().any(|name| name == conversion::FILE.name) {
            return Err(DataDirError::Etcd(self.path.clone()));
        }
        let is_reserved =
            |name: &&String| RESERVED.iter().any(|own| *name == own || own.ends_with('-') && name.starts_with(own));
        if let Some(found) = names.iter().filter(is_reserved).min() {
            return Err(DataDirError::NotOurs { path: self.path.clone(), found: found.clone() });
        }
        let expected = [
            IGNORED,
            CERTIFICATES,
            "member",
            conversion::FILE.name,
            identity::FILE.new_name,
            unfinished::FILE.new_name,
        ];
        if let Some(filename) = names.iter().filter(|name| !expected.contains(&name.as_str())).min() {
            tracing::warn!(target: "conclave", filename, "found invalid file under data directory; ignoring it");
        }
        Ok(())
    }

    fn has(&self, file: &str) -> Result<bool, DataDirError> {
        use super::log::LogIo;
        Ok(self.io.list().map_err(|error| self.failed("list it", error))?.iter().any(|name| name == file))
    }

    fn sync(&self) -> Result<(), DataDirError> {
        self.lock.sync_all().map_err(|error| self.failed("sync it", error))
    }

    /// Makes the way to the folder durable, or after a crash it could be gone with every vote that was given in it, and
    /// the member would start afresh. An earlier start that was cut short may have made any part of the way, so all of
    /// it is synced; what this user may not open, or cannot be written, was not made by this program.
    fn sync_above(&self) -> Result<(), DataDirError> {
        let path = self.path.canonicalize().map_err(|error| self.failed("find it", error))?;
        sync_above(&path).map_err(|error| self.failed("sync the folders above it", error))
    }

    fn failed(&self, action: &'static str, source: io::Error) -> DataDirError {
        DataDirError::Failed { path: self.path.clone(), action, source }
    }
}

/// Every folder on the way to `path`.
fn sync_above(path: &Path) -> io::Result<()> {
    for above in path.ancestors().skip(1) {
        match File::open(above).and_then(|dir| dir.sync_all()) {
            Err(error) if !NOT_OURS_TO_SYNC.contains(&error.kind()) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
