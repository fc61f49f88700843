//! Catches up lagging watchers, one bounded batch per step.
//!
//! The [`Hub`] is the watch stage's state: all streams and their watchers. Its `revision` is the latest one that apply
//! has published to it. Each stream has a send queue, its *outbox*, and is *held* while that is full.
//!
//! A watcher *lags* if it needs a revision that has already been published: it asked to start in the past, or it missed
//! events while its stream was held. Watchers with identical requests form a *group*, and share their encoded
//! responses.
//!
//! Each step picks one lagging watcher's next revision (in the module `turns`), and reads a batch from there:
//! from the ring of recent changes if possible, or else from the store. Watchers whose next revision lies in the batch
//! share it. A revision that is too large for memory is instead *scanned* over several steps (in the module `wide`).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
    sync::Arc,
};

use conclave_storage::types::{Revision, Sub};

use super::{
    Frame, StreamId,
    groups::{GroupId, GroupMember},
    hub::Hub,
    response::Response,
    ring::RevisionChanges,
    stream::Watcher,
};
use crate::{
    error::Error,
    mvcc::{Change, FeedChunk, Interest, KeyRange, Position, ReadView, changes_of, feed_matching, first_change},
};

/// Watchers served or canceled per step, which bounds the delay of new events. 4,096 frames take well under a
/// millisecond.
const WATCHERS_PER_STEP: usize = 4096;

/// Limits the bytes that one step encodes to this many times the batch size. Each group gets its own encoding, so one
/// batch can yield many times its size. Groups beyond the limit get the batch in a later step, which reads it again.
const MAX_ENCODING_FACTOR: usize = 4;

/// The store's current position, and functions that read its history.
pub(super) struct History {
    pub(super) position: Position,
    pub(super) feed: Feed,
    pub(super) changes: Changes,
    pub(super) first_change: FirstChange,
}

/// Finds the next revision that concerns some ranges, as [`first_change`] does.
pub(super) type FirstChange = Box<dyn Fn(&[&KeyRange], Revision) -> Option<Revision>>;

