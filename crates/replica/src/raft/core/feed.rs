//! Feeds lagging followers with old entries, read from disk in batches outside the Raft thread.
//!
//! Raft would otherwise read up to its whole 64 MiB window on the thread that handles heartbeats and proposals.
//! Instead, its storage reports such entries as temporarily unavailable and records the index. The caller executes the
//! resulting [`Fetch`] and returns the batch, which Raft then sends.
//!
//! Fetched entries cannot be stale: only persisted, applied entries leave memory, and those are never overwritten. A
//! batch is used only in the term that requested it.
//!
//! raft-rs keeps a [`Progress`] for each follower: `matched` is the last entry that it acknowledged, and `next_idx` the
//! next to send. Raft *probes* a follower whose position is uncertain, and otherwise *replicates* without waiting.
//!
//! # Flow control
//!
//! At most [`MAX_BATCHES`] are in flight to a follower. Raft's own limit does not suffice: every heartbeat response
//! makes room for one more message, and linearizable reads cause thousands of those per second.
//!
//! raft-rs detects loss when the follower rejects a later append. In case all batches were lost, one more may therefore
//! be sent after each election timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};
use raft::{Progress, StateRole};

use super::{Core, convert::entry_in};
use crate::log::{LogEntry, LogReader, ReadError};

/// Maximum bytes per batch, unless a single entry is larger. Half the maximum message size, so that Raft, which also
/// counts entry headers, never splits a batch. A follower syncs this much in a few milliseconds.
const BATCH_BYTES: u64 = 512 << 10;
/// Maximum batches in flight. A follower that applies slowly can defer these and the leader's recent entries.
const MAX_BATCHES: usize = 16;

/// Limits on catching up followers from memory and from disk.
#[derive(Clone, Copy, Debug)]
pub struct FeedConfig {
    /// Bytes of applied entries that stay in memory for followers that are a little behind.
    pub keep_bytes: usize,
    /// Maximum entries per batch.
    pub batch_entries: u64,
}

impl Default for FeedConfig {
    /// `keep_bytes` holds eight full append messages.
    ///
    /// A follower applies 500 entries in a few milliseconds, so catching up barely delays other members that share its
    /// CPUs.
    fn default() -> Self {
        Self { keep_bytes: 8 << 20, batch_entries: 500 }
    }
}

/// A request to read the entries in `from..to` from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    pub from: LogIndex,
    pub to: LogIndex,
    /// The requesting leader's term.
    pub term: Term,
}

impl Fetch {
    /// Reads up to one batch. Returns no entries if the log has since been truncated.
    ///
    /// # Errors
    /// Fails if the log cannot be read, which is fatal to the member.
    pub fn read<Io: LogIo>(&self, reader: &LogReader<Io>) -> Result<Vec<LogEntry>, ReadError> {
        match reader.read(self.from, self.to, BATCH_BYTES) {
            // Raft detects this and falls back to a snapshot.
            Err(ReadError::Truncated | ReadError::Unavailable) => Ok(Vec::new()),
            read => read,
        }
    }
}

/// Progress of the followers fed from disk. Each collection has at most one item per follower.
#[derive(Debug)]
pub(super) struct Feed {
    /// Maximum entries per batch.
    batch_entries: u64,
    /// First indexes of the batches being read, so that none is read twice at once. Only `fetched` removes an index,
    /// even after a change of leader, so the caller must answer every `Fetch`.
    reading: BTreeSet<u64>,
    /// For each follower, the first indexes of the latest [`MAX_BATCHES`] batches, in ascending order.
    sent: BTreeMap<u64, VecDeque<u64>>,
}

impl Feed {
    pub(super) fn new(batch_entries: u64) -> Self {
        Self { batch_entries, reading: BTreeSet::new(), sent: BTreeMap::new() }
    }

    /// Returns whether another batch may be sent.
    fn has_capacity(&self, id: u64, progress: &Progress) -> bool {
        let unacknowledged = progress.matched + 1..progress.next_idx;
        let sent = self.sent.get(&id).into_iter().flatten();
        sent.filter(|from| unacknowledged.contains(from)).count() < MAX_BATCHES
    }

