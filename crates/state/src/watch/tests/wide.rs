//! Large revisions and a short budget: the same events arrive, at linear cost.

use std::{
    cell::Cell,
    ops::ControlFlow,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Key},
    types::{LeaseId, LogIndex, Revision, Sub},
};
use conclave_wire::{etcdserverpb::WatchResponse, mvccpb::Event};
use prost::Message;

use super::world::{decode, options};
use crate::{
    error::Error,
    memory::{Backlog, Budget, Pool},
    mvcc::{self, Changes, KeyRange, Needs, Position, ReadView},
    watch::{
        Create, DrainState, EventCursor, Hub, HubOptions, Inbox, Input, MaxWatchers, Outbox, StoredEvents, WatcherCount,
    },
};

const KEYS_PER_WATCHER: usize = 10;

/// Revision 2 creates the keys. Revision 3 changes each twice. The keys of different watchers alternate.
fn engine(watchers: usize) -> Engine {
    let engine = Engine::memory();
    for revision in [2, 3] {
        let mut batch = Batch::new(engine.view());
        let mut changes = Changes::new(&mut batch, Revision(revision), Sub(0));
        for n in 0..watchers * KEYS_PER_WATCHER {
            let key = Bytes::from(format!("{:03}/{n}", n % watchers));
            changes.put(&key, &vec![revision as u8; 1000].into(), LeaseId::NONE);
            if revision == 3 {
                changes.delete(&KeyRange::One(key));
            }
        }
        engine.write(batch);
    }
    engine
}

fn view(engine: &Engine, compacted: Revision) -> ReadView {
    let position = Position { revision: Revision(3), compacted };
    ReadView { applied: LogIndex(0), position, is_auth_enabled: false, view: engine.view() }
}

fn store(watchers: usize) -> mvcc::Published {
    Arc::new(ArcSwap::from_pointee(view(&engine(watchers), Revision::NEVER)))
}

/// Removes one change of revision 2, as a compaction does to a view that is being read.
fn remove_change(engine: &Engine, sub: Sub) {
    let mut batch = Batch::new(engine.view());
    batch.delete(&Key::Log { revision: Revision(2), sub });
    engine.write(batch);
}

/// Watches the keys of one watcher from revision 2.
fn watch_of(watcher: usize) -> Create {
    let range = KeyRange::Between { from: format!("{watcher:03}/").into(), to: format!("{watcher:03}0").into() };
    Create {
        watch_id: 0,
        ranges: vec![range],
        start: Revision(2),
        progress_notify: false,
        no_put: false,
        no_delete: false,
        prev_kv: true,
        fragment: false,
        keys_only: false,
    }
}

struct Replay {
    events: Vec<Vec<Event>>,
    stored: Vec<Arc<StoredEvents>>,
    chunks_read: u64,
}

/// Replays the history to watchers of one prefix each, on a stream whose outbox is full after every response.
fn replay(store: &mvcc::Published, watchers: usize, max_revision_bytes: usize, memory: &Budget) -> Replay {
    let max_watchers = MaxWatchers::DEFAULT;
    let options =
        HubOptions { max_revision_bytes, max_watchers, catch_up_bytes: 4000, memory: memory.clone(), ..options() };
    let (mut hub, inbox) = (Hub::new(options, &store.load()), Inbox::new(1000, 0));
    let (stream, outbox) =
        (inbox.next_stream(), Outbox::for_connection(10_000, WatcherCount::default(), memory, &Backlog::default()));
    assert!(inbox.send(Input::Open { stream, outbox: outbox.clone() }));
    for n in 0..watchers {
        assert!(inbox.send(Input::Create { stream, create: watch_of(n) }));
    }
    let (mut events, mut stored, mut frames) = (vec![Vec::new(); watchers], Vec::new(), Vec::new());
    loop {
        assert!((0..100_000).any(|_| !hub.step(&inbox, &|| store.load_full(), 0)), "the hub never rests");
        match outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut frames) {
            Poll::Pending => return Replay { events, stored, chunks_read: hub.stats().catch_up_chunks() },
            Poll::Ready(taken) => assert!(taken == DrainState::All || inbox.send(Input::Drained { stream })),
        }
        for frame in frames.drain(..) {
            let (events, mut cursor) = (&mut events[frame.watch_id as usize], Some(EventCursor::default()));
            events.extend(decode(&frame).events);
            while let (Some(stored), Some(at)) = (&frame.stored, cursor) {
                let (chunk, next) = stored.read(store, at, 2500).unwrap();
                assert!(chunk.len() <= 2500);
                events.extend(WatchResponse::decode(chunk).unwrap().events);
                cursor = next;
            }
            stored.extend(frame.stored);
        }
    }
}

