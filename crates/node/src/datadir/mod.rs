//! Manages the data directory: its identity, layout and exclusive lock.
//!
//! ```text
//! DATA/identity    the member's identity, written before any other file
//! DATA/known-peers the recorded incarnation of each other member
//! DATA/*.copy      copies of those two files, in case one is corrupted
//! DATA/members     peer addresses, in case the state is lost
//! DATA/history-ages the ages of recent revisions, once the store has come near its quota
//! DATA/unfinished  marks an offline operation in progress, which prevents start-up
//! DATA/log/        the Raft log, or a link to it under `--wal-dir` (`log_link`)
//! DATA/kv/         the store
//! DATA/archive/    a snapshot that is being received (`Staging`)
//! DATA/timeline/   the journal of locks, instances and times (`conclave-timeline`)
//! DATA/ballast     reserved disk space (`maintenance::space`)
//! DATA/proxy       keeps etcd from starting here (`etcd`)
//! DATA/fixtures/   certificates generated for `--auto-tls` and `--peer-auto-tls`, at the same path as in etcd
//! ```
//!
//! An *incarnation* is a random number that identifies a data directory. It lets peers notice that a member has lost
//! its data.
//!
//! Other modules own the contents of `log/` and `kv/`. `node` checks the identity against the configured cluster.
//!
//! # Invariants
//!
//! - Only one process uses the directory. It is locked with `flock` while a [`DataDir`] or [`FreshDir`] exists, and the
//!   kernel unlocks it if the process dies (`a_second_process_is_refused`).
//! - A foreign directory is not modified. Without an identity it must contain no reserved name; unrelated files are
//!   ignored (`a_foreign_directory_is_left_untouched`).
//! - A lost log is never mistaken for a first start. The identity is durable before the first Raft write, and records
//!   when the log exists (`the_identity_survives_a_crash_at_every_call` in the test crate).
//! - A peer's incarnation is durable before its first message is accepted, and is never replaced once the member has data
//!   (`peers_are_remembered`, assertion in [`KnownPeers::remember`]).
//! - No member starts in a partly restored or rebootstrapped directory, which holds `unfinished` throughout (`restore`
//!   in the test crate kills the work at each call).
//!
//! # First start
//!
//! 1. [`DataDir::open`] creates the directory (mode 0700), locks it and returns [`Opened::Fresh`].
//! 2. The caller chooses the IDs and a random incarnation, and calls [`FreshDir::initialize`].
//! 3. The log and state are created. A crash up to here leaves the identity not `initialised`, and the next start
//!    creates the missing parts.
//! 4. After [`DataDir::mark_initialised`], a missing part is an error.

mod addresses;
mod conversion;
mod discard;
pub mod etcd;
mod history_ages;
mod identity;
mod known;
mod log_link;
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

use conclave_replica::log::LogOptions;
use conclave_storage::{engine::DIVERGED_FILE, fs::RealIo};
use rustix::fs::{Access, FlockOperation};

use unfinished::Unfinished;

pub use addresses::{save_members, saved_members};
pub use building::RestoreDir;
pub use conversion::{Conversion, ConversionSource};
pub use discard::discard_unstarted_member;
pub use history_ages::{RevisionAge, save_ages, saved_ages};
pub(crate) use identity::DirectoryFormat;
pub use identity::{FORMAT, Identity, IdentityError, read_identity, write_identity};
pub use known::{CONVERSION_ATTEMPT, Cohort, KnownPeers};
pub use origin::{Origin, OriginKind};
pub use unfinished::Successor;

/// Owner-only access, since the directory holds all client data and password hashes.
const MODE: u32 = 0o700;
const LOG: &str = "log";
const KV: &str = "kv";
const SNAPSHOT_DIR: &str = "archive";
/// A quarantined state that could not be opened. Used only if other members have a copy.
const KV_QUARANTINED: &str = "kv.aside";
/// Sync errors of a directory in which this program cannot have created a subdirectory.
const NOT_OURS_TO_SYNC: [io::ErrorKind; 4] = [
    io::ErrorKind::PermissionDenied,
    io::ErrorKind::ReadOnlyFilesystem,
    io::ErrorKind::InvalidInput,
    io::ErrorKind::Unsupported,
];
/// Names that a member writes. A name that ends in a dash is a prefix. In a directory without an identity, such a file
/// belongs to a member that lost its identity or to another program, so the directory is refused.
/// A name that offline procedures write must also be in `MEMBER_FILES` of `conclave-offline`.
const RESERVED: &[&str] = &[
    LOG,
    "log.new",
    "log.aside-",
    KV,
    KV_QUARANTINED,
    SNAPSHOT_DIR,
    "ballast",
    "members",
    "identity.copy",
    "known-peers",
    "known-peers.copy",
    TIMELINE,
];
/// Created by the file system in the root of a new volume.
const IGNORED: &str = "lost+found";
/// Directory of self-generated certificates (`--auto-tls`), which are needed before the member has an identity.
pub const CERTIFICATES: &str = "fixtures";
/// Directory of the timeline's journal.
pub const TIMELINE: &str = "timeline";

