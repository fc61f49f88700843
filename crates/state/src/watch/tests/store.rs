//! Tests lagging watchers against the in-memory engine and the real `mvcc` change feed.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, MemoryEngine},
    types::{LeaseId, LogIndex, Revision, Sub},
};
use conclave_wire::mvccpb::{Event, event::EventType};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::world::{decode, options};
use crate::{
    mvcc::{Change, Changes, KeyRange, Kind, Position, ReadView},
    watch::{Create, Hub, HubOptions, Inbox, Input, Outbox, Published, StreamId},
};

struct Member {
    memory: MemoryEngine,
    engine: Engine,
    position: Position,
    delivered: BTreeMap<Revision, Vec<Change>>,
    hub: Hub,
    inbox: Inbox,
}

impl Member {
    fn new() -> Self {
        let memory = MemoryEngine::new(0);
        let engine = Engine::from(memory.clone());
        let position = Position { revision: Revision::FIRST, compacted: Revision::NEVER };
        let view = ReadView { applied: LogIndex(0), position, is_auth_enabled: false, view: engine.view() };
        // With no ring and small batches, everything is read from the store in many steps.
        let hub = Hub::new(HubOptions { ring_bytes: 0, catch_up_bytes: 300, ..options() }, &view);
        Self { memory, engine, position, delivered: BTreeMap::new(), hub, inbox: Inbox::new(100, 1 << 20) }
    }

    fn write(&mut self, rng: &mut ChaCha8Rng) {
        let revision = self.position.revision.next();
        let mut batch = Batch::new(self.engine.view());
        let mut changes = Changes::new(&mut batch, revision, Sub(0));
        for _ in 0..rng.random_range(1..4) {
            let key = Bytes::from(format!("{}{}", changes.count(), rng.random_range(0..3)));
            if rng.random_bool(0.3) {
                let _ = changes.delete(&KeyRange::One(key));
            } else {
                let value = Bytes::from(vec![b'v'; rng.random_range(0..50)]);
                changes.put(&key, &value, LeaseId(7));
            }
        }
        let changes = changes.take();
        if changes.is_empty() {
            return;
        }
        self.engine.write(batch);
        self.position.revision = revision;
        let lost = rng.random_bool(0.1);
        let published = if lost { Published::TooMany } else { Published::Changes(changes.clone().into()) };
        self.delivered.insert(revision, changes);
        self.inbox.publish(revision, published);
    }

    fn put(&mut self, key: String, value_bytes: usize) {
        let revision = self.position.revision.next();
        let mut batch = Batch::new(self.engine.view());
        let mut changes = Changes::new(&mut batch, revision, Sub(0));
        changes.put(&key.into(), &vec![revision.0 as u8; value_bytes].into(), LeaseId::NONE);
        self.delivered.insert(revision, changes.take());
        self.engine.write(batch);
        self.position.revision = revision;
        self.inbox.publish(revision, Published::TooMany);
    }

    /// Watches each range from its revision, checks the events, and returns the bytes that were read from the engine.
    fn replay(&mut self, watches: &[(i64, KeyRange)]) -> usize {
        self.settle();
        let before = self.memory.bytes_read();
        let (stream, outbox) = self.open();
        watches.iter().for_each(|(start, range)| self.watch(stream, *start, range.clone()));
        self.settle();

        let delivered = events(&outbox);
        for (id, (start, range)) in (0..).zip(watches) {
            let mut expected = self.expected_events(*start);
            expected.retain(|event| event.kv.as_ref().is_some_and(|kv| range.contains(&kv.key)));
            assert!(delivered[&id] == expected, "{range:?} from {start}");
        }
        assert!(self.inbox.send(Input::Close { stream }));
        self.memory.bytes_read() - before
    }

    fn settle(&mut self) {
        let Self { engine, position, hub, inbox, .. } = self;
        let view = || {
            Arc::new(ReadView {
                applied: LogIndex(0),
                position: *position,
                is_auth_enabled: false,
                view: engine.view(),
            })
        };
        for _ in 0..100_000 {
            if !hub.step(inbox, &view, 0) {
                return;
            }
        }
        panic!("the hub finds no rest");
    }

    fn open(&mut self) -> (StreamId, Arc<Outbox>) {
        let (stream, outbox) = (self.inbox.next_stream(), Outbox::new(1 << 30));
        assert!(self.inbox.send(Input::Open { stream, outbox: outbox.clone() }));
        (stream, outbox)
    }

