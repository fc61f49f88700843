//! Catch-up across a revision that is too large for memory, such as a wide delete.
//!
//! The [`Hub`] is the watch stage's state. Its watchers with identical requests form a *group*, and a watcher is
//! *lagging* if it still needs a revision that was published earlier.
//!
//! The hub scans the revision once, a slice in each step, and records where each lagging group's events are. The streams then read
//! only their own events, so the cost is the size of the revision plus the bytes sent.
//!
//! The module `lagging` serves lagging watchers in *turns*. On the turn of a watcher that needs such a revision, it
//! calls one of these:
//!
//! 1. [`Hub::request_scan`], when it finds the revision too large. Only one scan runs at a time.
//! 2. [`Hub::continue_scan`], until the scan has produced an [`EventIndex`].
//! 3. [`Hub::try_serve_scanned`], which tells the watchers where their events are and moves them past the revision.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::ControlFlow,
    sync::Arc,
};

use conclave_storage::types::{Revision, Sub};

use super::{StoredEvents, hub::Hub, inbox, lagging::History, response::Response, stream::Watcher};

/// Finished scans that are kept for watchers whose streams were full.
const MAX_INDEXES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct WideRevisions {
    scan: Option<RunningScan>,
    /// The revision being scanned, and others that were found too large meanwhile. A watcher that needs any of them
    /// spends its turns on the running scan. After that scan, watchers of the other revisions request theirs again.
    waiting: BTreeSet<Revision>,
    /// Newest first.
    finished: VecDeque<EventIndex<Arc<StoredEvents>>>,
}

#[derive(Debug)]
struct RunningScan {
    /// The events found so far.
    index: EventIndex<Box<StoredEvents>>,
    next_change: Sub,
}

impl WideRevisions {
    pub(super) fn waits_for_scan(&self, revision: Revision) -> bool {
        self.scan.is_some() && self.waiting.contains(&revision)
    }
}

/// Where each group's events are in one revision. `E` is a `Box` while the scan adds events, and then an `Arc` that the
/// streams share.
#[derive(Debug)]
struct EventIndex<E> {
    revision: Revision,
    /// The compacted revision when the scan began.
    compacted: Revision,
    /// The events of each group that was lagging then, or `None` if it has no events. The key is the group's serial
    /// number, because a group's ID may be reused by a new group while the index exists.
    groups: BTreeMap<u64, Option<E>>,
}

impl<E> EventIndex<E> {
    /// Returns whether the index is usable now that the store is compacted at `compacted`. A new compaction above the
    /// revision drops its events. One at the revision drops their previous values, so the recorded lengths are wrong.
    fn is_valid(&self, compacted: Revision) -> bool {
        compacted < self.revision || compacted == self.compacted
    }
}

impl Hub {
    /// Starts to scan `revision` for every group with a watcher that has not passed it, unless a scan is in progress.
    pub(super) fn request_scan(&mut self, revision: Revision, compacted: Revision) {
        if self.wide.scan.is_some() {
            self.wide.waiting.insert(revision);
            return;
        }

        self.wide.waiting = [revision].into();
        let lagging = self.streams.values().flat_map(|stream| stream.lagging.iter().map(|id| stream.watchers[id]));
        let groups = lagging.filter_map(|watcher| match watcher {
            Watcher::Lagging { group, next, .. } if next <= revision => Some((self.groups.group(group).serial, None)),
            _ => None,
        });
        let index = EventIndex { revision, compacted, groups: groups.collect() };
        self.wide.scan = Some(RunningScan { index, next_change: Sub(0) });
    }

    /// Scans the next slice of the revision from `history`. Then calls `open_history` for the store's latest state, to
    /// detect a compaction during the read. After the last slice, it serves the revision's watchers.
    pub(super) fn continue_scan(&mut self, history: &History, open_history: &dyn Fn() -> History) {
        let Some(RunningScan { mut index, next_change }) = self.wide.scan.take() else { return };
        let parts_to_read = |key: &[u8]| self.groups.needs(key, |_, group| index.groups.contains_key(&group.serial));
        let mut changes = Vec::new();
        let mut bytes = 0;
        let read_result = (history.changes)(index.revision, next_change, &parts_to_read, &mut |change| {
            if bytes > self.options.catch_up_bytes {
                return ControlFlow::Break(());
            }
            bytes += inbox::cost(&change);
            changes.push(change);
            ControlFlow::Continue(())
        });

        let EventIndex { revision, compacted, .. } = index;
        let compacted_now = open_history().position.compacted;
        if !index.is_valid(compacted_now) {
            // Drop the scan. On their next turn, its watchers are canceled or request another.
            return;
        }
        // The first change of the next slice, or `None` at the end of the revision.
        let resume_at = read_result
            .unwrap_or_else(|error| panic!("revision {revision} is not compacted and cannot be read: {error}"));
        self.stats.add_catch_up_chunk();

        self.groups.match_all(
            changes.iter(),
            |_, group| index.groups.contains_key(&group.serial),
            &mut self.matched_groups,
        );
        for group in self.matched_groups.iter().map(|id| self.groups.group(*id)) {
            let events = index.groups.entry(group.serial).or_default().get_or_insert_with(|| {
                let options = group.options.clone();
                Box::new(StoredEvents::new(options, self.options.max_fragment_bytes, &self.options.memory))
            });
            group.matched_in(&changes).for_each(|change| events.push(change));
        }
        self.groups.clear_matches(&mut self.matched_groups);

        if let Some(resume_at) = resume_at {
            self.wide.scan = Some(RunningScan { index, next_change: resume_at });
        } else {
            let groups = index.groups.into_iter().map(|(serial, events)| (serial, events.map(Arc::from))).collect();
            self.wide.finished.push_front(EventIndex { revision, compacted, groups });
            self.wide.finished.truncate(MAX_INDEXES);
            // Other scans could evict this one before its watchers have another turn.
            self.try_serve_scanned(revision, compacted_now);
        }
    }

    /// Serves watchers that need `revision` from a finished scan. Returns false if no scan covers any of them.
    pub(super) fn try_serve_scanned(&mut self, revision: Revision, compacted: Revision) -> bool {
        self.wide.finished.retain(|index| index.is_valid(compacted));
        if self.wide.finished.iter().all(|index| index.revision != revision) {
            return false;
        }

        let mut served = false;
        for ((group, _), watchers) in self.recipients_of(revision..revision.next()) {
            let serial = self.groups.group(group).serial;
            let mut indexes = self.wide.finished.iter().filter(|index| index.revision == revision);
            let Some(events) = indexes.find_map(|index| index.groups.get(&serial)) else { continue };
            let response = match events {
                Some(events) => self.stored_response(Arc::clone(events)),
                None => Response::default(),
            };
            for (stream, watch_id) in watchers {
                self.advance(stream, watch_id, revision.next(), &response);
            }
            served = true;
        }
        served
    }
}