/// Why a data directory could not be opened. It is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data directory {path}: cannot {action}: {source}")]
    Failed { path: PathBuf, action: &'static str, source: io::Error },
    #[error("log directory {0} is not empty. Nothing was changed. Set --wal-dir to an empty directory")]
    LogDirTaken(PathBuf),
    #[error("log directory {0} is already in use by another process")]
    LogLocked(PathBuf),
    #[error(
        "log directory {log} belongs to the data directory {owner}. A copy of a member needs its own copy of the log; \
         see docs/operations/wal-dir.md"
    )]
    LogShared { log: PathBuf, owner: PathBuf },
    #[error(
        "{linked} and {found} (--wal-dir) both hold a log, and the member last used the first. Nothing was changed. \
         Correct --wal-dir, or delete the link {link} if the second is up to date"
    )]
    TwoLogs { link: PathBuf, linked: PathBuf, found: PathBuf },
    #[error("data directory {0} is not a directory")]
    NotADir(PathBuf),
    #[error("data directory {0} is already in use by another process")]
    Locked(PathBuf),
    #[error(
        "data directory {0} belongs to an etcd member (it holds `member/`). Nothing was changed. Start `conclave` on \
         it to convert it, or choose another --data-dir"
    )]
    Etcd(PathBuf),
    #[error(
        "data directory {path} is not empty and not a Conclave data directory (it holds `{found}`, and no \
         `identity`). Nothing was changed. Set --data-dir to an empty directory"
    )]
    NotOurs { path: PathBuf, found: String },
    #[error(
        "data directory {path} has format {found}; this version reads up to {known}. Start the version that wrote \
         it, or a newer one"
    )]
    NewerFormat { path: PathBuf, found: u32, known: u32 },
    #[error(
        "data directory {path}: the identity file is damaged ({detail}). Restore it from a backup of the directory, \
         or replace this member (docs/operations/replacing-a-member.md)"
    )]
    Corrupt { path: PathBuf, detail: String },
    #[error(
        "data directory {path}: the file `known-peers` is damaged ({detail}). It is needed to detect peers that have \
         lost their data. Restore it from a backup of the directory, or replace this member \
         (docs/operations/replacing-a-member.md)"
    )]
    CorruptPeers { path: PathBuf, detail: String },
    #[error(
        "data directory {path}: the file `unfinished`, which records an interrupted operation, is damaged \
         ({detail}). If a restore was interrupted, delete the directory and restore again. If a recovery was \
         interrupted, restore a backup"
    )]
    CorruptUnfinished { path: PathBuf, detail: String },
    #[error(
        "data directory {path} is unfinished: {command} was interrupted. Run it again with the same arguments \
         before starting the member"
    )]
    Unfinished { path: PathBuf, command: &'static str },
    #[error(
        "data directory {0} already contains a member. Nothing was changed. Restore into an empty or new directory"
    )]
    Occupied(PathBuf),
    #[error(
        "data directory {path}: `{missing}` is missing although this member has already run. Restore the directory, \
         or replace this member (docs/operations/replacing-a-member.md){}",
        if *missing == LOG { ". If you have moved the log, set --wal-dir to its new directory instead" } else { "" }
    )]
    Incomplete { path: PathBuf, missing: &'static str },
}

/// The result of opening a data directory.
#[derive(Debug)]
pub enum Opened {
    /// The directory has no identity yet.
    Fresh(FreshDir),
    Existing(DataDir),
}

/// A locked directory that holds no member yet.
#[derive(Debug)]
pub struct FreshDir {
    dir: LockedDir,
}

/// A member's locked data directory.
#[derive(Debug)]
pub struct DataDir {
    dir: LockedDir,
    identity: Identity,
}

