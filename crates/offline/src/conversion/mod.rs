//! Checks a conversion from etcd beforehand, undoes it, and deletes etcd's files afterwards.
//!
//! A *conversion* creates Conclave's files next to those of a stopped etcd, in the same data directory. The server does
//! that (`server::conversion`), using [`EtcdDir`](crate::restore::EtcdDir). It also *blocks* etcd, by creating a file
//! with which etcd refuses to start.
//!
//! # Invariants
//!
//! - *At most one program can take part in a cluster from a directory.* etcd is blocked before Conclave's files become
//!   usable, and unblocked after they are gone.
//! - *No write is discarded unless the caller asks for that.*
//! - *Every operation can be repeated after a crash.*

mod cleanup;
mod dry_run;
mod undo;

use std::{
    io,
    path::{Path, PathBuf},
};

use conclave_node::datadir::{Conversion, DataDirError, RestoreDir, etcd, has_member, read_identity};
use conclave_state::etcd_file::InvalidFile;
use conclave_storage::{engine::OpenError, fs::RealIo};

use crate::restore::RestoreFailed;
pub use dry_run::{DryRun, DryRunReport};
pub use undo::Discarded;

/// etcd names a WAL file SEQUENCE-INDEX.wal, with 16 hexadecimal digits each.
const WAL_NAME_LEN: usize = "0000000000000000-0000000000000000.wal".len();

/// etcd's `--data-dir` and `--wal-dir`.
#[derive(Clone, Debug)]
pub struct EtcdPaths {
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
}

/// How far the conversion of a directory has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The directory holds neither etcd's data nor a converted member. It may hold a member that began as Conclave.
    Unrelated,
    /// Only etcd's data is usable.
    Unconverted,
    /// The member has its identity, but the cluster has not admitted it yet.
    Joining,
    /// The member can run Raft.
    Converted,
    /// etcd has changed its files since Conclave's were created, or no conversion record links the two.
    Forked,
    /// The deletion of Conclave's files was interrupted.
    Undoing,
}

/// Why an operation failed. `flags` is [`EtcdPaths::flags`].
#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    #[error(transparent)]
    Directory(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Log(#[from] RestoreFailed),
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path}: {source}")]
    Invalid { path: PathBuf, source: InvalidFile },
    #[error("{0} holds no etcd data")]
    NoEtcdData(PathBuf),
    #[error("{0}: no WAL files found; set the --wal-dir that etcd used")]
    NoWal(PathBuf),
    #[error(
        "{0} does not hold this member's WAL. Nothing was changed. Correct --wal-dir, or omit it to keep those files"
    )]
    ForeignWal(PathBuf),
    #[error("{0}: etcd is still running on it")]
    EtcdRunning(PathBuf),
    #[error("{0} is in use. Stop the member first")]
    InUse(PathBuf),
    #[error("etcd has raised a CORRUPT alarm for this member")]
    CorruptAlarm,
    #[error("member {0:x} was removed from its cluster, or never finished joining it")]
    NotAMember(u64),
    #[error("etcd's member list is invalid")]
    InvalidMembers,
    #[error(
        "member {member:x} does not answer at {attempts}. Unlike etcd, Conclave needs connections in both directions. \
         Start the member, open its port, or correct its peer URLs"
    )]
    UnreachablePeer { member: u64, attempts: String },
    #[error(
        "etcd's v2 store holds keys, or held some recently, and Conclave has no v2 store. Copy those that you need \
         to v3, then add `--v2-deprecation=write-only-drop-data` to convert without them"
    )]
    V2Keys,
    #[error(
        "{source}. Stop all members and run `conclavectl conversion abandon {flags}` on each. Then start etcd, write \
         any key, stop etcd cleanly, and retry"
    )]
    Ambiguous { source: InvalidFile, flags: String },
    #[error("{path} has {} MiB free, but about {} MiB are needed", .free >> 20, .needed >> 20)]
    NoSpace { path: PathBuf, free: u64, needed: u64 },
    #[error("{0} already holds a Conclave member")]
    AlreadyConverted(PathBuf),
    #[error(
        "the directory also holds Conclave data, and etcd has run or been restored here since. Choose one history for \
         all members. To keep Conclave's, run `conclavectl conversion cleanup {flags} --discard-writes`. To keep \
         etcd's, run `conclavectl conversion rollback {flags} --discard-writes`"
    )]
    Forked { flags: String },
    #[error("a return to etcd was interrupted. Run `conclavectl conversion abandon {flags}` to finish it")]
    Undoing { flags: String },
    #[error(
        "the cluster may have served as Conclave, and going back discards {discarded}. Nothing was changed. To go \
         back anyway, stop all members and run `conclavectl conversion rollback {flags} --discard-writes` on each. \
         That loses no acknowledged write if a majority of etcd's voters could abandon without a rollback"
    )]
    WouldDiscard { discarded: Discarded, flags: String },
    #[error(
        "this member has not seen the conversion commit, so etcd's files may still be needed. Nothing was changed. \
         Retry when the member serves as Conclave"
    )]
    NotCommitted,
    #[error("the running member keeps its Raft log in `member`. Nothing was changed. Stop or upgrade it first")]
    LogInMember,
}

