//! The queue through which a member hands the timeline its facts. The apply stage fills it, and the journal's thread
//! drains it.
//!
//! # Invariants
//!
//! - Filling never waits for the journal, and the queue holds at most 8 MiB. The excess becomes a
//!   [`Gap`] (`tests::timeline_feed`).
//! - Entries and gaps are in log order, and account for every revision that this process has applied.

use std::{
    sync::{Condvar, Mutex, PoisonError},
    time::Duration,
};

use conclave_state::state::{Applied, EndedKey, LeaseEffect, TrackedPrefixes};
use conclave_storage::{
    sync::lock,
    types::{LeaseId, LogIndex, Revision},
};
use conclave_wire::conclave::{admin::v1::ClientIdentity, raft::v1::Note};
use prost::Message as _;

pub(crate) const MAX_BYTES: usize = 8 << 20;
/// Up to this many items, every entry keeps its own time.
pub(crate) const SHORT_QUEUE: usize = 1_024;

#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    Entry(AppliedEntry),
    Gap(Gap),
    /// A client resumed its session on this member. Its address may have changed since the grant.
    Resumed {
        lease: LeaseId,
        /// The log index of the lease's grant.
        granted: LogIndex,
        client: Box<ClientIdentity>,
    },
}

/// An entry that made a revision or has facts. In a long queue, only the last of each second is kept of
/// consecutive entries without facts.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedEntry {
    pub index: LogIndex,
    /// The store's revision after the entry.
    pub revision: Revision,
    /// By the proposer's clock.
    pub proposed_unix_ms: i64,
    /// By this member's clock. It is late if the member was catching up or replaying its log.
    pub applied_unix_ms: i64,
    pub facts: Option<Box<Facts>>,
}

/// The effects of a successful entry on leases and leased keys.
#[derive(Clone, Debug, PartialEq)]
pub struct Facts {
    /// `None` if the proposer is of an earlier version, has its timeline off, or had nothing to say.
    pub note: Option<Box<Note>>,
    pub granted: Vec<LeaseId>,
    /// Revoked or expired. Their keys are among `endings`.
    pub revoked: Vec<LeaseId>,
    pub endings: Vec<EndedKey>,
}

/// Entries whose facts are missing, wholly or in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub cause: GapCause,
    /// The revision before the first of them.
    pub after: Revision,
    /// The revision after the last. It equals `after` if they changed no key.
    pub through: Revision,
    /// The last of them.
    pub index: LogIndex,
    /// When that was applied, by this member's clock.
    pub applied_unix_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapCause {
    /// The process started with this state. It is the first item, and the journal may know those entries already.
    Start,
    /// The queue was full.
    Overflow,
    /// A snapshot replaced the state.
    Snapshot,
    /// One entry could not list all the keys that it ended. Its [`AppliedEntry`] follows, with the rest.
    IncompleteEntry,
}

#[derive(Debug)]
pub struct TimelineFeed {
    tracked_prefixes: TrackedPrefixes,
    queue: Mutex<Queue>,
    has_items: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    items: Vec<Item>,
    bytes: usize,
    /// The entries that were dropped since the queue became full. They follow `items`.
    overflow: Option<Gap>,
    is_closed: bool,
}

impl TimelineFeed {
    #[must_use]
    pub fn new(tracked_prefixes: TrackedPrefixes) -> Self {
        Self { tracked_prefixes, queue: Mutex::default(), has_items: Condvar::new() }
    }

    /// Blocks until [`Self::take`] has something to return. Returns false if the queue is closed and empty.
    pub fn wait(&self) -> bool {
        let is_idle = |queue: &mut Queue| queue.is_empty() && !queue.is_closed;
        !self.has_items.wait_while(lock(&self.queue), is_idle).unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// Lets items gather for `time`, or until the queue is half full or closed.
    pub fn gather(&self, time: Duration) {
        let can_wait = |queue: &mut Queue| !queue.is_half_full() && !queue.is_closed;
        drop(self.has_items.wait_timeout_while(lock(&self.queue), time, can_wait));
    }

    /// Empties the queue.
    pub fn take(&self) -> Vec<Item> {
        let mut queue = lock(&self.queue);
        queue.bytes = 0;
        let overflow = queue.overflow.take();
        let mut items = std::mem::take(&mut queue.items);
        drop(queue);

        items.extend(overflow.map(Item::Gap));
        items
    }

    /// Makes [`Self::wait`] stop blocking.
    pub fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.has_items.notify_all();
    }

    pub(crate) fn tracked_prefixes(&self) -> TrackedPrefixes {
        self.tracked_prefixes.clone()
    }

