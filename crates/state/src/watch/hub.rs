//! The hub, which tracks watchers and processes their input.
//!
//! Changes from apply and requests from clients reach the hub as *arrivals* in its *inbox*. The hub puts *frames*,
//! encoded responses, in each stream's bounded *outbox*, from which the stream's task sends them. Watchers with the
//! same ranges and options form a *group*, which shares the encoding of events.
//!
//! A watcher is *synced* (it gets each revision as it is published), *lagging* (it is catching up from history) or
//! *future* (its start revision does not exist yet). A stream is *held* from when its outbox rejects a frame until its
//! task has drained that outbox, and otherwise *free*. A watcher is identified by its stream and its watch ID, an
//! `i64`.
//!
//! Events that an outbox rejects can be read again from history. A *control response*, such as the answer to a create
//! or cancel request, cannot, so the hub buffers it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use conclave_storage::types::{ClusterId, MemberId, Revision, Term};

use super::{
    Create, Frame, HubStats, Inbox, Input, Outbox, StreamId,
    encode::{Encoder, Shape},
    groups::{GroupId, GroupMember, Groups, WatchOptions},
    inbox::{Arrival, cost},
    lagging::History,
    progress,
    ring::Ring,
    stream::{Flow, Stream, Watcher},
    turns::Turns,
    wide::WideRevisions,
};
use crate::{
    error::Error,
    memory::Budget,
    mvcc::{Change, KeyRange, ReadView},
};

/// Arrivals handled per step. Enough to amortize dequeuing, while streams and lagging watchers are still served about
/// every millisecond.
const ARRIVALS_PER_STEP: usize = 256;

/// Maximum control responses buffered for a held stream before it is closed. Its task stops reading requests while the
/// outbox is held, so only requests already in flight add more.
const MAX_HELD_RESPONSES: usize = 1024;

/// Bounds on the work of [`Hub::deliver_now`], which delays a write: watchers times changes, and bytes of changes.
const MAX_INLINE_EVENTS: usize = 512;
const MAX_INLINE_BYTES: usize = 16 << 10;

/// The watch ID by which clients recognize the response to a rejected create request.
const REJECTED_WATCH_ID: i64 = -1;

const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const CONNECTION_FULL: &str = "conclave: too many watchers on one connection";
const MEMBER_FULL: &str = "conclave: too many watchers on this member";

/// The hub's configuration.
#[derive(Clone, Debug)]
pub struct HubOptions {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// At least 100 ms, as in etcd.
    pub progress_interval_ms: u64,
    /// Responses that may be fragmented stay below this (etcd: the request limit and 512 KiB).
    pub max_fragment_bytes: usize,
    /// History read in one batch for lagging watchers.
    pub catch_up_bytes: usize,
    /// Catch-up reads a revision whole up to this size, and scans a larger one in slices.
    pub max_revision_bytes: usize,
    pub memory: Budget,
    /// Bytes of recent changes kept in memory.
    pub ring_bytes: usize,
    pub max_watchers: MaxWatchers,
}

/// Limits on concurrent watchers.
#[derive(Clone, Copy, Debug)]
pub struct MaxWatchers {
    pub total: usize,
    /// Across all streams of a connection.
    pub per_connection: usize,
}

impl MaxWatchers {
    /// The default limits. A watcher with a unique range uses about 1 KiB. etcd's clients put all their watchers on one
    /// connection, so a single connection may use four fifths of the total.
    pub const DEFAULT: Self = Self { total: 100_000, per_connection: 80_000 };
}

impl HubOptions {
    /// Returns the options for a member with default flags.
    #[must_use]
    pub fn new(cluster: ClusterId, member: MemberId) -> Self {
        Self {
            cluster,
            member,
            // etcd's default.
            progress_interval_ms: 600_000,
            // etcd's default request limit of 1.5 MiB, plus its 512 KiB of overhead.
            max_fragment_bytes: 2 << 20,
            // About 1,000 changes of 256 B, which delays synced watchers by at most 1 ms.
            catch_up_bytes: 256 << 10,
            // The largest put of the default limits, with the value that it replaced.
            max_revision_bytes: 4 << 20,
            memory: Budget::unlimited(),
            // Holds one second of changes at 20,000 puts of 256 B per second.
            ring_bytes: 8 << 20,
            max_watchers: MaxWatchers::DEFAULT,
        }
    }
}

