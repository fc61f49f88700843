//! Errors of the raft-rs wrapper. They keep only the text of that crate's errors, whose types stay in this module.

/// Why Raft cannot start.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    #[error("{0} ms is too long")]
    IntervalTooLong(u64),
    #[error("cannot decode the stored Raft configuration: {0}")]
    UnreadableConfiguration(String),
    #[error("the stored Raft configuration has no voter")]
    NoVoter,
    /// raft-rs rejected its settings or the stored state.
    #[error("cannot start Raft: {0}")]
    Rejected(String),
}

/// A log entry is marked as a membership change, but does not hold one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidChange(pub(super) String);
