//! Tests random clients against a simple model. Each watcher must receive every change in its range from its start,
//! exactly once, in order and in complete revisions, despite full queues, compactions and closed streams.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use conclave_storage::types::Revision;
use conclave_wire::{
    etcdserverpb::WatchResponse,
    mvccpb::{KeyValue, event::EventType},
};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::world::{Store, World, decode, options};
use crate::{
    mvcc::{Change, KeyRange, Kind},
    watch::{Create, DrainState, HubOptions, Inbox, Input, Published, StreamId},
};

/// A pending request. Responses arrive in request order.
#[derive(Clone, Debug)]
enum PendingRequest {
    Create(Create),
    Reject,
    Cancel(i64),
}

/// A watcher as its client knows it.
#[derive(Debug)]
struct Known {
    create: Create,
    /// The last event received: its revision and its index within that revision.
    last: Option<(Revision, usize)>,
    /// All earlier revisions were delivered or are irrelevant.
    from: Revision,
    /// The highest revision that a header carried.
    header: i64,
    ended: bool,
}

#[derive(Debug, Default)]
struct Client {
    pending: VecDeque<PendingRequest>,
    watchers: BTreeMap<i64, Known>,
    /// The watch id whose response is not complete.
    fragment: Option<i64>,
    drained_pending: bool,
}

#[derive(Debug, Default)]
struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    fn record(&mut self, description: &'static str) {
        *self.0.entry(description).or_default() += 1;
    }
}

struct Model {
    rng: ChaCha8Rng,
    world: World,
    clients: BTreeMap<StreamId, Client>,
    coverage: Coverage,
}

const KEYS: [&[u8]; 8] = [b"a", b"aa", b"ab", b"b", b"ba", b"c", b"ca", b"d"];

fn holds(range: &KeyRange, key: &[u8]) -> bool {
    match range {
        KeyRange::One(one) => one == key,
        KeyRange::Between { from, to } => from.as_ref() <= key && key < to.as_ref(),
        KeyRange::From(from) => from.as_ref() <= key,
    }
}

fn matches_watch(create: &Create, change: &Change) -> bool {
    create.ranges.iter().any(|range| holds(range, &change.kv.key))
        && match change.kind {
            Kind::Put => !create.no_put,
            Kind::Delete => !create.no_delete,
        }
}

impl Known {
    /// Returns the first undelivered change at or below `to`.
    fn first_undelivered<'s>(&self, store: &'s Store, to: Revision) -> Option<(Revision, usize, &'s Change)> {
        let first = self.last.map_or(self.from, |(revision, _)| revision.max(self.from));
        if first > to {
            return None;
        }
        store.log.range(first..=to).find_map(|(revision, changes)| {
            changes
                .iter()
                .enumerate()
                .find(|(at, change)| {
                    self.last.is_none_or(|last| (*revision, *at) > last) && matches_watch(&self.create, change)
                })
                .map(|(at, change)| (*revision, at, change))
        })
    }
}

impl Client {
    /// Checks one response against the model.
    fn check_response(&mut self, response: &WatchResponse, store: &Store, seen: &mut Coverage) {
        let header = response.header.as_ref().expect("every response has a header");
        assert_eq!((header.cluster_id, header.member_id, header.raft_term), (7, 8, 3));
        assert!(header.revision <= store.revision.0);
        if let Some(id) = self.fragment {
            assert!(id == response.watch_id && !response.events.is_empty(), "fragments follow each other");
        }
        if response.created {
            self.check_created(response, seen);
        } else if response.canceled {
            self.check_canceled(response, store, seen);
        } else if response.events.is_empty() {
            self.check_progress(response, store, seen);
        } else {
            self.check_events(response, store, seen);
        }
    }