    /// Adds a batch of entries that followed the revision `before`. Takes their notes and endings.
    pub(crate) fn add_entries(&self, mut before: Revision, applied: &mut [Applied], applied_unix_ms: i64) {
        self.fill(|queue| {
            for result in applied {
                // A retry has the revision of the original request.
                let revision = result.revision.max(before);
                let index = result.index;
                let gap = |cause| Gap { cause, after: before, through: revision, index, applied_unix_ms };
                if result.effects.endings.is_incomplete {
                    queue.add_gap(gap(GapCause::IncompleteEntry));
                }

                let facts = take_facts(result, revision > before);
                if revision > before || facts.is_some() {
                    let proposed_unix_ms = result.proposed_unix_ms;
                    let entry = AppliedEntry { index, revision, proposed_unix_ms, applied_unix_ms, facts };
                    if !queue.try_add(Item::Entry(entry)) {
                        queue.extend_overflow(gap(GapCause::Overflow));
                    }
                }
                before = revision;
            }
        });
    }

    pub(crate) fn add_gap(&self, gap: Gap) {
        self.fill(|queue| queue.add_gap(gap));
    }

    /// A full queue drops this without a gap, since the lease's grant has named its owner.
    pub(crate) fn add_resumed(&self, lease: LeaseId, granted: LogIndex, client: ClientIdentity) {
        self.fill(|queue| {
            queue.try_add(Item::Resumed { lease, granted, client: Box::new(client) });
        });
    }

    /// Wakes the journal only for the first item and at half the limit, because that costs a system call.
    fn fill(&self, add: impl FnOnce(&mut Queue)) {
        let mut queue = lock(&self.queue);
        let before = (queue.is_empty(), queue.is_half_full());
        add(&mut queue);
        if before != (queue.is_empty(), queue.is_half_full()) {
            self.has_items.notify_all();
        }
    }
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.items.is_empty() && self.overflow.is_none()
    }

    fn is_half_full(&self) -> bool {
        self.bytes >= MAX_BYTES / 2
    }

    fn try_add(&mut self, item: Item) -> bool {
        if self.overflow.is_some() {
            return false;
        }
        if self.items.len() >= SHORT_QUEUE
            && let (Some(Item::Entry(last)), Item::Entry(entry)) = (self.items.last_mut(), &item)
            && entry.supersedes(last)
        {
            *last = entry.clone();
            return true;
        }

        let bytes = self.bytes + item.bytes();
        if bytes > MAX_BYTES {
            return false;
        }
        self.bytes = bytes;
        self.items.push(item);
        true
    }

    fn add_gap(&mut self, gap: Gap) {
        if !self.try_add(Item::Gap(gap)) {
            self.extend_overflow(gap);
        }
    }

    fn extend_overflow(&mut self, gap: Gap) {
        let after = self.overflow.map_or(gap.after, |earlier| earlier.after);
        self.overflow = Some(Gap { cause: GapCause::Overflow, after, ..gap });
    }
}

impl AppliedEntry {
    /// Returns whether both entries tell only the time, and the same second by both clocks.
    fn supersedes(&self, earlier: &Self) -> bool {
        let seconds = |entry: &Self| (entry.proposed_unix_ms / 1_000, entry.applied_unix_ms / 1_000);
        self.facts.is_none() && earlier.facts.is_none() && seconds(self) == seconds(earlier)
    }
}

impl Item {
    /// Estimates the memory that this takes.
    fn bytes(&self) -> usize {
        let owned = match self {
            Self::Entry(AppliedEntry { facts: Some(facts), .. }) => {
                // A map takes several times the size of its encoding.
                let note = |note: &Note| size_of::<Note>() + note.encoded_len() + 64 * note.expired.len();
                let leases = size_of::<LeaseId>() * (facts.granted.len() + facts.revoked.len());
                let endings: usize = facts.endings.iter().map(EndedKey::bytes).sum();
                size_of::<Facts>() + facts.note.as_deref().map_or(0, note) + leases + endings
            }
            Self::Resumed { client, .. } => size_of::<ClientIdentity>() + client.encoded_len(),
            Self::Entry(_) | Self::Gap(_) => 0,
        };
        size_of::<Self>() + owned
    }
}

fn take_facts(result: &mut Applied, changed_keys: bool) -> Option<Box<Facts>> {
    let (mut granted, mut revoked) = (Vec::new(), Vec::new());
    for effect in &result.effects.leases {
        match effect {
            LeaseEffect::Granted { id, .. } => granted.push(*id),
            LeaseEffect::Revoked { id } => revoked.push(*id),
            LeaseEffect::Checkpointed { .. } => {}
        }
    }

    let endings = std::mem::take(&mut result.effects.endings.keys);
    let marks_owner = |note: &Note| note.semaphore_lease != 0 || !note.consul_session.is_empty();
    let has_facts = !(endings.is_empty() && granted.is_empty() && revoked.is_empty())
        || (changed_keys && result.note.as_deref().is_some_and(marks_owner));
    has_facts.then(|| Box::new(Facts { note: result.note.take(), granted, revoked, endings }))
}
