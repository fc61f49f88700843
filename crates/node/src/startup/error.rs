//! Start-up errors, with their messages and exit codes.

use std::path::PathBuf;

use conclave_net::initial_cluster::InitialClusterError;
use conclave_replica::{
    log,
    raft::core::RaftStartError,
    snapshot::{install::InstallFailed, staging::StagingFailed},
    startup::reconcile::Mismatch,
};
use conclave_storage::{
    engine,
    failure::{self, Failure},
};
use rustix::io::Errno;

use crate::datadir::DataDirError;

/// Why a member cannot start. The messages include a remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the initial cluster does not name this member ({0}), or names it twice")]
    NotInitial(String),
    #[error("{0}")]
    Initial(InitialClusterError),
    #[error("data directory {path}: {found}. {missing_hint}")]
    Nothing { path: PathBuf, found: &'static str, missing_hint: &'static str },
    #[error("data directory {path} holds {description} {found:x}, but {expected:x} was expected. Nothing was changed")]
    Unexpected { path: PathBuf, description: &'static str, found: u64, expected: u64 },
    #[error(
        "the cluster uses feature level {agreed}, but this version supports levels up to {ours}. Nothing was \
         changed. Start the version that the other members run, or a later one"
    )]
    Level { agreed: u32, ours: u32 },
    #[error("the initial cluster gives two members the same peer URLs")]
    SameUrls,
    #[error(
        "the data directory holds an unfinished bootstrap with different peer URLs or a different cluster token than \
         {0} has now. Use the original settings, or an empty directory"
    )]
    OtherMember(String),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Log(#[from] log::OpenError),
    #[error(transparent)]
    Engine(#[from] engine::OpenError),
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    #[error(transparent)]
    Staging(#[from] StagingFailed),
    #[error(transparent)]
    Install(#[from] InstallFailed),
    #[error("{0} (recovery from the other members is possible but was not attempted)")]
    Recovering(String),
    #[error(transparent)]
    Raft(#[from] RaftStartError),
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

/// Exit code for a data directory that is empty, belongs to another member, or has lost acknowledged data (`EX_CONFIG`
/// in `sysexits.h`).
pub const EXIT_IDENTITY: i32 = 78;
/// Exit code of a member that was removed from its cluster. Distinct from the codes of failures that a restart may fix.
pub const EXIT_REMOVED: i32 = 79;

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let (code, cause) = error.exit();
        Self { code, cause, text: error.to_string() }
    }
}

impl StartError {
    /// Returns the exit code and cause that a running member uses for the same disk error.
    fn disk_error_exit(&self) -> Option<(i32, &'static str)> {
        let source = match self {
            Self::DataDir(DataDirError::Failed { source, .. }) => source,
            Self::Log(log::OpenError::Failed(failed)) => &failed.source,
            Self::Staging(failed) | Self::Install(InstallFailed::Failed(failed)) => &failed.source,
            Self::Log(log::OpenError::Corrupt(_))
            | Self::Install(InstallFailed::Damaged(_))
            | Self::Mismatch(Mismatch::LogShort { .. } | Mismatch::Hole { .. }) => {
                return Some((log::EXIT_LOG, "data-damaged"));
            }
            Self::Engine(engine::OpenError::Locked(_)) => return None,
            Self::Engine(error) => return Some((engine::EXIT_STORE, error.cause())),
            _ => return None,
        };
        if failure::is_full(source.kind()) {
            return Some((log::EXIT_LOG, "disk-full"));
        }
        // A wrong path or a permission error is not a disk failure.
        (Errno::from_io_error(source) == Some(Errno::IO)).then_some((log::EXIT_LOG, "disk-failed"))
    }

    /// Returns the exit code and a machine-readable cause.
    #[must_use]
    pub fn exit(&self) -> (i32, &'static str) {
        match self {
            Self::Nothing { .. } => (EXIT_IDENTITY, "empty-data"),
            Self::Unexpected { .. } | Self::OtherMember(_) => (EXIT_IDENTITY, "identity-mismatch"),
            Self::Mismatch(Mismatch::Votes { .. }) => (EXIT_IDENTITY, "hard-state-lost"),
            Self::Mismatch(Mismatch::StateLost) | Self::DataDir(DataDirError::Incomplete { .. }) => {
                (EXIT_IDENTITY, "data-lost")
            }
            Self::DataDir(DataDirError::Corrupt { .. } | DataDirError::CorruptPeers { .. }) => {
                (EXIT_IDENTITY, "identity-damaged")
            }
            Self::DataDir(DataDirError::Etcd(_) | DataDirError::NotOurs { .. }) => (EXIT_IDENTITY, "foreign-data"),
            Self::Log(log::OpenError::HardStateLost { .. } | log::OpenError::Foreign { .. }) => {
                (EXIT_IDENTITY, "hard-state-lost")
            }
            Self::DataDir(DataDirError::Unfinished { .. } | DataDirError::CorruptUnfinished { .. }) => {
                (EXIT_IDENTITY, "unfinished")
            }
            Self::Level { .. } => (EXIT_IDENTITY, "newer-data"),
            Self::NotInitial(_) | Self::Initial(_) | Self::SameUrls => (1, "configuration"),
            Self::DataDir(_)
            | Self::Log(_)
            | Self::Engine(_)
            | Self::Mismatch(_)
            | Self::Staging(_)
            | Self::Install(_)
            | Self::Recovering(_)
            | Self::Raft(_)
            | Self::Thread(_) => self.disk_error_exit().unwrap_or((1, "start-failed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_disk_errors_use_the_runtime_exit_codes() {
        let exit = |errno: Errno| {
            let failed = log::LogFailed { action: "sync", file: "the log folder".to_owned(), source: errno.into() };
            StartError::Log(failed.into()).exit()
        };
        let expected = [(75, "disk-failed"), (75, "disk-full"), (1, "start-failed")];
        assert_eq!([Errno::IO, Errno::NOSPC, Errno::ACCESS].map(exit), expected);
        assert_eq!(StartError::Engine(engine::OpenError::Corrupt(String::new())).exit(), (74, "data-damaged"));
    }
}