    fn check_created(&mut self, response: &WatchResponse, seen: &mut Coverage) {
        let revision = Revision(response.header.as_ref().unwrap().revision);
        match self.pending.pop_front().expect("every response has a request") {
            PendingRequest::Create(create) if !response.canceled => {
                assert!(response.cancel_reason.is_empty());
                let id = response.watch_id;
                assert!(!self.watchers.contains_key(&id), "an id is given once");
                assert!(create.watch_id == 0 || create.watch_id == id);
                assert!(create.start.0 >= 0);
                let from = if create.start.0 == 0 { revision.next() } else { create.start };
                seen.record(if create.start.0 == 0 {
                    "created now"
                } else if create.start > revision {
                    "created in the future"
                } else {
                    "created in the past"
                });
                self.watchers.insert(id, Known { create, last: None, from, header: 0, ended: false });
            }
            PendingRequest::Create(create) => {
                assert_eq!(response.watch_id, -1);
                match response.cancel_reason.as_str() {
                    "etcdserver: mvcc: required revision has been compacted" => assert!(create.start.0 < 0),
                    "mvcc: watcher range is empty" => {
                        let is_empty = |range: &KeyRange| matches!(range, KeyRange::Between { from, to } if from >= to);
                        assert!(create.ranges.iter().any(is_empty));
                    }
                    "mvcc: duplicate watch ID provided on the WatchStream" => {
                        assert!(self.watchers.contains_key(&create.watch_id));
                    }
                    "conclave: too many watchers on one connection" => assert_eq!(self.watchers.len(), 20),
                    "conclave: too many watchers on this member" => {}
                    other => panic!("refused: {other}"),
                }
                seen.record("refused");
            }
            PendingRequest::Reject => {
                assert!(response.canceled && response.watch_id == -1 && response.cancel_reason == "no");
            }
            PendingRequest::Cancel(id) => panic!("a question to cancel {id} was passed over"),
        }
    }

    fn check_canceled(&mut self, response: &WatchResponse, store: &Store, seen: &mut Coverage) {
        assert!(response.events.is_empty() && response.cancel_reason.is_empty());
        if response.compact_revision == 0 {
            let Some(PendingRequest::Cancel(id)) = self.pending.pop_front() else {
                panic!("no cancellation was requested")
            };
            assert_eq!(id, response.watch_id);
            self.watchers.remove(&id).expect("only a known watcher is canceled");
            return seen.record("canceled");
        }
        let known = self.watchers.get_mut(&response.watch_id).expect("only a known watcher is canceled");
        assert!(!known.ended);
        assert!(response.compact_revision <= store.compacted.0);
        assert_eq!(response.header.as_ref().unwrap().revision, 0);
        // A watcher that had reached the compacted revision must not be canceled.
        assert!(known.create.start.0 < response.compact_revision);
        assert!(known.last.is_none_or(|(revision, _)| revision.0 < response.compact_revision));
        known.ended = true;
        seen.record("ended by compaction");
    }

    fn check_progress(&mut self, response: &WatchResponse, store: &Store, seen: &mut Coverage) {
        let revision = Revision(response.header.as_ref().unwrap().revision);
        let all = response.watch_id == -1;
        let mut reserved = 0;
        for (id, known) in &mut self.watchers {
            if known.ended || !(all || *id == response.watch_id) {
                continue;
            }
            reserved += 1;
            assert!(known.create.start <= revision, "progress before the start");
            assert!(
                known.first_undelivered(store, revision).is_none(),
                "progress at {revision} passes an event of {id}"
            );
            assert!(all || known.create.progress_notify);
            // Progress is a bookmark: no later event may be at or below it.
            known.from = known.from.max(revision.next());
        }
        assert!(reserved > 0);
        seen.record(if all { "progress asked for" } else { "progress at an interval" });
    }