#[derive(Debug)]
struct LockedDir {
    path: PathBuf,
    io: RealIo,
    /// The log directory that `--wal-dir` asks for. A new member creates its log there. An existing member's log may be
    /// elsewhere (`follow_wal_dir`), so the log in use is always reached through `DATA/log`.
    log_at: Option<PathBuf>,
    /// Held if the log is outside the directory.
    log_lock: Option<log_link::LogLock>,
    /// The permission bits, if users other than the owner have access.
    loose_permissions: Option<u32>,
    /// The open directory, which holds the lock.
    lock: File,
}

/// Returns whether `path` holds a member's data. The path need not exist.
#[must_use]
pub fn has_member(path: &Path) -> bool {
    identity::FILE.names().any(|name| path.join(name).is_file())
}

/// Returns the file that marks the store in `data_dir` as different from the majority's. A member that starts with it
/// serves no clients. It is inside the store, and so disappears when that is replaced.
#[must_use]
pub fn diverged_marker(data_dir: &Path) -> PathBuf {
    data_dir.join(KV).join(DIVERGED_FILE)
}

impl DataDir {
    /// Creates the directory if needed, locks it and reads its identity.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open(path: &Path) -> Result<Opened, DataDirError> {
        Self::open_with_log(path, None)
    }

    /// Like [`DataDir::open`], but a new log is created at `log_at` and linked from the directory. An existing
    /// member switches to `log_at` if its log was moved or copied there.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open_with_log(path: &Path, log_at: Option<&Path>) -> Result<Opened, DataDirError> {
        let mut locked = LockedDir::open(path)?;
        locked.log_at = log_at.map(Path::to_owned);
        if let Some(unfinished) = Unfinished::read(&locked.io).map_err(|error| error.at(path))? {
            return Err(DataDirError::Unfinished { path: path.to_owned(), command: unfinished.command() });
        }
        match read_identity(&locked.io).map_err(|error| error.at(path))? {
            Some(identity) => {
                let mut dir = Self { dir: locked, identity };
                dir.follow_wal_dir()?;
                dir.ensure_subdirectories()?;
                dir.dir.claim_log()?;
                dir.repair();
                Ok(Opened::Existing(dir))
            }
            None => {
                locked.check_unused()?;
                Ok(Opened::Fresh(FreshDir { dir: locked }))
            }
        }
    }

    /// Locks a stopped member's directory for inspection, without creating anything.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open_read_only(path: &Path) -> Result<Self, DataDirError> {
        let failed = |source| DataDirError::Failed { path: path.to_owned(), action: "inspect it", source };
        std::fs::metadata(path).map_err(failed)?;
        let mut dir = LockedDir::open(path)?;
        dir.lock_log()?;
        match read_identity(&RealIo::read_only(path)).map_err(|error| error.at(path))? {
            Some(identity) => Ok(Self { dir, identity }),
            None => {
                dir.check_unused()?;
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
        &self.dir.path
    }

    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.dir.path.join(LOG)
    }

    #[must_use]
    pub fn kv_dir(&self) -> PathBuf {
        self.dir.path.join(KV)
    }

    #[must_use]
    pub fn snapshot_dir(&self) -> PathBuf {
        self.dir.path.join(SNAPSHOT_DIR)
    }

    /// Returns the options for this member's Raft log, with the default segment size.
    #[must_use]
    pub fn log_options(&self) -> LogOptions {
        self.identity.log_options(LogOptions::SEGMENT_BYTES)
    }

    /// Returns the permission bits if users other than the owner have access. This merits only a warning, because
    /// container volumes have group permissions that a member cannot change.
    #[must_use]
    pub fn loose_permissions(&self) -> Option<u32> {
        self.dir.loose_permissions
    }

    /// Loads the recorded incarnations of peers.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn known_peers(&self) -> Result<KnownPeers<RealIo>, DataDirError> {
        KnownPeers::open(RealIo::new(&self.dir.path)).map_err(|error| error.at(&self.dir.path))
    }

    /// Durably records that the log and state exist, so that their absence now means data loss. Idempotent.
    ///
    /// # Errors
    /// [`DataDirError::Failed`] if the file cannot be written.
    pub fn mark_initialised(&mut self) -> Result<(), DataDirError> {
        if self.identity.initialised {
            return Ok(());
        }
        self.identity.initialised = true;
        write_identity(&self.dir.io, &self.identity).map_err(|error| error.at(&self.dir.path))
    }

    fn quarantined_state_dir(&self) -> PathBuf {
        self.dir.path.join(KV_QUARANTINED)
    }

    /// Quarantines the state and creates an empty directory in its place. Use only if other members have a copy.
    ///
    /// Returns the quarantine path, or `None` without changing anything if a quarantined state already exists.
    ///
    /// # Errors
    /// [`DataDirError::Failed`]. The next start resumes the operation.
    pub fn quarantine_state(&self) -> Result<Option<PathBuf>, DataDirError> {
        let quarantined = self.quarantined_state_dir();
        if quarantined.exists() {
            return Ok(None);
        }
        std::fs::rename(self.kv_dir(), &quarantined).map_err(|error| self.dir.failed("quarantine its store", error))?;
        self.dir.sync()?;
        self.ensure_subdirectories()?;
        Ok(Some(quarantined))
    }

    /// Deletes the quarantined state, once the member has an intact one again.
    ///
    /// # Errors
    /// [`DataDirError::Failed`].
    pub fn remove_quarantined_state(&self) -> Result<(), DataDirError> {
        building::remove(&self.dir, KV_QUARANTINED)
    }

    /// Repairs damaged file copies. One intact copy suffices to start, so a failure such as a full disk is only logged.
    fn repair(&self) {
        for file in [identity::FILE, known::FILE] {
            match file.repair(&self.dir.io) {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(target: "conclave", file = file.name, "repaired a metadata file from its second copy")
                }
                Err(error) => {
                    tracing::warn!(target: "conclave", file = file.name, %error, "cannot repair a metadata file; only one copy is intact")
                }
            }
        }
    }

    /// Creates `log/` and `kv/` during bootstrap. Later their absence is an error, except that of a quarantined `kv/`.
    /// Creates the snapshot directory whenever it is missing.
    fn ensure_subdirectories(&self) -> Result<(), DataDirError> {
        for (name, path) in [(LOG, self.log_dir()), (KV, self.kv_dir())] {
            if path.is_dir() {
                continue;
            }
            // The state was just quarantined, so its directory must be recreated.
            let quarantined = name == KV && self.quarantined_state_dir().exists();
            // A restored directory, which has an origin, is complete before its member first runs.
            let must_exist = self.identity.initialised || self.identity.origin.is_some();
            if must_exist && !quarantined {
                return Err(DataDirError::Incomplete { path: self.dir.path.clone(), missing: name });
            }
            match &self.dir.log_at {
                Some(log_at) if name == LOG => self.dir.link_log(log_at)?,
                _ => self.dir.create_subdirectory(&path)?,
            }
        }
        // Usually empty, and safe to recreate: its contents matter only if the log refers to them.
        if !self.snapshot_dir().is_dir() {
            self.dir.create_subdirectory(&self.snapshot_dir())?;
        }
        self.dir.sync()
    }
}

