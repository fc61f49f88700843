//! Replaces the state with a snapshot from the leader. Used by the apply thread, start-up and the simulator.
//!
//! The snapshot must be *staged*: received completely, verified and synced to a file. [`Install::new`] *claims* that
//! file, so that no newer snapshot replaces it. [`Install::finish`] then switches to a store with the snapshot's
//! contents.
//!
//! [`Staging`] builds that store before it offers the snapshot to Raft. If the member crashes before the switch, only
//! the file survives, so an install at start-up first builds the store again.

use conclave_state::{
    snapshot::{InvalidSnapshot, SnapshotMeta},
    state::State,
};
use conclave_storage::{failure::Failure, fs::LogIo};

use super::staging::{Staging, StagingFailed};
use crate::log::EXIT_LOG;

/// Why an install failed. The previous state remains.
#[derive(Debug, thiserror::Error)]
pub enum InstallFailed {
    #[error(transparent)]
    Failed(#[from] StagingFailed),
    #[error("the staged snapshot is corrupt on disk ({0}). Restart this member to receive a new one")]
    Damaged(InvalidSnapshot),
}

impl From<InstallFailed> for Failure {
    fn from(error: InstallFailed) -> Self {
        match error {
            InstallFailed::Failed(failed) => failed.into(),
            InstallFailed::Damaged(_) => Self { code: EXIT_LOG, cause: "data-damaged", text: error.to_string() },
        }
    }
}

/// A staged snapshot that is claimed for installation.
pub struct Install {
    meta: SnapshotMeta,
}

impl Install {
    /// Claims the staged snapshot for installation.
    ///
    /// # Panics
    /// Panics if `meta` is not staged. A snapshot stays staged once Raft has accepted it or the log starts after it.
    #[must_use]
    pub fn new<I: LogIo>(staging: &mut Staging<I>, meta: &SnapshotMeta) -> Self {
        assert_eq!(staging.staged(), Some(meta), "the snapshot to install is staged");
        staging.claim();
        Self { meta: meta.clone() }
    }

    /// Makes the new state durable, publishes it, and deletes the file.
    ///
    /// # Errors
    /// Any error is fatal to the member. The next start repeats the install.
    pub fn finish<I: LogIo>(&self, staging: &mut Staging<I>, state: &mut State) -> Result<(), InstallFailed> {
        state.install(staging.take_store()?, self.meta.index, self.meta.term);
        Ok(staging.discard(&self.meta)?)
    }
}