/// Owns all watchers and routes events to them. A thread or the simulator drives it by calling `step`.
#[derive(Debug)]
pub struct Hub {
    pub(super) options: HubOptions,
    pub(super) encoder: Encoder,
    /// The latest revision received. Synced watchers have all events up to it.
    pub(super) revision: Revision,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    pub(super) groups: Groups,
    /// Lagging watchers of streams that are not held, by next revision.
    pub(super) lagging_by_revision: BTreeSet<(Revision, StreamId, i64)>,
    /// Watchers that start in the future, by their start.
    pub(super) future: BTreeSet<(Revision, StreamId, i64)>,
    /// Streams by when their next progress notification is due.
    pub(super) ticks: BTreeSet<(u64, StreamId)>,
    /// Chooses the lagging watchers that get the next batch of history.
    pub(super) turns: Turns,
    /// The latest changes, for watchers that lag only a little.
    pub(super) ring: Ring,
    /// Scans of revisions that are too large for memory.
    pub(super) wide: WideRevisions,
    /// Outboxes that got frames and whose tasks are still to be woken.
    pub(super) pending_wakes: Vec<Arc<Outbox>>,
    pub(super) stats: Arc<HubStats>,
    /// Scratch buffer for the groups that a revision matches.
    pub(super) matched_groups: Vec<GroupId>,
    /// Scratch buffer for one step's arrivals.
    arrivals: Vec<Arrival>,
    /// Watchers in any state. One that a compaction has ended counts until it is canceled or its stream closes.
    watcher_count: usize,
    /// Unlike `lagging_by_revision`, this includes the watchers of held streams.
    lagging_count: usize,
}

impl Hub {
    /// Creates a hub at the view's revision.
    #[must_use]
    pub fn new(options: HubOptions, view: &ReadView) -> Self {
        Self::at(options, view.position.revision)
    }

    /// A hub for a store that has reached `revision`.
    pub(super) fn at(options: HubOptions, revision: Revision) -> Self {
        Self {
            encoder: Encoder::new(options.cluster, options.member, options.max_fragment_bytes),
            revision,
            streams: BTreeMap::new(),
            groups: Groups::default(),
            lagging_by_revision: BTreeSet::new(),
            future: BTreeSet::new(),
            ticks: BTreeSet::new(),
            turns: Turns::default(),
            ring: Ring::new(options.ring_bytes),
            wide: WideRevisions::default(),
            pending_wakes: Vec::new(),
            stats: Arc::default(),
            matched_groups: Vec::new(),
            arrivals: Vec::new(),
            watcher_count: 0,
            lagging_count: 0,
            options,
        }
    }

    /// Counts for the metrics endpoint.
    #[must_use]
    pub fn stats(&self) -> Arc<HubStats> {
        self.stats.clone()
    }

    /// The Raft term that headers carry from now on.
    pub fn set_term(&mut self, term: Term) {
        self.encoder.set_term(term);
    }

    /// When a step is needed even if nothing arrives, in ms on the clock that `step` is given.
    #[must_use]
    pub fn next_tick_ms(&self) -> Option<u64> {
        self.ticks.first().map(|(due_ms, _)| *due_ms)
    }

    /// Processes arrivals and one bounded batch of catch-up. Returns true if more work is ready.
    ///
    /// `view` must return a view at least as new as everything in the inbox; apply publishes its view before its
    /// changes. `now_ms` must be monotonic.
    pub fn step(&mut self, inbox: &Inbox, view: &dyn Fn() -> Arc<ReadView>, now_ms: u64) -> bool {
        let max_revision_bytes = self.options.max_revision_bytes;
        self.step_with(inbox, &|| History::of(view(), max_revision_bytes), now_ms)
    }