impl FreshDir {
    /// Durably initializes the directory with `identity`.
    ///
    /// # Errors
    /// [`DataDirError::Failed`] if a file or directory cannot be created.
    pub fn initialize(self, identity: Identity) -> Result<DataDir, DataDirError> {
        self.dir.sync_ancestors()?;
        if let Some(log_at) = &self.dir.log_at {
            self.dir.check_log_dir_is_empty(log_at)?;
        }
        write_identity(&self.dir.io, &identity).map_err(|error| error.at(&self.dir.path))?;
        let mut dir = DataDir { dir: self.dir, identity };
        dir.ensure_subdirectories()?;
        // A log directory that was emptied with `rm *` still has the hidden link to its previous owner. Take it over.
        dir.follow_wal_dir()?;
        dir.dir.claim_log()?;
        Ok(dir)
    }
}

impl Drop for LockedDir {
    /// Closing the file is not enough: a child process that another thread is starting shares it until `exec`.
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.lock, FlockOperation::Unlock);
    }
}

impl LockedDir {
    fn open(path: &Path) -> Result<Self, DataDirError> {
        let failed = |action| move |source| DataDirError::Failed { path: path.to_owned(), action, source };
        match std::fs::metadata(path) {
            Ok(meta) if !meta.is_dir() => return Err(DataDirError::NotADir(path.to_owned())),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DirBuilder::new().recursive(true).mode(MODE).create(path).map_err(failed("create it"))?;
            }
            Err(error) => return Err(failed("inspect it")(error)),
        }

