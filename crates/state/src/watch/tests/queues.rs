//! Tests the limits and wakeups of the inbox and outbox.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use bytes::Bytes;
use conclave_storage::types::{Revision, Sub};

use super::world::{World, options};
use crate::{
    memory::{Backlog, Budget},
    mvcc::{Change, KeyRange, Kind},
    watch::{
        Create, DrainState, Frame, Inbox, Input, Outbox, Published, StreamId, WatcherCount, inbox::Arrival,
        response::Response,
    },
};

const STREAM: StreamId = StreamId(1);

#[derive(Default)]
struct Count(AtomicUsize);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn frame(watch_id: i64, len: usize) -> Frame {
    Frame::new(watch_id, Bytes::from(vec![0; len]))
}

pub(super) fn create() -> Input {
    let create = Create {
        watch_id: 0,
        ranges: vec![KeyRange::From(Bytes::new())],
        start: Revision(0),
        progress_notify: false,
        no_put: false,
        no_delete: false,
        prev_kv: false,
        fragment: false,
        keys_only: false,
    };
    Input::Create { stream: STREAM, create }
}

fn changes(len: usize) -> Published {
    let kv = conclave_wire::mvccpb::KeyValue { value: vec![0; len].into(), ..Default::default() };
    Published::Changes([Change { kind: Kind::Put, sub: Sub(0), kv, prev: None }].into())
}

fn taken(inbox: &Inbox, max: usize) -> (Vec<String>, bool) {
    let mut arrivals = Vec::new();
    let more = inbox.take(max, &mut arrivals);
    let names = arrivals.iter().map(|arrival| match arrival {
        Arrival::Changes { revision, .. } => format!("changes {revision}"),
        Arrival::Missed { to } => format!("missed to {to}"),
        Arrival::Input(Input::Create { .. }) => "create".into(),
        Arrival::Input(Input::Progress { .. }) => "progress".into(),
        Arrival::Input(Input::Drained { .. }) => "drained".into(),
        Arrival::Input(Input::Close { .. }) => "close".into(),
        Arrival::Input(other) => format!("{other:?}"),
    });
    (names.collect(), more)
}

#[test]
fn outbox_is_bounded_but_accepts_one_oversized_frame() {
    let outbox = Outbox::new(1000);
    let mut cx = Context::from_waker(Waker::noop());
    let mut frames = Vec::new();
    assert!(outbox.push(frame(1, 5000)), "a revision is never split, so its frame must get through");
    assert!(!outbox.push(frame(2, 1)));
    assert!(outbox.is_held());
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Ready(DrainState::AllSendDrained));
    assert_eq!(frames, [frame(1, 5000)]);
    // Still held: the rejected frame must precede later ones.
    assert!(!outbox.push(frame(3, 1)));
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Pending);
    outbox.release();
    assert!(outbox.push(frame(2, 1)));
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Ready(DrainState::All));
    assert_eq!(frames, [frame(1, 5000), frame(2, 1)], "taken frames are appended");
}

#[test]
fn outbox_charges_its_frames_until_the_take_after_theirs() {
    let memory = Budget::unlimited();
    let outbox = Outbox::for_connection(1 << 20, WatcherCount::default(), &memory, &Backlog::default());
    let take = || outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut Vec::new());

    (0..100).for_each(|_| assert!(outbox.push(frame(1, 1000))));
    let charged = memory.used();
    assert!(charged > 0);

    assert!(take().is_ready());
    assert_eq!(memory.used(), charged, "the stream is still sending them");
    assert!(take().is_pending());
    assert_eq!(memory.used(), 0);
}

#[test]
fn outbox_takes_all_bodies_of_an_id_or_none() {
    let outbox = Outbox::new(400);
    let response = Response { bodies: vec![Bytes::from(vec![0; 50]), Bytes::from(vec![1; 50])], ..Response::default() };
    let offered = outbox.offer_events([1, 2, 3].into_iter(), &response);
    assert_eq!(offered.served, 1);
    let mut frames = Vec::new();
    assert!(outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut frames).is_ready());
    assert_eq!(frames.len(), 2);
}

#[test]
fn outbox_wakes_its_task_once_for_many_frames_and_at_the_end_of_a_hold() {
    let count = Arc::new(Count::default());
    let waker = Waker::from(count.clone());
    let mut cx = Context::from_waker(&waker);
    let outbox = Outbox::new(100);
    let mut frames = Vec::new();
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Pending);
    let response = Response { bodies: vec![Bytes::from_static(b"x")], ..Response::default() };
    assert!(outbox.offer_events([1].into_iter(), &response).needs_wake);
    assert!(!outbox.offer_events([2].into_iter(), &response).needs_wake, "one wake is owed already");
    assert_eq!(count.0.load(Ordering::Relaxed), 0, "the hub wakes at the end of its step");
    outbox.wake();
    assert_eq!(count.0.load(Ordering::Relaxed), 1);

    assert!(!outbox.push(frame(3, 100)));
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Ready(DrainState::AllSendDrained));
    // The hold ends between the task's check and its take, so the task must not sleep.
    outbox.release();
    outbox.wake();
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Ready(DrainState::All));
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Pending);
    outbox.close();
    assert_eq!(count.0.load(Ordering::Relaxed), 2);
    assert_eq!(outbox.poll_take(&mut cx, &mut frames), Poll::Ready(DrainState::Closed));
}