    fn check_events(&mut self, response: &WatchResponse, store: &Store, seen: &mut Coverage) {
        let header = response.header.as_ref().unwrap().revision;
        let known = self.watchers.get_mut(&response.watch_id).expect("events are for a known watcher");
        assert!(!known.ended && header >= known.header);
        known.header = header;
        let mut revisions = BTreeSet::new();
        for event in &response.events {
            let (revision, at, change) =
                known.first_undelivered(store, Revision(header)).expect("an event that is not owed");
            let displayed = |kv: &KeyValue| {
                let value = if known.create.keys_only { Bytes::new() } else { kv.value.clone() };
                KeyValue { value, ..kv.clone() }
            };
            assert_eq!(event.kv, Some(displayed(&change.kv)), "watch {} of {:?}", response.watch_id, known.create);
            if known.create.keys_only && !change.kv.value.is_empty() {
                seen.record("without the value");
            }
            if known.create.ranges.iter().filter(|range| holds(range, &change.kv.key)).count() > 1 {
                seen.record("in several ranges");
            }
            assert_eq!(event.r#type() == EventType::Delete, change.kind == Kind::Delete);
            match &event.prev_kv {
                Some(_) => {
                    assert!(known.create.prev_kv);
                    if revision > store.compacted {
                        assert_eq!(event.prev_kv, change.prev.as_ref().map(displayed));
                    }
                    seen.record("with what was replaced");
                }
                None => {
                    // Compaction drops the previous values of its own revision.
                    assert!(!known.create.prev_kv || change.prev.is_none() || revision <= store.compacted);
                }
            }
            known.last = Some((revision, at));
            revisions.insert(revision);
        }
        if revisions.len() > 1 {
            seen.record("several revisions in one response");
        }
        if response.fragment {
            assert!(known.create.fragment);
            seen.record("fragments");
            self.fragment = Some(response.watch_id);
        } else {
            self.fragment = None;
            let (last, _) = known.last.unwrap();
            assert!(known.first_undelivered(store, last).is_none(), "a revision was split");
        }
        seen.record("events");
    }
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let options = HubOptions {
            max_fragment_bytes: *[60, 150, 1 << 20].choose(&mut rng).unwrap(),
            catch_up_bytes: *[1, 100, 1000].choose(&mut rng).unwrap(),
            ring_bytes: *[0, 1000, 5000].choose(&mut rng).unwrap(),
            ..options()
        };
        let inbox = Inbox::new(*[3, 40].choose(&mut rng).unwrap(), *[300, 2000, 20_000].choose(&mut rng).unwrap());
        let mut world = World::new(options, inbox);
        world.inline = seed.is_multiple_of(2);
        Self { rng, world, clients: BTreeMap::new(), coverage: Coverage::default() }
    }

    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            match self.rng.random_range(0..100) {
                0..30 => self.write(),
                30..45 => self.send_request(),
                45..65 => self.take_one(),
                65..72 => self.send_drained(),
                72..92 => self.step(),
                92..94 => self.open_or_close(),
                94..97 => self.world.now_ms += self.rng.random_range(0..900),
                97 => self.compact(),
                98 => self.lose(),
                _ => self.world.settle(),
            }
        }
        self.finish();
    }

    fn step(&mut self) {
        let reads = self.world.store.borrow().reads;
        let chunks = self.world.hub.stats().catch_up_chunks();
        self.world.step();
        if self.world.store.borrow().reads > reads {
            self.coverage.record("store read");
        } else if self.world.hub.stats().catch_up_chunks() > chunks {
            self.coverage.record("ring read");
        }
        if self.world.hub.streams.values().any(|stream| !stream.is_free()) {
            self.coverage.record("held");
        }
        assert!(self.world.hub.stats().watchers() <= 50);
    }

    fn write(&mut self) {
        let many = if self.rng.random_bool(0.1) { 8 } else { 2 };
        let mut keys: Vec<&[u8]> = KEYS.to_vec();
        let mut ops: Vec<(&[u8], Option<Vec<u8>>)> = Vec::new();
        for _ in 0..self.rng.random_range(1..=many) {
            let key = keys.swap_remove(self.rng.random_range(0..keys.len()));
            let put = self.rng.random_bool(0.7).then(|| vec![b'v'; self.rng.random_range(0..40)]);
            ops.push((key, put));
        }
        let ops: Vec<(&[u8], Option<&[u8]>)> = ops.iter().map(|(key, put)| (*key, put.as_deref())).collect();
        self.world.write_only(&ops);
        if self.rng.random_bool(0.7) {
            self.world.publish();
        }
    }

    fn lose(&mut self) {
        self.world.publish();
        if self.world.store.borrow_mut().apply(&[(b"a", Some(b"lost"))]).is_some() {
            let revision = self.world.store.borrow().revision;
            self.world.inbox.publish(revision, Published::TooMany);
        }
    }

    fn compact(&mut self) {
        let mut store = self.world.store.borrow_mut();
        let (low, high) = (store.compacted.0.max(1) + 1, store.revision.0);
        if low <= high {
            // Usually compact an old revision, as in production; sometimes the latest.
            let at = if self.rng.random_bool(0.2) { high } else { self.rng.random_range(low..=low.midpoint(high)) };
            let at = Revision(at);
            // Compact during the next read, unless another compaction comes first.
            if self.rng.random_bool(0.3) && store.trap.is_none() {
                store.trap = Some(at);
            } else if store.trap.is_none_or(|trap| trap < at) {
                store.trap = None;
                store.compact(at);
            }
        }
    }

    fn open_or_close(&mut self) {
        if self.clients.len() < 4 {
            let bytes = *[1, 200, 600, 3000].choose(&mut self.rng).unwrap();
            let stream = self.world.inbox.next_stream();
            let outbox = crate::watch::Outbox::new(bytes);
            if self.world.inbox.send(Input::Open { stream, outbox: outbox.clone() }) {
                self.world.outboxes.insert(stream, outbox);
                self.clients.insert(stream, Client::default());
            } else {
                self.coverage.record("inbox full");
            }
        } else if self.rng.random_bool(0.2) {
            let stream = self.pick().unwrap();
            assert!(self.world.inbox.send(Input::Close { stream }));
            self.clients.remove(&stream);
        }
    }

    fn pick(&mut self) -> Option<StreamId> {
        let ids: Vec<StreamId> = self.clients.keys().copied().collect();
        ids.choose(&mut self.rng).copied()
    }

    fn send_request(&mut self) {
        let Some(stream) = self.pick() else { return };
        let watching: Vec<i64> = self.clients[&stream].watchers.keys().copied().collect();
        let (input, request) = match self.rng.random_range(0..10) {
            0..6 => {
                let create = self.watch_options();
                (Input::Create { stream, create: create.clone() }, Some(PendingRequest::Create(create)))
            }
            6 => (Input::Reject { stream, reason: "no".into() }, Some(PendingRequest::Reject)),
            7 => {
                let Some(&watch_id) = watching.choose(&mut self.rng) else { return };
                // A second cancel request would be ignored.
                let request = &self.clients[&stream].pending;
                if request.iter().any(|request| matches!(request, PendingRequest::Cancel(id) if *id == watch_id)) {
                    return;
                }
                (Input::Cancel { stream, watch_id }, Some(PendingRequest::Cancel(watch_id)))
            }
            _ => (Input::Progress { stream }, None),
        };
        // Like the API, read no requests while the outbox is held.
        if self.world.outboxes[&stream].is_held() {
            return;
        }
        if self.world.inbox.send(input) {
            self.clients.get_mut(&stream).unwrap().pending.extend(request);
        } else {
            self.coverage.record("inbox full");
        }
    }

    fn watch_options(&mut self) -> Create {
        let ranges = if self.rng.random_bool(0.8) { 1 } else { self.rng.random_range(2..5) };
        let ranges = (0..ranges).map(|_| self.range()).collect();
        let revision = self.world.store.borrow().revision.0;
        let start = match self.rng.random_range(0..10) {
            0..3 => 0,
            3..8 => self.rng.random_range(1..=revision),
            8 => revision + self.rng.random_range(1..30),
            _ => [revision + 1, -1][usize::from(self.rng.random_bool(0.2))],
        };
        let watch_id = if self.rng.random_bool(0.7) { 0 } else { self.rng.random_range(1..10) };
        let rng = &mut self.rng;
        Create {
            watch_id,
            ranges,
            start: Revision(start),
            progress_notify: rng.random_bool(0.5),
            no_put: rng.random_bool(0.15),
            no_delete: rng.random_bool(0.15),
            prev_kv: rng.random_bool(0.4),
            fragment: rng.random_bool(0.4),
            keys_only: rng.random_bool(0.2),
        }
    }

    fn range(&mut self) -> KeyRange {
        let mut key = || Bytes::from_static(KEYS.choose(&mut self.rng).unwrap());
        let (from, to) = (key(), key());
        match self.rng.random_range(0..10) {
            0..4 => KeyRange::One(from),
            4..8 => KeyRange::Between { from: from.clone().min(to.clone()), to: from.max(to) },
            8 => KeyRange::Between { from, to },
            _ => KeyRange::From(from),
        }
    }

    fn take_one(&mut self) {
        if let Some(stream) = self.pick() {
            self.take(stream);
        }
    }

    /// Returns false if there was nothing to take.
    fn take(&mut self, stream: StreamId) -> bool {
        let Some((frames, taken)) = self.world.take(stream) else { return false };
        let client = self.clients.get_mut(&stream).unwrap();
        let store = self.world.store.borrow();
        for frame in &frames {
            client.check_response(&decode(frame), &store, &mut self.coverage);
        }
        match taken {
            DrainState::All => {}
            DrainState::AllSendDrained => client.drained_pending = true,
            DrainState::Closed => panic!("a client that reads its responses stays connected"),
        }
        true
    }

    fn send_drained(&mut self) {
        for (&stream, client) in &mut self.clients {
            if std::mem::take(&mut client.drained_pending) {
                assert!(self.world.inbox.send(Input::Drained { stream }));
            }
        }
    }

    /// Drains all streams, then checks that no event is missing and no watcher lags.
    fn finish(&mut self) {
        self.world.store.borrow_mut().trap = None;
        self.world.publish();
        for _ in 0..100_000 {
            self.send_drained();
            self.world.settle();
            let streams: Vec<StreamId> = self.clients.keys().copied().collect();
            let mut quiet = true;
            for stream in streams {
                quiet &= !self.take(stream);
            }
            if quiet {
                break;
            }
        }
        let store = self.world.store.borrow();
        for client in self.clients.values() {
            assert!(client.pending.is_empty(), "unanswered: {:?}", client.pending);
            assert!(client.fragment.is_none());
            for (id, known) in &client.watchers {
                if !known.ended && known.first_undelivered(&store, store.revision).is_some() {
                    panic!("watch {id} missed events: {known:?}");
                }
            }
        }
        let stats = self.world.hub.stats();
        assert_eq!(stats.lagging(), 0);
        assert_eq!(stats.streams(), self.clients.len() as u64);
        assert_eq!(stats.watchers(), self.clients.values().map(|client| client.watchers.len() as u64).sum::<u64>());
    }
}

#[test]
fn every_watcher_gets_every_event_once_and_in_order() {
    let mut seen = BTreeMap::new();
    for seed in 0..300 {
        let mut model = Model::new(seed);
        model.run(600);
        for (description, count) in model.coverage.0 {
            *seen.entry(description).or_insert(0) += count;
        }
    }
    println!("{seen:#?}");
    // Check that every scenario was exercised.
    for description in [
        "canceled",
        "created in the future",
        "created in the past",
        "created now",
        "ended by compaction",
        "events",
        "fragments",
        "held",
        "in several ranges",
        "inbox full",
        "progress asked for",
        "progress at an interval",
        "refused",
        "ring read",
        "several revisions in one response",
        "store read",
        "with what was replaced",
        "without the value",
    ] {
        assert!(seen.get(description).is_some_and(|count| *count > 50), "{description} occurred too rarely: {seen:?}");
    }
}