/// Reads whole revisions, as [`feed_matching`] does.
pub(super) type Feed = Box<dyn Fn(Revision, usize, &Interest<'_>) -> Result<FeedChunk, Error>>;

/// Reads a part of one revision, as [`changes_of`] does.
pub(super) type Changes =
    Box<dyn Fn(Revision, Sub, &Interest<'_>, &mut dyn FnMut(Change) -> ControlFlow<()>) -> Result<Option<Sub>, Error>>;

impl History {
    pub(super) fn of(view: Arc<ReadView>, max_revision_bytes: usize) -> Self {
        let position = view.position;
        let for_feed = Arc::clone(&view);
        let for_changes = Arc::clone(&view);
        Self {
            position,
            feed: Box::new(move |from, max_bytes, interest| {
                feed_matching(&for_feed.view, position, from, max_bytes, max_revision_bytes, interest)
            }),
            changes: Box::new(move |revision, from, interest, visit| {
                changes_of(&for_changes, revision, from, interest, visit)
            }),
            first_change: Box::new(move |ranges, from| first_change(&view, ranges, from)),
        }
    }
}

/// The changes that the watchers of one step need.
struct RevisionBatch {
    /// The changes by revision. Revisions that concern none of the watchers may be missing.
    revisions: Vec<RevisionChanges>,
    /// The first revision after the batch. If the first revision is too large to be read whole, the batch is empty, and
    /// this is that revision.
    end: Revision,
}

/// The stream and watch ID of each watcher that a batch serves, by its group and next revision. The watchers of one
/// entry get the same response.
type Recipients = BTreeMap<(GroupId, Revision), Vec<(StreamId, i64)>>;

struct LaggingWatcher {
    group: GroupId,
    /// The first revision that it has not received.
    next: Revision,
    stream: StreamId,
    watch_id: i64,
}

impl Hub {
    /// Serves one batch to the lagging watchers whose turn it is, excluding those of held streams.
    ///
    /// `open_history` returns the store's latest state. A read calls it again afterwards, to detect a compaction that
    /// dropped history meanwhile.
    pub(super) fn catch_up(&mut self, open_history: &dyn Fn() -> History) {
        let history = open_history();
        assert!(history.position.revision >= self.revision, "apply publishes the view before its changes");
        let compacted = history.position.compacted;
        self.cancel_compacted_watchers(compacted);

        let Some(from) = self.turns.take(&self.lagging_by_revision) else { return };
        if from < compacted {
            // More watchers need compacted revisions than one step may cancel. A later step cancels the rest.
            return;
        }
        // `from` may already be known as too large for memory. Then use its finished scan, or advance the running one.
        if self.try_serve_scanned(from, compacted) {
            return;
        }
        if self.wide.waits_for_scan(from) {
            return self.continue_scan(&history, open_history);
        }

        let Some(batch) = self.read_batch(from, &history, open_history) else { return };
        self.stats.add_catch_up_chunk();
        let is_too_large = batch.end == from;
        if is_too_large {
            return self.request_scan(from, compacted);
        }
        let recipients = self.recipients_of(from..batch.end);
        self.serve(&batch, recipients);
    }

    /// Cancels watchers that need a compacted revision.
    fn cancel_compacted_watchers(&mut self, compacted: Revision) {
        for _ in 0..WATCHERS_PER_STEP {
            let Some(&(next, stream, watch_id)) = self.lagging_by_revision.first() else { return };
            if next >= compacted {
                return;
            }
            self.end_watcher(stream, watch_id);
            self.stats.add_compacted();
            self.respond(stream, Frame::new(watch_id, self.encoder.compacted(compacted)));
        }
    }

    /// Reads a batch. Returns `None` if a concurrent compaction invalidated it; the next step handles that.
    fn read_batch(
        &self,
        from: Revision,
        history: &History,
        open_history: &dyn Fn() -> History,
    ) -> Option<RevisionBatch> {
        // The ring is not used for the compacted revision itself. That revision's events must lack their previous
        // values, which the compaction has dropped from the store but not from the ring.
        if from > history.position.compacted
            && let Some(revisions) = self.ring.since(from, self.options.catch_up_bytes)
        {
            let (last_revision, _) = revisions.last().expect("the ring gives at least one revision");
            let end = last_revision.next();
            return Some(RevisionBatch { revisions, end });
        }

        // Watchers of a few keys jump to their next event, without reading the changes of other keys.
        let groups = self.groups_lagging_from(from);
        let ranges: Vec<&KeyRange> = groups.iter().flat_map(|id| &self.groups.group(*id).options.ranges).collect();
        if let Some(next_event) = (history.first_change)(&ranges, from).filter(|revision| *revision > from) {
            let end = next_event.min(self.revision.next());
            // `first_change` reads the state before `from`, so even a compaction at `from` invalidates its result.
            if open_history().position.compacted >= from {
                return None;
            }
            return Some(RevisionBatch { revisions: Vec::new(), end });
        }

        let interest = |key: &[u8]| self.groups.needs(key, |id, _| groups.contains(&id));
        let chunk = (history.feed)(from, self.options.catch_up_bytes, &interest);
        // A view does not protect history, so a later compaction may have dropped data during the read.
        if open_history().position.compacted > from {
            return None;
        }
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => panic!("changes from revision {from} on are not compacted and cannot be read: {error}"),
        };

        // The store may be ahead of the hub. Later revisions arrive through `publish`.
        let end = chunk.next.min(self.revision.next());
        let revisions = chunk.changes.into_iter().filter(|(revision, changes)| *revision < end && !changes.is_empty());
        Some(RevisionBatch {
            revisions: revisions.map(|(revision, changes)| (revision, changes.into())).collect(),
            end,
        })
    }

    /// Returns up to [`WATCHERS_PER_STEP`] watchers whose next revision lies in `revisions`.
    fn lagging_in(&self, revisions: Range<Revision>) -> impl Iterator<Item = LaggingWatcher> {
        let first_at = |revision| (revision, StreamId(0), i64::MIN);
        let listed = self.lagging_by_revision.range(first_at(revisions.start)..first_at(revisions.end));
        listed.take(WATCHERS_PER_STEP).map(|(next, id, watch_id)| {
            match self.streams.get(id).and_then(|stream| stream.watchers.get(watch_id)) {
                Some(Watcher::Lagging { group, next: own_next, .. }) if own_next == next => {
                    LaggingWatcher { group: *group, next: *next, stream: *id, watch_id: *watch_id }
                }
                other => panic!("a watcher listed as lagging at {next} is {other:?}"),
            }
        })
    }

    /// The groups of all watchers that a batch which starts at `from` may serve, wherever it ends.
    ///
    /// A batch from the store is complete only for these groups, so advancing another group's watcher could lose
    /// events. That cannot happen: `recipients_of` walks the same list from the same start with the same limit, and so
    /// finds a prefix of these watchers.
    fn groups_lagging_from(&self, from: Revision) -> BTreeSet<GroupId> {
        self.lagging_in(from..Revision(i64::MAX)).map(|watcher| watcher.group).collect()
    }

    /// The watchers that a batch of `revisions` serves.
    pub(super) fn recipients_of(&self, revisions: Range<Revision>) -> Recipients {
        let mut recipients = Recipients::new();
        for LaggingWatcher { group, next, stream, watch_id } in self.lagging_in(revisions) {
            recipients.entry((group, next)).or_default().push((stream, watch_id));
        }
        recipients
    }

    /// Sends each group its events of the batch, until the step's budget of bytes is spent.
    fn serve(&mut self, batch: &RevisionBatch, recipients: Recipients) {
        let changes: Vec<(Revision, &Change)> = batch
            .revisions
            .iter()
            .flat_map(|(revision, changes)| changes.iter().map(|change| (*revision, change)))
            .collect();
        let wanted: BTreeSet<GroupId> = recipients.keys().map(|(group, _)| *group).collect();

        // `match_all` notes in each wanted group which changes concern it, until `clear_matches` below. The list of
        // those groups is taken from `self` and put back, to reuse its memory.
        let mut matched_groups = std::mem::take(&mut self.matched_groups);
        self.groups.match_all(
            changes.iter().map(|(_, change)| *change),
            |id, _| wanted.contains(&id),
            &mut matched_groups,
        );

        let mut budget = self.options.catch_up_bytes.saturating_mul(MAX_ENCODING_FACTOR);
        for ((id, next), watchers) in recipients {
            if budget == 0 {
                break;
            }
            // This step may itself have filled an outbox. Do not encode events that no stream can take. Without events
            // there is nothing to send, so even a held stream's watchers advance.
            let all_streams_held = !watchers.iter().any(|(stream, _)| self.streams[stream].is_free());
            if all_streams_held && !self.groups.group(id).matched_changes.is_empty() {
                continue;
            }

            let group = self.groups.group(id);
            // The batch may start before `next`.
            let events: Vec<&Change> = group
                .matched_in(&changes)
                .copied()
                .skip_while(|(revision, _)| *revision < next)
                .map(|(_, change)| change)
                .collect();
            let response = self.response(&events, &group.options);
            budget = budget.saturating_sub(response.bodies.iter().map(bytes::Bytes::len).sum());
            for (stream, watch_id) in watchers {
                self.advance(stream, watch_id, batch.end, &response);
            }
        }

        self.groups.clear_matches(&mut matched_groups);
        self.matched_groups = matched_groups;
    }

    /// Hands a watcher the whole response, and makes `end` its next revision. If the outbox is full, holds the stream and
    /// leaves the watcher where it is.
    pub(super) fn advance(&mut self, id: StreamId, watch_id: i64, end: Revision, response: &Response) {
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        let Some(&Watcher::Lagging { group, next, had_events }) = stream.watchers.get(&watch_id) else {
            panic!("a watcher that was chosen is lagging");
        };
        debug_assert!(next < end, "a batch moves its watchers forward");
        debug_assert!(end <= self.revision.next(), "a batch ends at or before the hub's revision");
        if response.events > 0 {
            let offered = stream.outbox.offer_events(std::iter::once(watch_id), response);
            if offered.needs_wake {
                self.pending_wakes.push(stream.outbox.clone());
            }
            if offered.served == 0 {
                return self.hold(id);
            }
            self.stats.add_events(response.events);
        }

        self.lagging_by_revision.remove(&(next, id, watch_id));
        let member = GroupMember { watch_id, had_events: had_events || response.events > 0 };
        if end > self.revision {
            self.mark_synced(id, group, member);
        } else {
            self.mark_lagging(id, group, end, member);
        }
    }
}
