//! State that the Raft driver keeps while a follower catches up with its leader.
//!
//! - [`SnapshotInstall`], on the follower, tracks a snapshot from when Raft accepts it until it has replaced the state.
//! - [`DeferredAppends`], on the follower, holds the leader's appends while apply is too far behind.
//! - [`Followers`], on the leader, records which followers are active, so that the log keeps the entries that they
//!   lack.
//!
//! A snapshot is *staged* once it has been received completely and synced. A *step* is one numbered output of Raft (a
//! `Ready` in raft-rs). The log thread writes steps in order, and reports the number of the last durable one.

use std::collections::{BTreeMap, VecDeque};

use conclave_state::snapshot::SnapshotMeta;
use conclave_storage::types::{LogIndex, MemberId};

use super::message::Message;

/// Raft's decision on a staged snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotDecision {
    /// It will appear in [`super::driver::Effects::install`] once the log has durably restarted after its index.
    Accepted(SnapshotMeta),
    /// It is not needed and can be deleted.
    Ignored(SnapshotMeta),
}

/// Install progress of the last snapshot that Raft accepted.
#[derive(Debug, Default)]
pub(crate) enum SnapshotInstall {
    #[default]
    None,
    /// Step `step`, which restarts the log, is not yet durable.
    Pending { step: u64, snapshot: SnapshotMeta },
    /// The log now starts after the snapshot. The apply thread must be notified.
    Durable { snapshot: SnapshotMeta },
    /// The apply thread is installing it, or has finished.
    Installing { up_to: LogIndex },
}

impl SnapshotInstall {
    pub(crate) fn begin(&mut self, step: u64, snapshot: SnapshotMeta) {
        assert!(
            !matches!(self, Self::Pending { .. } | Self::Durable { .. }),
            "only one snapshot is installed at a time"
        );
        *self = Self::Pending { step, snapshot };
    }

    pub(crate) fn is_pending(&self) -> bool {
        matches!(self, Self::Pending { .. })
    }

    /// Returns whether an accepted snapshot is not yet installed, given the applied index.
    pub(crate) fn is_in_progress(&self, applied: LogIndex) -> bool {
        match self {
            Self::None => false,
            Self::Pending { .. } | Self::Durable { .. } => true,
            Self::Installing { up_to } => applied < *up_to,
        }
    }

    /// Returns the index of the last accepted snapshot, or 0 if there is none. Raft counts the entries up to that index
    /// as applied, even while the install is still running.
    pub(crate) fn up_to(&self) -> LogIndex {
        match self {
            Self::None => LogIndex(0),
            Self::Pending { snapshot, .. } | Self::Durable { snapshot } => snapshot.index,
            Self::Installing { up_to } => *up_to,
        }
    }

    /// Records that steps up to `durable` are durable. Returns the snapshot's index if its step just became durable.
    pub(crate) fn persisted(&mut self, durable: u64) -> Option<LogIndex> {
        let Self::Pending { step, snapshot } = self else { return None };
        if durable < *step {
            return None;
        }
        let index = snapshot.index;
        let snapshot = snapshot.clone();
        *self = Self::Durable { snapshot };
        Some(index)
    }

    /// Returns the snapshot for the apply thread to install, once, after it has become `Durable`.
    pub(crate) fn take_install(&mut self) -> Option<SnapshotMeta> {
        let Self::Durable { snapshot } = self else { return None };
        let snapshot = snapshot.clone();
        *self = Self::Installing { up_to: snapshot.index };
        Some(snapshot)
    }
}

/// Maximum deferred appends. Equals Raft's in-flight limit per follower.
const MAX_DEFERRED: usize = 64;
/// Maximum bytes of deferred entries: twice the amount that a leader keeps in memory and may send at once.
const MAX_DEFERRED_BYTES: usize = 16 << 20;

/// Appends deferred, in order, while too many committed entries are unapplied.
///
/// Dropping them would force the leader to resend everything after a rejection. The delayed acknowledgements slow it
/// down instead.
#[derive(Debug, Default)]
pub struct DeferredAppends {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl DeferredAppends {
    fn size(message: &Message) -> usize {
        message.entries.iter().map(|entry| entry.data.len()).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Queues a message, or drops it if the queue is full. Raft detects the gap and resends.
    pub fn put(&mut self, message: Message) {
        let size = Self::size(&message);
        // An empty queue takes a message of any size.
        if self.messages.len() < MAX_DEFERRED && (self.is_empty() || self.bytes + size <= MAX_DEFERRED_BYTES) {
            self.bytes += size;
            self.messages.push_back(message);
        }
    }

    pub fn pop(&mut self) -> Option<Message> {
        let message = self.messages.pop_front()?;
        self.bytes -= Self::size(&message);
        Some(message)
    }
}

/// A follower that is silent this long no longer holds back log truncation. Long enough to reboot a machine or move a
/// member.
const ALIVE_MS: u64 = 120_000;
/// Maximum senders tracked, more than any cluster has. A flood of unknown senders can only shorten log retention.
const MAX_TRACKED_SENDERS: usize = 64;

/// When each peer last sent a message.
#[derive(Debug, Default)]
pub struct Followers(BTreeMap<MemberId, u64>);

impl Followers {
    pub fn record_contact(&mut self, member: MemberId, now_ms: u64) {
        // Removed members must not keep the places of new ones.
        if self.0.len() >= MAX_TRACKED_SENDERS {
            self.0.retain(|_, last_contact_ms| now_ms < *last_contact_ms + ALIVE_MS);
        }
        if self.0.len() < MAX_TRACKED_SENDERS || self.0.contains_key(&member) {
            self.0.insert(member, now_ms);
        }
    }

    /// Returns the oldest entry that a recently active follower lacks. `matched` has each follower's match index.
    pub fn needed_from(&self, matched: impl Iterator<Item = (MemberId, LogIndex)>, now_ms: u64) -> Option<LogIndex> {
        self.alive(matched, now_ms).map(|(_, matched)| matched.next()).min()
    }

    /// Returns the recently active followers.
    pub fn alive(
        &self,
        matched: impl Iterator<Item = (MemberId, LogIndex)>,
        now_ms: u64,
    ) -> impl Iterator<Item = (MemberId, LogIndex)> {
        let alive =
            move |member| self.0.get(&member).is_some_and(|last_contact_ms| now_ms < last_contact_ms + ALIVE_MS);
        // A match index of 0 means that the follower's position is not known yet.
        matched.filter(move |(member, matched)| alive(*member) && *matched > LogIndex(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_keeps_its_entries_however_many_members_came_before() {
        let mut followers = Followers::default();
        for id in 1..=2 * MAX_TRACKED_SENDERS as u64 {
            let now_ms = id * ALIVE_MS;
            followers.record_contact(MemberId(id), now_ms);
            let matched = std::iter::once((MemberId(id), LogIndex(7)));
            assert_eq!(followers.needed_from(matched, now_ms), Some(LogIndex(8)), "member {id}");
        }
    }
}
