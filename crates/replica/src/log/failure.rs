//! Errors of the Raft log.

use std::{fmt, io};

use conclave_storage::{
    failure::{self, Failure},
    types::LogIndex,
};

/// Exit code of a member that stopped because its log could not be written, synced or read: `EX_TEMPFAIL` of
/// `sysexits.h`, since a restart reads back what really reached the disk.
pub const EXIT_LOG: i32 = 75;

/// A fatal file error at run time. The process must exit with [`EXIT_LOG`] without acknowledging anything more. The
/// failed operation's effect is unknown until the next start reads the log.
#[derive(Debug, thiserror::Error)]
#[error("raft log: cannot {action} {file}: {source}. {}", self.advice())]
pub struct LogFailed {
    pub action: &'static str,
    pub file: String,
    pub source: io::Error,
}

impl LogFailed {
    pub(super) fn new(action: &'static str, file: &str, source: io::Error) -> Self {
        Self { action, file: file.to_owned(), source }
    }

    /// Returns whether the disk is full or the user's disk quota is exceeded.
    #[must_use]
    pub fn is_full(&self) -> bool {
        failure::is_full(self.source.kind())
    }

    fn advice(&self) -> &'static str {
        if self.is_full() {
            conclave_storage::engine::error::ADVICE_SPACE
        } else {
            "No acknowledged write was lost. Check the kernel log for disk errors, then restart this member. If the \
             error recurs, change the disk and replace this member (docs/operations/replacing-a-member.md)"
        }
    }
}

impl From<LogFailed> for Failure {
    fn from(failed: LogFailed) -> Self {
        Self::of_disk(EXIT_LOG, failed.source.kind(), failed.to_string())
    }
}

/// Why a log was not opened. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Failed(#[from] LogFailed),
    #[error("{0}")]
    Corrupt(Box<Corruption>),
    #[error(
        "raft log: {file} cannot be trusted ({detail}), so the votes of this member are lost. All files were kept. \
         Replace this member (docs/operations/replacing-a-member.md), or restore a backup; a member that starts \
         without its vote could elect two leaders in one term"
    )]
    HardStateLost { file: &'static str, detail: String },
    #[error("raft log: {file} has format {found}; this version reads up to {known}. Use a newer version")]
    NewerFormat { file: String, found: u32, known: u32 },
    #[error("raft log: {file} belongs to another member or to an earlier incarnation of this one")]
    Foreign { file: String },
    #[error(
        "raft log: the directory has no file `hard-state` although this member has already run. Restore the \
         directory, or replace this member (docs/operations/replacing-a-member.md)"
    )]
    Missing,
    #[error(
        "raft log: synced data was lost again, and {0} damaged logs are already quarantined (`*.aside-*` in the log \
         directory). The disk is probably failing: replace it, or remove those files to allow another recovery"
    )]
    TooManyQuarantined(usize),
    #[error("raft log: segment size {0} is too small or not a multiple of 4096")]
    SegmentSize(u64),
}

/// Corruption: synced records are damaged or missing. Never repaired by truncation, because the member may have
/// acknowledged them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    pub file: String,
    /// Where the damage begins.
    pub offset: u64,
    pub damage: Damage,
    /// Last readable index before the damage.
    pub readable_to: LogIndex,
    /// Last index that is known to have been durable.
    pub durable_to: LogIndex,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// A record's checksum, its length or its place in the chain is wrong.
    Record,
    /// A segment that the HardState file names is missing, or its header cannot be read.
    Segment,
    /// Both sync watermarks at the head of the last segment are unreadable. They record how far the log was synced.
    Marks,
    /// Records are individually valid but not consecutive.
    Order,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = match self.damage {
            Damage::Record => "a damaged record",
            Damage::Segment => "a missing or unreadable segment",
            Damage::Marks => "unreadable sync watermarks",
            Damage::Order => "records out of order",
        };
        write!(
            f,
            "raft log: {description} in {} at byte {}: readable up to index {}, but synced at least up to index {}. \
             The disk lost or changed synced data; nothing was truncated and all files were kept. Save a copy of the \
             data directory, then restore a backup (single member), or replace this member \
             (docs/operations/replacing-a-member.md)",
            self.file, self.offset, self.readable_to, self.durable_to
        )
    }
}

/// Why entries could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Below the first index: a follower that needs it gets a snapshot.
    #[error("raft log: the entry was compacted")]
    Truncated,
    /// Above the last index on disk.
    #[error("raft log: the entry is not on disk")]
    Unavailable,
    /// Fatal, like a failed write.
    #[error(transparent)]
    Failed(#[from] LogFailed),
    #[error("{0}")]
    Corrupt(Box<Corruption>),
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Failed(failed) => failed.into(),
            other => Self { code: EXIT_LOG, cause: "data-damaged", text: other.to_string() },
        }
    }
}
