//! Implements Raft's storage: recent entries come from memory, older ones from the log on disk.
//!
//! The log is written asynchronously, so Raft must be able to read an entry before the log thread has written it.
//! Entries therefore stay in memory until both persisted and applied.
//!
//! Only indexes below the first in-memory entry are read from disk. At higher indexes, the disk may still hold entries
//! that a new leader has replaced.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use conclave_state::snapshot::SnapshotMeta;
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId, Term},
};
use raft::{GetEntriesContext, RaftState, StorageError, eraftpb};

use super::convert::{entry_copy, entry_in, snapshot_in};
use crate::log::{LogEntry, LogReader, ReadError};

/// Applied entries are evicted while more than this many entries are in memory. `keep_bytes` alone would not bound the
/// memory of small entries, because each takes about 150 bytes besides its data.
const KEEP_ENTRIES: usize = 8_000;

pub(super) struct Storage<Io: LogIo> {
    reader: LogReader<Io>,
    /// Bytes of applied entries kept in memory for slightly lagging followers.
    keep_bytes: usize,
    initial_state: RaftState,
    /// Consecutive entries up to the end of the log. Earlier ones are read from disk.
    recent: VecDeque<eraftpb::Entry>,
    /// The index of the first entry in `recent` or, if it is empty, of the next entry to be appended.
    recent_first: u64,
    recent_bytes: usize,
    /// Index and term of the last accepted snapshot. The log starts after it, even before the log thread discards
    /// earlier entries. Both are 0 if Raft has accepted none since start-up.
    snapshot_index: u64,
    snapshot_term: u64,
    /// Snapshots held open, by follower.
    snapshots: BTreeMap<u64, SnapshotMeta>,
    /// Followers for which Raft requested a snapshot that is not open.
    snapshot_requests: RefCell<BTreeSet<u64>>,
    /// Start indexes of on-disk entries that Raft wants to send, at most one per follower.
    entry_requests: RefCell<BTreeSet<u64>>,
    /// Batches read for those requests, by first index. Raft's read removes the batch that it returns.
    fetched: RefCell<BTreeMap<u64, Vec<eraftpb::Entry>>>,
}

impl<Io: LogIo> Storage<Io> {
    pub(super) fn new(reader: LogReader<Io>, initial_state: RaftState, keep_bytes: usize) -> Self {
        let recent_first = reader.last_index().0 + 1;
        Self {
            reader,
            keep_bytes,
            initial_state,
            recent: VecDeque::new(),
            recent_first,
            recent_bytes: 0,
            snapshot_index: 0,
            snapshot_term: 0,
            snapshots: BTreeMap::new(),
            snapshot_requests: RefCell::default(),
            entry_requests: RefCell::default(),
            fetched: RefCell::default(),
        }
    }

    /// Restarts the log after a snapshot that Raft accepted.
    pub(super) fn restart_after(&mut self, index: LogIndex, term: Term) {
        assert!(index.0 > self.snapshot_index, "a snapshot advances the log");
        self.snapshot_index = index.0;
        self.snapshot_term = term.0;
        self.recent.clear();
        self.recent_bytes = 0;
        self.recent_first = index.0 + 1;
    }

    /// Sets or clears the snapshot held open for a follower.
    pub(super) fn offer(&mut self, to: MemberId, snapshot: Option<SnapshotMeta>) {
        match snapshot {
            Some(snapshot) => drop(self.snapshots.insert(to.0, snapshot)),
            None => drop(self.snapshots.remove(&to.0)),
        }
    }

    /// Returns the followers for which Raft requested a snapshot since the last call.
    pub(super) fn take_snapshot_requests(&mut self) -> Vec<MemberId> {
        std::mem::take(self.snapshot_requests.get_mut()).into_iter().map(MemberId).collect()
    }

