//! Installs the staged snapshot as the state, in bounded steps. Used by the apply thread, start-up and the simulator.

use conclave_state::{
    snapshot::{Checker, InvalidSnapshot, Records, SnapshotMeta},
    state::State,
};
use conclave_storage::{
    failure::Failure,
    fs::LogIo,
    mutants::{self, Mutant},
};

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
    checker: Checker,
    at: u64,
    started: bool,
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
        Self { meta: meta.clone(), checker: Checker::new(), at: 0, started: false }
    }

    /// Runs one bounded step. Returns `true` once the new state is durable and published, and the file is deleted.
    ///
    /// # Errors
    /// Any error is fatal to the member. The next start repeats the install.
    pub fn step<I: LogIo>(&mut self, staging: &mut Staging<I>, state: &mut State) -> Result<bool, InstallFailed> {
        if !self.started {
            self.started = true;
            state.install_begin(self.meta.index, self.meta.term);
            return Ok(false);
        }
        if self.checker.is_complete() {
            state.install_end();
            staging.discard(&self.meta)?;
            return Ok(true);
        }
        let bytes = staging.read_staged(self.at, STEP_BYTES as u64)?;
        if bytes.is_empty() {
            return Err(InstallFailed::Damaged(InvalidSnapshot::Short));
        }
        self.at += bytes.len() as u64;
        let mut blocks: Vec<Records> = Vec::new();
        self.checker.push(&bytes, &mut |block| blocks.push(block)).map_err(InstallFailed::Damaged)?;
        let lost = usize::from(mutants::is(Mutant::HalfArchive) && blocks.len() > 1);
        state.install_batch(
            blocks
                .iter()
                .skip(lost)
                .flat_map(|block| block.records.iter().map(|(key, value)| (block.family, &key[..], value.clone()))),
        );
        Ok(false)
    }

    /// Returns the number of snapshot bytes installed so far.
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
