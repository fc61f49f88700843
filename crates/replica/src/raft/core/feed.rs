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
//! The next batch is read once the follower has acknowledged all but the last one sent. Two batches in flight cover a
//! round trip without overrunning a slow follower.
//!
//! # Lost batches
//!
//! raft-rs detects loss when the follower rejects a later append, but flow control sends none if both batches are
//! silently lost (a closed connection or a full queue). The follower is therefore probed after an election timeout
//! without an acknowledgement.

use std::collections::{BTreeMap, BTreeSet};

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId, Term},
};
use raft::{Progress, ProgressState, StateRole};

use super::{Core, convert::entry_in};
use crate::log::{LogEntry, LogReader, ReadError};

/// Maximum bytes per batch, unless a single entry is larger. Half the maximum message size, so that Raft, which also
/// counts entry headers, never splits a batch. A follower syncs this much in a few milliseconds.
const BATCH_BYTES: u64 = 512 << 10;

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
    /// CPUs. The two batches in flight also stay far below the 5,000 unapplied entries at which it defers appends.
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
    /// For each follower, the first index of the last batch sent.
    last_sent: BTreeMap<u64, u64>,
    /// The followers that must acknowledge a batch before they get another, by member ID.
    stalls: BTreeMap<u64, Stall>,
}

/// How long a follower has acknowledged nothing new.
#[derive(Debug)]
struct Stall {
    matched: u64,
    /// Ticks since `matched` last changed.
    ticks: usize,
}

impl Feed {
    pub(super) fn new(batch_entries: u64) -> Self {
        Self { batch_entries, reading: BTreeSet::new(), last_sent: BTreeMap::new(), stalls: BTreeMap::new() }
    }

    /// Returns whether another batch may be sent.
    fn has_capacity(&self, id: u64, progress: &Progress) -> bool {
        // While probing, Raft itself sends one message at a time.
        if progress.state != ProgressState::Replicate {
            return true;
        }
        let Some(&last_batch_from) = self.last_sent.get(&id) else { return true };

        let will_resend_last_batch = last_batch_from >= progress.next_idx;
        let only_last_batch_in_flight = progress.matched + 1 >= last_batch_from;
        will_resend_last_batch || only_last_batch_in_flight
    }

    /// Counts a tick. Returns whether the follower has had no room for another batch, and has acknowledged nothing, for
    /// `timeout` ticks.
    fn tick_stalled(&mut self, id: u64, progress: &Progress, timeout: usize) -> bool {
        if self.has_capacity(id, progress) {
            self.stalls.remove(&id);
            return false;
        }
        let Stall { matched, ticks } = self.stalls.entry(id).or_insert(Stall { matched: progress.matched, ticks: 0 });
        if *matched != progress.matched {
            *matched = progress.matched;
            *ticks = 0;
        }
        *ticks += 1;
        *ticks >= timeout
    }
}

impl<Io: LogIo> Core<Io> {
    /// Returns the disk reads to start now.
    pub(crate) fn take_fetches(&mut self) -> Vec<Fetch> {
        let requested = self.raw.mut_store().take_requested();
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            self.feed.last_sent.clear();
            self.feed.stalls.clear();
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
        self.feed.last_sent.retain(|id, _| members.contains(id));
        self.feed.stalls.retain(|id, _| members.contains(id));
        let store = self.raw.mut_store();
        store.keep_fetched(|from| waited_for.contains(&from));
        postponed.into_iter().for_each(|from| store.request_entries(from));
        fetches
    }

    /// Probes stalled followers. See "Lost batches" in the module documentation.
    pub(super) fn probe_stalled_followers(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || self.feed.last_sent.is_empty() {
            return;
        }

        let timeout = raft.election_timeout();
        let mut stalled = Vec::new();
        for (&id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let is_stalled = self.feed.tick_stalled(id, progress, timeout);
            if is_stalled {
                stalled.push(id);
            }
        }

        // Raft probes a follower that is reported as unreachable.
        stalled.into_iter().for_each(|id| self.unreachable(MemberId(id)));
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
                self.feed.last_sent.insert(id, from);
                if next <= raft.raft_log.last_index() {
                    // Not a duplicate: this requests the next batch, or sends it from memory.
                    raft.send_append(id);
                }
            }
        }
    }
}