    /// Returns the start indexes of on-disk entries requested since the last call.
    pub(super) fn take_requested(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.entry_requests.get_mut())
    }

    /// Puts back a request from [`Self::take_requested`] that cannot be served yet.
    pub(super) fn request_entries(&mut self, from: u64) {
        self.entry_requests.get_mut().insert(from);
    }

    /// Stores a batch for Raft's next read at `from`.
    pub(super) fn put_fetched(&mut self, from: u64, entries: Vec<eraftpb::Entry>) {
        self.fetched.get_mut().insert(from, entries);
    }

    /// Drops the fetched batches that no follower is waiting for.
    pub(super) fn keep_fetched(&mut self, waited_for: impl Fn(u64) -> bool) {
        self.fetched.get_mut().retain(|from, _| waited_for(*from));
    }

    /// Returns the first index held in memory.
    pub(super) fn in_memory_from(&self) -> u64 {
        self.recent_first
    }

    fn last(&self) -> u64 {
        self.recent_first + self.recent.len() as u64 - 1
    }

    /// Appends new entries from Raft, replacing any existing entries from their first index on.
    pub(super) fn append(&mut self, entries: Vec<eraftpb::Entry>) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        assert!(first <= self.last() + 1, "raft left a gap before entry {first}");
        // After a restart, uncommitted entries are only on disk, so a new leader can replace entries below
        // `recent_first`. Lowering it hides the replaced entries, which stay on disk until the log thread catches up.
        if first <= self.recent_first {
            self.recent.clear();
            self.recent_bytes = 0;
            self.recent_first = first;
        }
        while self.last() >= first {
            let replaced = self.recent.pop_back().expect("the last index is not below the first cached index");
            self.recent_bytes -= replaced.data.len();
        }
        for entry in entries {
            assert_eq!(entry.index, self.last() + 1, "entries are consecutive");
            self.recent_bytes += entry.data.len();
            self.recent.push_back(entry);
        }
    }

    /// Evicts persisted and applied entries while more than `keep_bytes` or [`KEEP_ENTRIES`] are in memory.
    pub(super) fn forget(&mut self, persisted: u64, applied: u64) {
        let evictable_through = persisted.min(applied);
        while (self.recent_bytes > self.keep_bytes || self.recent.len() > KEEP_ENTRIES)
            && self.recent_first <= evictable_through
        {
            let Some(entry) = self.recent.pop_front() else { break };
            self.recent_bytes -= entry.data.len();
            self.recent_first += 1;
        }
    }

    /// Bytes of entries held in memory.
    pub(super) fn bytes(&self) -> usize {
        self.recent_bytes
    }

    fn in_memory(&self, index: u64) -> Option<&eraftpb::Entry> {
        let position = index.checked_sub(self.recent_first)?;
        self.recent.get(usize::try_from(position).ok()?)
    }
}

fn to_raft_error(error: ReadError) -> raft::Error {
    raft::Error::Store(match error {
        ReadError::Truncated => StorageError::Compacted,
        ReadError::Unavailable => StorageError::Unavailable,
        // Raft panics on this error, as intended: an unreadable log is fatal.
        ReadError::Failed(_) | ReadError::Corrupt(_) => StorageError::Other(Box::new(error)),
    })
}

impl<Io: LogIo> raft::Storage for Storage<Io> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_state.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if low <= self.snapshot_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if low < self.recent_first && context.can_async() {
            // Raft wants on-disk entries for a follower. Another thread reads them, and Raft then asks again.
            if let Some(read) = self.fetched.borrow_mut().remove(&low) {
                assert!((1..=high - low).contains(&(read.len() as u64)), "prefetched entries lie within the range");
                return Ok(read);
            }
            if low < self.reader.first_index().0 {
                return Err(raft::Error::Store(StorageError::Compacted));
            }
            self.entry_requests.borrow_mut().insert(low);
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }

        // `low..disk_end` comes from disk, and `disk_end..high` from memory.
        //
        // Only `max_size` may shorten the result. Before it campaigns, raft-rs searches one unlimited read for
        // unapplied configuration changes, and takes a short result as complete.
        let disk_end = self.recent_first.clamp(low, high);
        let read = self.reader.read(LogIndex(low), LogIndex(disk_end), max_bytes).map_err(to_raft_error)?;
        let mut entries: Vec<_> = read.into_iter().map(entry_in).collect();
        let reached_size_limit = (entries.len() as u64) < disk_end - low;
        if reached_size_limit {
            return Ok(entries);
        }

        // Continue with the entries in memory.
        let mut bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        entries.reserve(usize::try_from(high - disk_end).unwrap_or_default());
        for index in disk_end..high {
            let entry = self.in_memory(index).ok_or(raft::Error::Store(StorageError::Unavailable))?;
            bytes += entry.data.len() as u64;
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if let Some(entry) = self.in_memory(index) {
            return Ok(entry.term);
        }
        let has_snapshot = self.snapshot_index > 0;
        if has_snapshot && index <= self.snapshot_index {
            return if index == self.snapshot_index {
                Ok(self.snapshot_term)
            } else {
                Err(raft::Error::Store(StorageError::Compacted))
            };
        }
        if index >= self.recent_first {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        match self.reader.term(LogIndex(index)) {
            Some(Term(term)) => Ok(term),
            None => Err(raft::Error::Store(StorageError::Compacted)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.reader.first_index().0.max(self.snapshot_index + 1))
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only a snapshot opened for this follower. If there is none, Raft retries at the next heartbeat.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        let first = self.reader.first_index().0;
        // A snapshot is useless if the log after it has been truncated.
        let is_usable = |meta: &&SnapshotMeta| meta.index.0 >= request_index && meta.index.0 + 1 >= first;
        if let Some(snapshot) = self.snapshots.get(&to).filter(is_usable).and_then(snapshot_in) {
            return Ok(snapshot);
        }
        self.snapshot_requests.borrow_mut().insert(to);
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// Copies entries for the log thread. Raft keeps the originals.
pub(super) fn share(entries: &[eraftpb::Entry]) -> Vec<LogEntry> {
    entries.iter().map(entry_copy).collect()
}

#[cfg(test)]
mod tests;
