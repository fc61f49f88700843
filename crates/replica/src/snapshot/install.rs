//! Installs the staged snapshot as the state, in bounded steps. Used by the apply thread, start-up and the simulator.
//!
//! The new store is usually built while the snapshot arrives. After a reconnect or a restart, it is built from the file.

use conclave_state::{
    snapshot::{Checker, InvalidSnapshot, Records, SnapshotMeta},
    state::{NextState, State},
};
use conclave_storage::{failure::Failure, fs::LogIo};

use super::staging::{Staging, StagingFailed};
use crate::log::EXIT_LOG;

/// Bytes installed per step. Bounds the wait for the snapshot receiver and for threads that need the CPU.
const STEP_BYTES: usize = 64 << 10;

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

/// An install in progress. If dropped early, it must start over.
pub struct Install {
    meta: SnapshotMeta,
    /// `None` before the first step.
    next: Option<NextState>,
    is_built: bool,
    checker: Checker,
    at: u64,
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
        Self { meta: meta.clone(), next: None, is_built: false, checker: Checker::new(), at: 0 }
    }

    /// Runs one bounded step. Returns `true` once the new state is durable and published, and the file is deleted.
    ///
    /// # Errors
    /// Any error is fatal to the member. The next start repeats the install.
    pub fn step<I: LogIo>(&mut self, staging: &mut Staging<I>, state: &mut State) -> Result<bool, InstallFailed> {
        if let Some(next) = self.next.take_if(|_| self.is_built) {
            state.install(next, self.meta.index, self.meta.term);
            staging.discard(&self.meta)?;
            return Ok(true);
        }
        let Some(next) = &mut self.next else {
            let built = staging.take_built();
            self.is_built = built.is_some();
            self.next = Some(built.unwrap_or_else(|| staging.next_state()));
            return Ok(false);
        };
        let bytes = staging.read_staged(self.at, STEP_BYTES as u64)?;
        if bytes.is_empty() {
            return Err(InstallFailed::Damaged(InvalidSnapshot::Short));
        }
        self.at += bytes.len() as u64;
        let mut blocks: Vec<Records> = Vec::new();
        self.checker.push(&bytes, &mut |block| blocks.push(block)).map_err(InstallFailed::Damaged)?;
        next.add_blocks(&blocks);
        self.is_built = self.checker.is_complete();
        Ok(false)
    }

    /// Returns the number of bytes read from the file so far.
    pub fn bytes(&self) -> u64 {
        self.at
    }

    /// All steps at once.
    ///
    /// # Errors
    /// As [`Install::step`].
    pub fn finish<I: LogIo>(mut self, staging: &mut Staging<I>, state: &mut State) -> Result<(), InstallFailed> {
        while !self.step(staging, state)? {}
        Ok(())
    }
}