        let lock = File::open(path).map_err(failed("open it"))?;
        rustix::fs::access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|errno| failed("read and write it")(errno.into()))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(DataDirError::Locked(path.to_owned())),
            Err(errno) => return Err(failed("lock it")(errno.into())),
        }

        let mode = lock.metadata().map_err(failed("inspect it"))?.permissions().mode() & 0o777;
        let others_have_access = mode & !MODE != 0;
        let loose_permissions = others_have_access.then_some(mode);
        Ok(Self { path: path.to_owned(), io: RealIo::new(path), log_at: None, log_lock: None, loose_permissions, lock })
    }

    fn create_subdirectory(&self, path: &Path) -> Result<(), DataDirError> {
        DirBuilder::new().mode(MODE).create(path).map_err(|error| self.failed("create its subdirectories", error))
    }

    /// Creates an external log directory and the link to it. If a crash leaves only one, the next start creates the
    /// other.
    fn link_log(&self, log_at: &Path) -> Result<(), DataDirError> {
        let failed = |error| self.failed("create its log directory (--wal-dir)", error);
        DirBuilder::new().recursive(true).mode(MODE).create(log_at).map_err(failed)?;
        self.check_log_dir_is_empty(log_at)?;
        let log_at = log_at.canonicalize().map_err(failed)?;
        sync_ancestors(&log_at).map_err(failed)?;
        std::os::unix::fs::symlink(&log_at, self.path.join(LOG)).map_err(failed)
    }

    /// Checks that creating a log at `log_at` would overwrite nothing. Ignores hidden files and `lost+found`. An entry
    /// that cannot be read counts as a file.
    fn check_log_dir_is_empty(&self, log_at: &Path) -> Result<(), DataDirError> {
        let entries = match std::fs::read_dir(log_at) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(self.failed("inspect its log directory (--wal-dir)", error)),
        };
        let names = entries
            .map(|entry| entry.map_or_else(|_| String::new(), |entry| entry.file_name().to_string_lossy().into()));
        match names.into_iter().find(|name: &String| name != IGNORED && !name.starts_with('.')) {
            Some(_) => Err(DataDirError::LogDirTaken(log_at.to_owned())),
            None => Ok(()),
        }
    }

    /// Checks that a directory without an identity holds no unconverted etcd data and no reserved name. Other files
    /// only cause a warning.
    fn check_unused(&self) -> Result<(), DataDirError> {
        let entries = std::fs::read_dir(&self.path).map_err(|error| self.failed("list it", error))?;
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| self.failed("list it", error))?;
            names.push(entry.file_name().to_string_lossy().into_owned());
        }

        let has_conversion_record = names.iter().any(|name| name == conversion::FILE.name);
        if etcd::has_data(&self.path) && !has_conversion_record {
            return Err(DataDirError::Etcd(self.path.clone()));
        }
        if let Some(found) = names.iter().filter(|name| is_reserved(name)).min() {
            return Err(DataDirError::NotOurs { path: self.path.clone(), found: found.clone() });
        }

        let expected = [
            IGNORED,
            CERTIFICATES,
            etcd::MEMBER,
            etcd::BLOCKER,
            conversion::FILE.name,
            // Temporary files that a crash during a write may leave.
            identity::FILE.new_name,
            unfinished::FILE.new_name,
        ];
        if let Some(filename) = names.iter().filter(|name| !expected.contains(&name.as_str())).min() {
            tracing::warn!(target: "conclave", filename, "found invalid file under data directory; ignoring it");
        }
        Ok(())
    }

    fn has(&self, file: &str) -> Result<bool, DataDirError> {
        use conclave_storage::fs::LogIo;
        Ok(self.io.list().map_err(|error| self.failed("list it", error))?.iter().any(|name| name == file))
    }

    fn sync(&self) -> Result<(), DataDirError> {
        self.lock.sync_all().map_err(|error| self.failed("sync it", error))
    }

    /// Makes the path to the directory durable. Otherwise a crash could lose the directory and its votes, and the
    /// member would start as new.
    ///
    /// An interrupted earlier start may have created any ancestor, so all are synced. Inaccessible or read-only ones
    /// cannot have been created by this program and are skipped.
    fn sync_ancestors(&self) -> Result<(), DataDirError> {
        let path = self.path.canonicalize().map_err(|error| self.failed("resolve its path", error))?;
        sync_ancestors(&path).map_err(|error| self.failed("sync its parent directories", error))
    }

    fn failed(&self, action: &'static str, source: io::Error) -> DataDirError {
        DataDirError::Failed { path: self.path.clone(), action, source }
    }
}

fn is_reserved(name: &str) -> bool {
    RESERVED.iter().any(|reserved| name == *reserved || (reserved.ends_with('-') && name.starts_with(reserved)))
}

/// Syncs every ancestor of `path`.
fn sync_ancestors(path: &Path) -> io::Result<()> {
    for above in path.ancestors().skip(1) {
        match File::open(above).and_then(|dir| dir.sync_all()) {
            Err(error) if !NOT_OURS_TO_SYNC.contains(&error.kind()) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