    /// Like `step`, but reads history from `open_history`.
    pub(super) fn step_with(&mut self, inbox: &Inbox, open_history: &dyn Fn() -> History, now_ms: u64) -> bool {
        let mut arrivals = std::mem::take(&mut self.arrivals);
        let mut has_more_work = inbox.take(ARRIVALS_PER_STEP, &mut arrivals);
        for arrival in arrivals.drain(..) {
            match arrival {
                Arrival::Changes { revision, changes, bytes } => self.publish(revision, changes, bytes),
                Arrival::Missed { to } => self.skip_to(to),
                Arrival::Input(input) => self.handle_input(input, now_ms),
            }
        }
        self.arrivals = arrivals;
        has_more_work |= self.tick(now_ms);

        // Wake synced watchers before the catch-up read.
        self.wake();
        if !self.lagging_by_revision.is_empty() {
            self.catch_up(open_history);
            self.wake();
        }

        debug_assert!(
            self.lagging_by_revision.len() <= self.lagging_count && self.lagging_count <= self.watcher_count,
            "each lagging watcher is counted once, and listed at most once"
        );
        debug_assert_eq!(self.ticks.len(), self.streams.len(), "each open stream has one progress tick");

        // Free the memory that no remaining watcher needs.
        if self.lagging_count == 0 {
            self.wide = WideRevisions::default();
            self.turns = Turns::default();
        }
        if self.watcher_count == 0 {
            self.ring.clear();
            inbox.set_idle();
        }
        self.stats.set(self.streams.len(), self.watcher_count, self.lagging_count);
        has_more_work || !self.lagging_by_revision.is_empty()
    }

    /// Delivers a revision without queueing it, if that is cheap and nothing in the inbox must come first. No step is
    /// needed afterwards. If this returns false, the caller must publish the revision to the inbox.
    pub fn deliver_now(&mut self, inbox: &Inbox, revision: Revision, changes: &Arc<[Change]>) -> bool {
        let max_events = self.watcher_count * changes.len();
        if !(1..=MAX_INLINE_EVENTS).contains(&max_events) || revision != self.revision.next() {
            return false;
        }
        let bytes = changes.iter().map(cost).sum();
        if bytes > MAX_INLINE_BYTES || !inbox.is_empty() {
            return false;
        }

        self.publish(revision, Arc::clone(changes), bytes);
        self.wake();
        self.stats.set(self.streams.len(), self.watcher_count, self.lagging_count);
        true
    }

    fn handle_input(&mut self, input: Input, now_ms: u64) {
        match input {
            Input::Open { stream, outbox } => self.open(stream, outbox, now_ms),
            Input::Create { stream, create } => self.create(stream, create),
            Input::Reject { stream, reason } => self.reject(stream, &reason),
            Input::Cancel { stream, watch_id } => self.cancel(stream, watch_id),
            Input::Restrict { stream, readable, reason } => self.restrict(stream, &readable, &reason),
            Input::Progress { stream } => self.progress_all(stream),
            Input::Drained { stream } => self.resume(stream),
            // The requester may have given up.
            Input::Census { reply } => drop(reply.try_send(self.census())),
            Input::Close { stream } => self.close(stream),
        }
    }

    fn open(&mut self, id: StreamId, outbox: Arc<Outbox>, now_ms: u64) {
        let stream = Stream::new(outbox, now_ms, progress::period_ms(self.options.progress_interval_ms, id));
        self.ticks.insert((stream.due_ms, id));
        let replaced = self.streams.insert(id, stream);
        assert!(replaced.is_none(), "the inbox numbers streams, each opens once");
    }

    /// Creates a watcher. Checks run in etcd's order, so a request with two errors gets etcd's response.
    fn create(&mut self, id: StreamId, create: Create) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if create.start.0 < 0 {
            return self.reject(id, Error::Compacted.text());
        }
        let is_empty = |range: &KeyRange| matches!(range, KeyRange::Between { from, to } if from >= to);
        if create.ranges.iter().any(is_empty) {
            return self.reject(id, EMPTY_RANGE);
        }
        if self.watcher_count >= self.options.max_watchers.total {
            return self.reject(id, MEMBER_FULL);
        }
        if stream.outbox.watcher_count().count() >= self.options.max_watchers.per_connection {
            return self.reject(id, CONNECTION_FULL);
        }
        let Some(watch_id) = stream.choose_id(create.watch_id) else {
            return self.reject(id, DUPLICATE_ID);
        };

