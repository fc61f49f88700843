//! One client's Watch stream as the hub sees it, and the states of its watchers.
//!
//! The *hub* owns all watchers of a member. It queues encoded responses, called *frames*, in the stream's *outbox*,
//! from which the stream's task sends them to the client. Within a stream, a watcher is identified by its watch ID, an
//! `i64`. Watchers with identical requests share a *group*, also across streams.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use conclave_storage::types::Revision;

use super::{Frame, Outbox, groups::GroupId};

/// A watcher is in exactly one of these states.
///
/// `had_events` means that the watcher got an event in the current progress period, and so needs no notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Watcher {
    /// All events up to the hub's revision were queued. Its group holds its `had_events` flag.
    Synced { group: GroupId },
    /// All events below `next` were queued. `next` is at most the hub's revision.
    Lagging { group: GroupId, next: Revision, had_events: bool },
    /// Starts at a revision above the hub's: until then it gets neither events nor progress.
    Future { group: GroupId, start: Revision },
    /// Canceled by compaction. As in etcd, the ID stays reserved until the client cancels it, which is acknowledged.
    Ended,
}

/// Whether the outbox accepts frames.
#[derive(Debug)]
pub(super) enum Flow {
    Free,
    /// The outbox is full. Control responses wait here and are sent first. Events are not buffered; their watchers lag.
    Held {
        responses: VecDeque<Frame>,
    },
}

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) outbox: Arc<Outbox>,
    pub(super) flow: Flow,
    pub(super) watchers: BTreeMap<i64, Watcher>,
    /// Those of `watchers` that are lagging.
    pub(super) lagging: BTreeSet<i64>,
    /// How many of `watchers` start in the future.
    pub(super) future: usize,
    /// The watchers that requested periodic progress.
    pub(super) notify: BTreeSet<i64>,
    /// When progress is due next, and how often. Both in ms.
    pub(super) due_ms: u64,
    pub(super) period_ms: u64,
    next_id: i64,
}

impl Stream {
    pub(super) fn new(outbox: Arc<Outbox>, now_ms: u64, period_ms: u64) -> Self {
        Self {
            outbox,
            flow: Flow::Free,
            watchers: BTreeMap::new(),
            lagging: BTreeSet::new(),
            future: 0,
            notify: BTreeSet::new(),
            due_ms: now_ms + period_ms,
            period_ms,
            next_id: 0,
        }
    }

    pub(super) fn is_free(&self) -> bool {
        matches!(self.flow, Flow::Free)
    }

    /// Returns a new watcher's ID, or `None` if the requested one is in use. 0 selects the next free ID.
    pub(super) fn choose_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            return (!self.watchers.contains_key(&requested)).then_some(requested);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        Some(id)
    }

    /// Returns whether the stream has watchers and all are synced, which allows stream-wide progress. Watchers canceled
    /// by compaction are ignored.
    pub(super) fn all_synced(&self) -> bool {
        self.lagging.is_empty()
            && self.future == 0
            && self.watchers.values().any(|watcher| matches!(watcher, Watcher::Synced { .. }))
    }
}