    fn record_sent(&mut self, id: u64, from: u64) {
        let sent = self.sent.entry(id).or_default();
        // After a loss, Raft starts again at an earlier entry.
        sent.retain(|earlier| *earlier < from);
        if sent.len() == MAX_BATCHES {
            sent.pop_front();
        }
        sent.push_back(from);
    }

    /// Makes room for one more batch to each follower.
    pub(super) fn forget_oldest_batches(&mut self) {
        for sent in self.sent.values_mut() {
            sent.pop_front();
        }
    }
}

impl<Io: LogIo> Core<Io> {
    /// Returns the disk reads to start now.
    pub(crate) fn take_fetches(&mut self) -> Vec<Fetch> {
        let requested = self.raw.mut_store().take_requested();
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            self.feed.sent.clear();
            // Only a leader sends entries, so discard all batches that were read.
            self.raw.mut_store().keep_fetched(|_| false);
            return Vec::new();
        }
        if requested.is_empty() {
            return Vec::new();
        }

        // Each request is the index of an entry that Raft wanted to send. Start a read if a follower needs that entry
        // next and has room for another batch. If it has no room, keep the request for the next call. If no follower
        // needs the entry next, drop the request.
        let term = Term(raft.term);
        let followers: Vec<_> = raft.prs().iter().filter(|(id, _)| **id != raft.id).collect();
        let followers_at = |from: u64| followers.iter().filter(move |(_, progress)| progress.next_idx == from);
        let mut fetches = Vec::new();
        let mut postponed = Vec::new();
        let in_memory_from = raft.store().in_memory_from();
        for from in requested.into_iter().filter(|from| *from < in_memory_from && !self.feed.reading.contains(from)) {
            if followers_at(from).any(|(id, progress)| self.feed.has_capacity(**id, progress)) {
                let to = in_memory_from.min(from + self.feed.batch_entries);
                fetches.push(Fetch { from: LogIndex(from), to: LogIndex(to), term });
            } else if followers_at(from).next().is_some() {
                postponed.push(from);
            }
        }

        self.feed.reading.extend(fetches.iter().map(|fetch| fetch.from.0));

        // Forget removed members, and batches that no follower needs any more.
        let waited_for: BTreeSet<_> = followers.iter().map(|(_, progress)| progress.next_idx).collect();
        let members: BTreeSet<_> = followers.iter().map(|(id, _)| **id).collect();
        self.feed.sent.retain(|id, _| members.contains(id));
        let store = self.raw.mut_store();
        store.keep_fetched(|from| waited_for.contains(&from));
        postponed.into_iter().for_each(|from| store.request_entries(from));
        fetches
    }

    /// Sends a fetched batch to a follower that waits for it. The storage hands out each batch once. If several
    /// followers wait at the same index, the first that Raft sends to takes the batch, and the others request it again.
    pub(crate) fn fetched(&mut self, fetch: Fetch, entries: Vec<LogEntry>) {
        self.feed.reading.remove(&fetch.from.0);
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Leader || raft.term != fetch.term.0 {
            return;
        }

        let from = fetch.from.0;
        let id_if_waiting =
            |(id, progress): (&u64, &Progress)| (*id != raft.id && progress.next_idx == from).then_some(*id);
        let waiting: Vec<u64> = raft.prs().iter().filter_map(id_if_waiting).collect();
        if waiting.is_empty() {
            return;
        }

        // The batch is empty if the log was truncated meanwhile. `send_append` then falls back to a snapshot.
        if !entries.is_empty() {
            let entries = entries.into_iter().map(entry_in).collect();
            self.raw.mut_store().put_fetched(from, entries);
        }
        let raft = &mut self.raw.raft;
        for id in waiting {
            raft.send_append(id);
            let next = raft.prs().get(id).map_or(0, |progress| progress.next_idx);
            // Raft advances `next_idx` when it sends, unless it is probing.
            if next > from {
                self.feed.record_sent(id, from);
                if next <= raft.raft_log.last_index() {
                    // Not a duplicate: this requests the next batch, or sends it from memory.
                    raft.send_append(id);
                }
            }
        }
    }
}