        // Respond first: the client must know the watcher before any event arrives.
        self.respond(id, Frame::new(watch_id, self.encoder.created(self.revision)));

        // Responding closes a held stream that has too many responses.
        let Some(stream) = self.streams.get_mut(&id) else { return };
        self.watcher_count += 1;
        stream.outbox.watcher_count().join();
        if create.progress_notify {
            stream.notify.insert(watch_id);
        }
        let group = self.groups.join(WatchOptions {
            ranges: create.ranges,
            no_put: create.no_put,
            no_delete: create.no_delete,
            shape: Shape { prev_kv: create.prev_kv, fragment: create.fragment, keys_only: create.keys_only },
        });

        let start = create.start;
        if start > self.revision {
            stream.watchers.insert(watch_id, Watcher::Future { group, start });
            stream.future += 1;
            self.future.insert((start, id, watch_id));
        } else if start.0 == 0 {
            // The client named no revision, so it needs no history.
            stream.watchers.insert(watch_id, Watcher::Synced { group });
            self.groups.sync(group, id, &stream.outbox, GroupMember { watch_id, had_events: false });
        } else {
            self.mark_lagging(id, group, start, GroupMember { watch_id, had_events: false });
        }
    }

    /// Marks a watcher as lagging from `next`. The caller must first remove it from its group's synced watchers,
    /// `future` or `lagging_by_revision`. It may still be in its stream's `lagging` set, and is then not counted again.
    pub(super) fn mark_lagging(&mut self, id: StreamId, group: GroupId, next: Revision, member: GroupMember) {
        debug_assert!(next <= self.revision, "a watcher that starts at a future revision does not lag");
        let GroupMember { watch_id, had_events } = member;
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        stream.watchers.insert(watch_id, Watcher::Lagging { group, next, had_events });
        if stream.lagging.insert(watch_id) {
            self.lagging_count += 1;
        }
        if stream.is_free() {
            self.lagging_by_revision.insert((next, id, watch_id));
        }
    }

    /// Marks a lagging watcher as synced once it has reached the hub's revision.
    pub(super) fn mark_synced(&mut self, id: StreamId, group: GroupId, member: GroupMember) {
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        let was_lagging = stream.lagging.remove(&member.watch_id);
        assert!(was_lagging, "only a lagging watcher catches up");
        self.lagging_count -= 1;
        stream.watchers.insert(member.watch_id, Watcher::Synced { group });
        self.groups.sync(group, id, &stream.outbox, member);
    }

    /// Rejects a create request.
    fn reject(&mut self, stream: StreamId, reason: &str) {
        self.respond(stream, Frame::new(REJECTED_WATCH_ID, self.encoder.rejected(self.revision, reason)));
    }

    /// Cancels a watcher. As in etcd, an unknown ID is ignored.
    fn cancel(&mut self, id: StreamId, watch_id: i64) {
        if self.remove(id, watch_id) {
            self.respond(id, Frame::new(watch_id, self.encoder.canceled(self.revision)));
        }
    }

    /// Removes a watcher. Returns false if the ID is unknown.
    pub(super) fn remove(&mut self, id: StreamId, watch_id: i64) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        if !stream.watchers.contains_key(&watch_id) {
            return false;
        }
        self.end_watcher(id, watch_id);
        let stream = self.streams.get_mut(&id).expect("the entry was just found");
        stream.watchers.remove(&watch_id);
        stream.outbox.watcher_count().leave();
        self.watcher_count -= 1;
        true
    }

    /// Removes a watcher from all lists and its group, but keeps its ID reserved.
    pub(super) fn end_watcher(&mut self, id: StreamId, watch_id: i64) {
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        let watcher = stream.watchers.get_mut(&watch_id).expect("only a known watcher is ended");
        stream.notify.remove(&watch_id);
        let group = match std::mem::replace(watcher, Watcher::Ended) {
            Watcher::Ended => return,
            Watcher::Synced { group } => {
                self.groups.unsync(group, id, watch_id);
                group
            }
            Watcher::Lagging { group, next, .. } => {
                self.lagging_by_revision.remove(&(next, id, watch_id));
                stream.lagging.remove(&watch_id);
                self.lagging_count -= 1;
                group
            }
            Watcher::Future { group, start } => {
                self.future.remove(&(start, id, watch_id));
                stream.future -= 1;
                group
            }
        };
        self.groups.leave(group);
    }

    fn close(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(&id) else { return };
        // Highest first, so that no removal shifts the rest of a group's list.
        let ids: Vec<i64> = stream.watchers.keys().rev().copied().collect();
        for watch_id in ids {
            self.remove(id, watch_id);
        }
        let stream = self.streams.remove(&id).expect("the entry was just found");
        self.ticks.remove(&(stream.due_ms, id));
        // Notify the stream's task, in case the hub initiated the close.
        stream.outbox.close();
    }

    /// Sends a response that must not be lost. A held stream buffers it, to send it before any further events. A stream
    /// that already has [`MAX_HELD_RESPONSES`] is closed instead.
    pub(super) fn respond(&mut self, id: StreamId, frame: Frame) {
        match self.streams.get(&id).map(|stream| &stream.flow) {
            Some(Flow::Held { responses }) if responses.len() >= MAX_HELD_RESPONSES => self.close(id),
            _ => self.queue_response(id, frame),
        }
    }

    /// Like [`Self::respond`], without a limit.
    pub(super) fn queue_response(&mut self, id: StreamId, frame: Frame) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        match &mut stream.flow {
            Flow::Free => {
                let offered = stream.outbox.offer(frame.clone());
                if offered.needs_wake {
                    self.pending_wakes.push(stream.outbox.clone());
                }
                if offered.served == 0 {
                    // The outbox is full and did not take the frame.
                    self.hold_with_responses(id, VecDeque::from([frame]));
                }
            }
            Flow::Held { responses } => responses.push_back(frame),
        }
    }

    /// Pauses a stream with a full outbox until it has drained.
    pub(super) fn hold(&mut self, id: StreamId) {
        self.hold_with_responses(id, VecDeque::new());
    }

    /// Like [`Self::hold`], and buffers the control responses that the outbox rejected.
    fn hold_with_responses(&mut self, id: StreamId, responses: VecDeque<Frame>) {
        let stream = self.streams.get_mut(&id).expect("only an open stream is offered frames");
        if !stream.is_free() {
            assert!(responses.is_empty(), "pending frames would be lost");
            return;
        }

        stream.flow = Flow::Held { responses };
        for watch_id in &stream.lagging {
            if let Some(Watcher::Lagging { next, .. }) = stream.watchers.get(watch_id) {
                self.lagging_by_revision.remove(&(*next, id, *watch_id));
            }
        }
    }

    /// Resumes a drained stream: first its buffered responses, then its lagging watchers. If the responses fill the
    /// outbox again, the stream stays held, and its task's next `Input::Drained` continues with the rest.
    fn resume(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.outbox.release();
        self.pending_wakes.push(stream.outbox.clone());

        let Flow::Held { responses } = &mut stream.flow else { return };
        while let Some(frame) = responses.front() {
            let offered = stream.outbox.offer(frame.clone());
            if offered.needs_wake {
                self.pending_wakes.push(stream.outbox.clone());
            }
            if offered.served == 0 {
                return;
            }
            responses.pop_front();
        }

        stream.flow = Flow::Free;
        for watch_id in &stream.lagging {
            if let Some(Watcher::Lagging { next, .. }) = stream.watchers.get(watch_id) {
                self.lagging_by_revision.insert((*next, id, *watch_id));
            }
        }
    }

    pub(super) fn wake(&mut self) {
        for outbox in self.pending_wakes.drain(..) {
            outbox.wake();
        }
    }
}
