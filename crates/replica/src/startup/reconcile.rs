//! Reconciles the Raft log and the state at start-up.
//!
//! After a crash the log holds at least all acknowledged entries, and the state is at its last flush. The commit index
//! is written only occasionally, so it may be below the applied index. It should never exceed the log's end, but
//! raft-rs would panic if it did. It is clamped in both directions.
//!
//! Any other mismatch means that the log or the state was lost or replaced. The member then refuses to start and keeps
//! every file, since it could contradict its earlier votes and acknowledgements.

use conclave_state::snapshot::SnapshotMeta;
use conclave_storage::types::{LogIndex, Term};

use crate::{log::Recovered, raft::core::RaftStart};

/// The state machine's position on disk.
#[derive(Clone, Debug)]
pub struct StatePosition {
    pub applied: (LogIndex, Term),
    /// An entry that a crash left partly applied, and that is therefore committed.
    pub unfinished: Option<LogIndex>,
    /// Empty before the first start was finished.
    pub conf_state: Vec<u8>,
}

/// A mismatch between the log and the state. No file was changed.
///
/// `startup::recovery` detects `Votes`. This module detects the other variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error(
        "the raft log ends at index {last}, but the state has applied index {applied}: synced entries are gone. \
         Nothing was changed. Restore the log directory, or replace this member \
         (docs/operations/replacing-a-member.md); for a single member, restore a backup"
    )]
    LogShort { last: LogIndex, applied: LogIndex },
    #[error(
        "the raft log begins at index {first}, but the state has applied only index {applied}: the entries in between \
         were already compacted. Nothing was changed. Restore the store directory, or replace this member \
         (docs/operations/replacing-a-member.md); for a single member, restore a backup"
    )]
    Hole { first: LogIndex, applied: LogIndex },
    #[error(
        "the raft log holds term {in_log} at index {index}, but the state applied it in term {in_state}: they come \
         from different members or different points in time. Nothing was changed. Restore both directories from the \
         same copy"
    )]
    Terms { index: LogIndex, in_log: Term, in_state: Term },
    #[error(
        "the raft log records votes up to term {in_log}, but the state applied entry {index} in term {in_state}: the \
         log directory is an old copy, and later votes are lost. Nothing was changed. Restore the log directory, or \
         replace this member (docs/operations/replacing-a-member.md)"
    )]
    Votes { in_log: Term, index: LogIndex, in_state: Term },
    #[error(
        "the raft log holds votes or entries, but the state is empty. Nothing was changed. Restore the store \
         directory, or replace this member (docs/operations/replacing-a-member.md); for a single member, restore a \
         backup"
    )]
    StateLost,
}

/// Returns whether the staged snapshot must be installed first, because a crash came after the log restarted for it but
/// before the install. A snapshot that Raft never accepted has no effect.
#[must_use]
pub fn install_due(log: &Recovered, state: &StatePosition, staged: Option<&SnapshotMeta>) -> bool {
    // `log.base` is the index and term of the entry before the log's first.
    let (base_index, _) = log.base;
    let (applied, _) = state.applied;
    base_index > applied && staged.is_some_and(|meta| (meta.index, meta.term) == log.base)
}

/// Returns whether the member should bootstrap an empty state, on its first start or after an interrupted one.
/// `initialised` is whether a first start ever completed.
///
/// # Errors
/// Fails if the state existed and has been lost.
pub fn may_bootstrap(initialised: bool, log: &Recovered, state: &StatePosition) -> Result<bool, Mismatch> {
    if !state.conf_state.is_empty() {
        return Ok(false);
    }
    // With no vote and no entry, nothing was ever acknowledged.
    if !initialised && log.last == LogIndex(0) && log.hard_state.term == Term(0) && log.hard_state.vote.is_none() {
        return Ok(true);
    }
    Err(Mismatch::StateLost)
}

/// Returns Raft's starting state. `term_at` returns an entry's term in the log, if known.
///
/// # Errors
/// Fails if the log and state cannot belong to the same member at the same time.
pub fn fit(
    log: &Recovered,
    term_at: impl Fn(LogIndex) -> Option<Term>,
    state: StatePosition,
) -> Result<RaftStart, Mismatch> {
    let (applied, in_state) = state.applied;
    let committed = state.unfinished.map_or(applied, |index| index.max(applied));
    if log.last < committed {
        return Err(Mismatch::LogShort { last: log.last, applied: committed });
    }
    if log.first > applied.next() {
        return Err(Mismatch::Hole { first: log.first, applied });
    }
    if let Some(in_log) = term_at(applied)
        && in_log != in_state
    {
        return Err(Mismatch::Terms { index: applied, in_log, in_state });
    }
    let mut hard_state = log.hard_state;
    hard_state.commit = hard_state.commit.max(committed).min(log.last);
    Ok(RaftStart { hard_state, applied, boot_count: log.epoch, conf_state: state.conf_state })
}
