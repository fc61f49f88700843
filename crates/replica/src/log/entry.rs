//! Plain input and output types of the log.

use bytes::Bytes;
use conclave_storage::types::{LogIndex, MemberId, Term};

/// Determines how Raft handles a committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A command for the state machine; empty for the entry that opens a leader's term.
    Normal,
    /// A membership change that affects one member.
    ConfChange,
    /// A membership change that can use joint consensus.
    ConfChangeV2,
}

/// One entry of the Raft log. `data` is opaque to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub index: LogIndex,
    pub term: Term,
    pub kind: EntryKind,
    pub data: Bytes,
}

/// Raft's persistent state (Raft paper, figure 2), plus the commit index, which may be lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    /// The candidate that this member voted for in `term`.
    pub vote: Option<MemberId>,
    /// A hint that shortens recovery. It is written with entries and may be lower after a restart.
    pub commit: LogIndex,
}

/// The data to persist for one Raft `Ready`, or several merged ones.
#[derive(Clone, Debug, Default)]
pub struct LogBatch {
    /// Number of the last `Ready`, returned in [`Persisted`].
    pub ready: u64,
    /// If set, the log first restarts after this entry, which a snapshot covers.
    pub reset: Option<(LogIndex, Term)>,
    /// Consecutive entries. They replace any existing entries from the first one's index on.
    pub entries: Vec<LogEntry>,
    pub hard_state: Option<HardState>,
    /// Makes the commit index as durable as the entries. A member that forgot a committed membership change could wait
    /// forever for a removed member's vote.
    pub sync_commit: bool,
}

impl LogBatch {
    /// Merges a later batch into this one, so that they share a write and a sync. Overwritten entries never reach the
    /// disk.
    ///
    /// # Panics
    /// Panics if `later` leaves a gap or has an earlier `ready`. Raft produces batches in order.
    pub fn merge(&mut self, later: Self) {
        assert!(later.ready >= self.ready, "batches merge in the order in which raft made them");
        self.ready = later.ready;
        self.sync_commit |= later.sync_commit;
        if later.reset.is_some() {
            // Earlier entries are in the snapshot or were never committed.
            assert!(later.reset >= self.reset, "the log never moves backwards");
            self.reset = later.reset;
            self.entries.clear();
        }

        // The later entries replace this batch's from their first index on.
        if let (Some(later_first), Some(first)) = (later.entries.first(), self.entries.first()) {
            let keep = later_first.index.0.saturating_sub(first.index.0);
            assert!(keep <= self.entries.len() as u64, "no gap between merged batches");
            self.entries.truncate(usize::try_from(keep).expect("not above the length of a vector"));
        }
        if self.entries.is_empty() {
            self.entries = later.entries;
        } else {
            self.entries.extend(later.entries);
        }
        self.hard_state = later.hard_state.or(self.hard_state);
    }
}

/// Proof that a batch is synced. Only the log store creates one, and releasing held messages requires it.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "held messages are released only with this token"]
pub struct Persisted {
    ready: u64,
    last: LogIndex,
}

impl Persisted {
    pub(super) fn new(ready: u64, last: LogIndex) -> Self {
        Self { ready, last }
    }

    /// Every `Ready` up to this one is durable.
    #[must_use]
    pub fn ready(&self) -> u64 {
        self.ready
    }

    /// Last index of the log on disk.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.last
    }
}