    fn watch(&mut self, stream: StreamId, start: i64, range: KeyRange) {
        let create = Create {
            watch_id: 0,
            ranges: vec![range],
            start: Revision(start),
            progress_notify: false,
            no_put: false,
            no_delete: false,
            prev_kv: true,
            fragment: false,
            keys_only: false,
        };
        assert!(self.inbox.send(Input::Create { stream, create }));
    }

    /// Returns the events that a watcher of all keys must receive, starting at `from`.
    fn expected_events(&self, from: i64) -> Vec<Event> {
        let changes = self.delivered.range(Revision(from)..).flat_map(|(_, changes)| changes);
        changes
            .map(|change| Event {
                r#type: if change.kind == Kind::Put { EventType::Put } else { EventType::Delete }.into(),
                kv: Some(change.kv.clone()),
                prev_kv: change.prev.clone().filter(|_| Revision(change.kv.mod_revision) > self.position.compacted),
            })
            .collect()
    }
}

fn events(outbox: &Outbox) -> BTreeMap<i64, Vec<Event>> {
    let mut frames = Vec::new();
    let _ = outbox.poll_take(&mut std::task::Context::from_waker(std::task::Waker::noop()), &mut frames);
    let mut delivered: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    for frame in &frames {
        let response = decode(frame);
        let of = delivered.entry(response.watch_id).or_default();
        if response.compact_revision != 0 {
            of.push(Event { r#type: 99, ..Event::default() });
        }
        of.extend(response.events);
    }
    delivered
}

#[test]
fn lagging_watchers_read_the_real_store() {
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    let mut member = Member::new();
    let (stream, outbox) = member.open();
    let all_keys = KeyRange::From(Bytes::new());
    member.watch(stream, 0, all_keys.clone());
    for n in 0..400 {
        member.write(&mut rng);
        if n % 3 == 0 {
            member.settle();
        }
    }
    let starts = [1, 2, 3, 77, member.position.revision.0];
    for start in starts {
        member.watch(stream, start, all_keys.clone());
    }
    member.settle();
    let delivered = events(&outbox);
    assert!(delivered[&0].len() > 400);
    assert_eq!(delivered[&0], member.expected_events(0));
    for (id, start) in (1..).zip(starts) {
        assert_eq!(delivered[&id], member.expected_events(start), "from {start}");
    }

    let middle = member.position.revision.0 / 2;
    member.position.compacted = Revision(middle);
    member.watch(stream, middle - 1, all_keys.clone());
    member.watch(stream, middle, all_keys.clone());
    member.watch(stream, middle + 1, all_keys);
    member.settle();
    let delivered = events(&outbox);
    assert_eq!(delivered[&6], [Event { r#type: 99, ..Event::default() }], "compacted");
    assert_eq!(delivered[&7], member.expected_events(middle));
    assert_eq!(delivered[&8], member.expected_events(middle + 1));
}

#[test]
fn watchers_of_different_keys_and_revisions_miss_no_event() {
    let mut rng = ChaCha8Rng::seed_from_u64(6);
    let mut member = Member::new();
    (0..200).for_each(|_| member.write(&mut rng));
    for watchers in (1..5).cycle().take(40) {
        let random_watch = |_| {
            let key = format!("{}{}", rng.random_range(0..4), rng.random_range(0..3));
            let end = if rng.random_ratio(1, 4) { "4" } else { "" };
            (rng.random_range(1..150), KeyRange::parse(&key.into(), &end.into()))
        };
        member.replay(&(0..watchers).map(random_watch).collect::<Vec<_>>());
    }
}

#[test]
fn a_resumed_watch_reads_no_unrelated_values() {
    let prefix = KeyRange::parse(&"own/".into(), &"own0".into());
    // A watch of many keys reads the whole log, which holds all but the large values.
    for (range, own_keys, value_bytes) in
        [(KeyRange::One("own/0".into()), 1, 2000), (prefix.clone(), 3, 2000), (prefix, 20, 60_000)]
    {
        let mut member = Member::new();
        for number in 0..600 {
            member.put(format!("other/{}", number % 100), value_bytes);
            if number % 200 == 0 {
                (0..own_keys).for_each(|own| member.put(format!("own/{own}"), 4000));
            }
        }
        let bytes = member.replay(&[(1, range)]);
        assert!(bytes < 60 * value_bytes, "{bytes} bytes for {own_keys} keys");
    }
}