#[test]
fn inbox_refuses_requests_over_the_bound_but_never_the_end_of_a_stream() {
    let inbox = Inbox::new(2, 1000);
    assert!(inbox.send(create()));
    assert!(inbox.send(Input::Progress { stream: STREAM }));
    assert!(!inbox.send(Input::Progress { stream: STREAM }));
    assert!(inbox.send(Input::Drained { stream: STREAM }));
    assert!(inbox.send(Input::Close { stream: STREAM }));
    assert_eq!(taken(&inbox, 1), (vec!["create".into()], true));
    assert!(inbox.send(Input::Progress { stream: STREAM }), "capacity is available again");
    let rest = ["progress", "drained", "close", "progress"].map(String::from);
    assert_eq!(taken(&inbox, 9), (rest.into(), false));
}

#[test]
fn inbox_keeps_changes_up_to_the_bound_and_then_only_revisions() {
    let inbox = Inbox::new(10, 2100);
    assert!(inbox.send(create()));
    for revision in 2..6 {
        inbox.publish(Revision(revision), changes(700));
    }
    inbox.publish(Revision(6), changes(1));
    assert!(inbox.send(Input::Progress { stream: STREAM }));
    inbox.publish(Revision(7), Published::TooMany);
    inbox.publish(Revision(8), changes(700));
    let expected = ["create", "changes 2", "changes 3", "missed to 5", "changes 6", "progress", "missed to 8"];
    assert_eq!(taken(&inbox, 99).0, expected);
    inbox.publish(Revision(9), changes(700));
    assert_eq!(taken(&inbox, 99).0, ["changes 9"], "taking items frees capacity");
}

#[test]
fn inbox_stays_idle_without_watchers() {
    let inbox = Inbox::new(10, 1000);
    for revision in 2..100 {
        inbox.publish(Revision(revision), changes(1));
    }
    assert!(inbox.wait(Duration::ZERO));
    assert!(inbox.send(create()));
    inbox.publish(Revision(100), changes(1));
    assert_eq!(taken(&inbox, 99).0, ["missed to 99", "create", "changes 100"]);
    inbox.set_idle();
    inbox.publish(Revision(101), changes(1));
    assert_eq!(taken(&inbox, 99).0, ["missed to 101"]);
    assert!(inbox.send(create()));
    inbox.set_idle();
    inbox.publish(Revision(102), changes(1));
    assert_eq!(taken(&inbox, 99).0, ["create", "changes 102"], "a watch request was in flight");
}

#[test]
fn inbox_wakes_its_hub() {
    let inbox = Arc::new(Inbox::new(10, 1000));
    let waiting = std::thread::spawn({
        let inbox = inbox.clone();
        // With a one-hour timeout, only a wakeup ends the wait.
        move || (inbox.wait(Duration::from_secs(3600)), taken(&inbox, 9).0, inbox.wait(Duration::from_secs(3600)))
    });
    assert!(inbox.send(create()));
    inbox.stop();
    let (_, arrived, running) = waiting.join().unwrap();
    assert_eq!(arrived, ["create"]);
    assert!(!running, "stopped");
}

#[test]
fn hub_and_queues_are_send() {
    fn shared<T: Send + Sync>() {}
    fn moved<T: Send>() {}
    shared::<Inbox>();
    shared::<Outbox>();
    moved::<crate::watch::Hub>();
}

#[test]
fn only_a_small_revision_with_nothing_before_it_bypasses_the_inbox() {
    let mut world = World::new(options(), Inbox::new(10, 1 << 20));
    world.inline = true;
    let stream = world.open(1 << 20);
    assert!(world.inbox.send(create()));
    world.settle();
    assert!(world.take(stream).is_some(), "the watcher was created");
    let mut is_delivered = |value: &[u8]| {
        world.write(&[(b"key", Some(value))]);
        let delivered = world.take(stream).is_some();
        assert_eq!(world.inbox.is_empty(), delivered, "the watch thread has work only for a queued revision");
        delivered
    };
    assert!(is_delivered(b"small"));
    assert!(!is_delivered(&[0; 20_000]));
    assert!(!is_delivered(b"after the queued one"));
}