#[test]
fn stored_events_equal_encoded_ones() {
    let (store, memory) = (store(8), Budget::new(100, 100, 100));
    let expected = replay(&store, 8, usize::MAX, &Budget::unlimited());
    assert!(expected.stored.is_empty() && expected.events.iter().all(|events| events.len() == 3 * KEYS_PER_WATCHER));
    let taken = memory.force(Pool::Watches, 100);
    for (max_revision_bytes, memory) in [(5000, &Budget::unlimited()), (5000, &memory), (usize::MAX, &memory)] {
        let replay = replay(&store, 8, max_revision_bytes, memory);
        assert!(!replay.stored.is_empty() && replay.events == expected.events);
    }
    assert_eq!(memory.used(), taken.bytes());
}

#[test]
fn the_hub_reads_a_wide_revision_once_for_all_watchers() {
    let [one, ten, hundred] =
        [1, 10, 100].map(|size| replay(&store(size), size, 5000, &Budget::unlimited()).chunks_read);
    assert!(ten <= 10 * one && hundred <= 10 * ten, "{one}, {ten} and {hundred} chunks");
}

#[test]
fn a_compaction_fails_the_read_instead_of_changing_the_events() {
    let store = store(1);
    let Replay { stored, .. } = replay(&store, 1, 5000, &Budget::unlimited());
    for (compacted, expected) in [(2, None), (3, Some(Error::Compacted))] {
        let mut view = ReadView::clone(&store.load());
        view.position.compacted = Revision(compacted);
        store.store(Arc::new(view));
        let errors: Vec<_> = stored.iter().map(|events| events.read(&store, EventCursor::default(), 1).err()).collect();
        assert_eq!(errors, [expected; 2]);
    }
}

#[test]
fn a_missing_change_is_not_taken_for_the_end_of_its_revision() {
    let engine = engine(1);
    remove_change(&engine, Sub(5));

    let view = view(&engine, Revision::NEVER);
    let read = mvcc::changes_of(&view, Revision(2), Sub(0), &|_| Needs::Metadata, &mut |_| ControlFlow::Continue(()));
    assert_eq!(read, Err(Error::Compacted));
}

#[test]
fn a_compaction_during_a_scan_cancels_the_watcher() {
    let engine = engine(1);
    let whole = Arc::new(view(&engine, Revision::NEVER));
    let mut hub = Hub::new(HubOptions { max_revision_bytes: 5000, catch_up_bytes: 4000, ..options() }, &whole);
    let inbox = Inbox::new(1000, 0);
    let stream = inbox.next_stream();
    let outbox = Outbox::new(1 << 20);
    assert!(inbox.send(Input::Open { stream, outbox: outbox.clone() }));
    assert!(inbox.send(Input::Create { stream, create: watch_of(0) }));

    // The first chunk finds the revision too large, and starts the scan.
    while hub.stats().catch_up_chunks() == 0 {
        assert!(hub.step(&inbox, &|| Arc::clone(&whole), 0));
    }

    // The next slice reads a view that has lost a change. Only later views show the compaction.
    remove_change(&engine, Sub(1));
    let overtaken = Cell::new(Some(view(&engine, Revision::NEVER)));
    let latest = || Arc::new(overtaken.take().unwrap_or_else(|| view(&engine, Revision(3))));
    assert!((0..100).any(|_| !hub.step(&inbox, &latest, 0)), "the hub never rests");

    let mut frames = Vec::new();
    assert!(outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut frames).is_ready());
    assert!(frames.iter().all(|frame| frame.stored.is_none() && decode(frame).events.is_empty()));
    assert_eq!(frames.last().map(|frame| decode(frame).compact_revision), Some(3));
}