pub(crate) fn io_error(path: &Path) -> impl Fn(io::Error) -> ConversionError {
    move |source| ConversionError::Io { path: path.to_owned(), source }
}

/// Lists the files in `dir` with this extension, in order. A missing directory has none.
pub(crate) fn files_with_extension(dir: &Path, extension: &str) -> Result<Vec<PathBuf>, ConversionError> {
    let mut files = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => {
            entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()).map_err(io_error(dir))?
        }
    };
    files.retain(|path| path.extension() == Some(extension.as_ref()));
    files.sort();
    Ok(files)
}

impl EtcdPaths {
    pub(crate) fn wal(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join(etcd::WAL))
    }

    /// The files of etcd's WAL, in order.
    pub(crate) fn wal_segments(&self) -> Result<Vec<PathBuf>, ConversionError> {
        let mut segments = files_with_extension(&self.wal(), "wal")?;
        segments.retain(|path| path.file_name().is_some_and(|name| name.len() == WAL_NAME_LEN));
        Ok(segments)
    }

    pub(crate) fn database(&self) -> PathBuf {
        self.data_dir.join(etcd::DATABASE)
    }

    /// The paths as flags that can be pasted into a shell.
    #[must_use]
    pub fn flags(&self) -> String {
        let quote = |path: &Path| {
            let text = path.to_string_lossy();
            let is_plain = text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
            if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
        };
        let wal_flag = self.wal_dir.as_deref().map(|dir| format!(" --wal-dir={}", quote(dir)));
        format!("--data-dir={}{}", quote(&self.data_dir), wal_flag.unwrap_or_default())
    }

    /// Derives the phase from three things in the directory: etcd's files, Conclave's identity file (`has_member`), and
    /// the [`Conversion`] record, which holds a fingerprint of etcd's database at the time of the conversion.
    ///
    /// # Errors
    /// If etcd's database or the record of its conversion cannot be read.
    pub fn phase(&self) -> Result<Phase, ConversionError> {
        let dir = &self.data_dir;
        // The record answers three questions below: was an undo interrupted, was this member converted, and has etcd's
        // database changed since? Only the last fails on an unreadable record, so there is no `?` here.
        let recorded = Conversion::read(dir);
        if matches!(recorded, Ok(Some(Conversion { undoing: true, .. }))) {
            return Ok(Phase::Undoing);
        }

        // etcd's files never existed, or a clean-up has deleted them. An interrupted clean-up may leave the WAL, because
        // it deletes the database first.
        let lacks_database = || matches!(self.database().try_exists(), Ok(false));
        if !etcd::has_data(dir) || (has_member(dir) && lacks_database()) {
            // Only the record's existence matters here, so a damaged one counts too.
            let was_converted = has_member(dir) && !matches!(recorded, Ok(None));
            return Ok(if was_converted { Phase::Converted } else { Phase::Unrelated });
        }

        // From here on, etcd's files exist. `current` has the fingerprint of its database as it is now.
        let current = Conversion::new(dir)?;
        // A conversion writes Conclave's files as a restore does, and may be interrupted after writing the identity.
        // `may_begin` then succeeds, because an unfinished restore may start again.
        if !has_member(dir) || RestoreDir::may_begin(dir).is_ok() {
            return Ok(Phase::Unconverted);
        }
        // The fingerprint of etcd's database changes with each of etcd's commits. Without a record, nothing shows that
        // Conclave's data came from this database, so the two count as separate histories.
        if recorded?.is_none_or(|recorded| recorded.fingerprint != current.fingerprint) {
            return Ok(Phase::Forked);
        }

        // A member that joins has an identity, but no log and state yet (`initialised`) and no data that it converted
        // itself (`origin`). An unreadable identity counts as converted, so that the usual start reports it.
        Ok(match read_identity(&RealIo::read_only(dir)) {
            Ok(Some(identity)) if !identity.initialised && identity.origin.is_none() => Phase::Joining,
            _ => Phase::Converted,
        })
    }
}
