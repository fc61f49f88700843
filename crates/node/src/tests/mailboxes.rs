//! Tests passing requests and results between runtimes and threads.

use std::{
    future::Future,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker},
};

use bytes::Bytes;
use conclave_replica::raft::request::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_BYTES, RequestToken};
use conclave_state::{error::Error, state::Reply};
use conclave_storage::types::{Revision, Term};

use crate::{
    ProposalResult,
    handle::mailbox::{Dispatcher, InFlight, Mailbox, Outcome, Urgency, Waiting},
    runtime::{
        event::Event,
        queue::{Queue, TakeResult},
    },
};

#[derive(Default)]
struct Count(AtomicUsize);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Relaxed);
    }
}

struct World {
    in_flight: Arc<InFlight>,
    mailbox: Arc<Mailbox>,
    raft: Arc<Queue<Event>>,
    dispatcher: Pin<Box<Dispatcher>>,
    dispatcher_woken: Arc<Count>,
    handler_woken: Arc<Count>,
    now_ms: Arc<AtomicUsize>,
}

impl World {
    fn new() -> Self {
        let in_flight = Arc::new(InFlight::new(MAX_IN_FLIGHT));
        let mailbox = Arc::new(Mailbox::new(3, Arc::clone(&in_flight)));
        let raft = Arc::new(Queue::new());
        let now_ms = Arc::new(AtomicUsize::new(0));
        let clock = Arc::clone(&now_ms);
        let now = Arc::new(move || clock.load(Relaxed) as u64);
        let dispatcher = Box::pin(Dispatcher::new(Arc::clone(&mailbox), Arc::clone(&raft), now));
        let mut world = Self {
            in_flight,
            mailbox,
            raft,
            dispatcher,
            dispatcher_woken: Arc::default(),
            handler_woken: Arc::default(),
            now_ms,
        };
        world.dispatch();
        world
    }

    fn dispatch(&mut self) {
        let waker = Waker::from(Arc::clone(&self.dispatcher_woken));
        assert!(self.dispatcher.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    }

    fn propose(&self, size: usize) -> Result<Waiting, Error> {
        self.mailbox.propose(size, Urgency::Bulk, None, 100, |_| Bytes::new())
    }

    fn poll(&self, waiting: &mut Waiting) -> Poll<Outcome> {
        let waker = Waker::from(Arc::clone(&self.handler_woken));
        pin!(waiting).poll(&mut Context::from_waker(&waker))
    }

    /// Returns the tokens of each batch that the dispatch task passed to Raft.
    fn dispatched(&self) -> Vec<Vec<RequestToken>> {
        let mut events = Vec::new();
        self.raft.take(&mut events, Some(std::time::Duration::ZERO));
        let tokens = |event| match event {
            Event::Propose(proposals) => proposals.into_iter().map(|proposal| proposal.token).collect(),
            Event::Read(tokens) => tokens,
            other => panic!("{other:?}"),
        };
        events.into_iter().map(tokens).collect()
    }

    fn respond(&self, tokens: &[RequestToken]) {
        let response = |revision| ProposalResult {
            reply: Reply::Done,
            revision: Revision(revision),
            term: Term(1),
            apply_time: Default::default(),
        };
        let mut outcomes: Vec<_> =
            tokens.iter().map(|token| (*token, Outcome::Response(Ok(response(token.0 as i64))))).collect();
        self.mailbox.deliver(&mut outcomes);
    }
}

fn revision(poll: Poll<Outcome>) -> Option<i64> {
    match poll {
        Poll::Ready(Outcome::Response(Ok(response))) => Some(response.revision.0),
        Poll::Pending => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn concurrent_proposals_are_submitted_as_one_batch() {
    let mut world = World::new();
    let mut waiting: Vec<_> = (0..10).map(|_| world.propose(10).unwrap()).collect();
    assert!(waiting.iter_mut().all(|waiting| world.poll(waiting).is_pending()));
    assert_eq!(world.dispatcher_woken.0.load(Relaxed), 1, "one wake for all");
    world.dispatch();
    let batches = world.dispatched();
    assert_eq!((batches.len(), batches[0].len()), (1, 10));

    world.respond(&batches[0]);
    assert_eq!(world.dispatcher_woken.0.load(Relaxed), 2, "one wake for all responses");
    world.dispatch();
    assert_eq!(world.handler_woken.0.load(Relaxed), 10);
    for (waiting, token) in waiting.iter_mut().zip(&batches[0]) {
        assert_eq!(revision(world.poll(waiting)), Some(token.0 as i64), "everyone gets its own");
    }
    assert_eq!(world.in_flight.proposals(), 0);
}

#[test]
fn a_response_without_a_waiter_is_dropped() {
    let mut world = World::new();
    let waiting = world.propose(10).unwrap();
    world.dispatch();
    let gone = world.dispatched().remove(0)[0];
    drop(waiting);
    assert_eq!(world.in_flight.proposals(), 1, "the proposal is still in flight");
    world.respond(&[gone]);
    world.dispatch();
    assert_eq!(world.in_flight.proposals(), 0);
    // The slot is reused with a new generation, and the old result arrives again.
    let mut next = world.propose(10).unwrap();
    world.dispatch();
    let token = world.dispatched().remove(0)[0];
    assert_ne!(token, gone);
    world.respond(&[gone]);
    world.dispatch();
    assert!(world.poll(&mut next).is_pending());
    world.respond(&[token]);
    world.dispatch();
    assert_eq!(revision(world.poll(&mut next)), Some(token.0 as i64));
}

#[test]
fn a_timed_out_request_fails_and_frees_its_slot() {
    let mut world = World::new();
    let mut waiting = world.propose(10).unwrap();
    let mut read = world.mailbox.read(100).unwrap();
    assert!(world.poll(&mut waiting).is_pending());
    world.dispatch();
    let tokens = world.dispatched();
    world.now_ms.store(99, Relaxed);
    world.mailbox.sweep();
    world.dispatch();
    assert!(world.poll(&mut waiting).is_pending());
    world.now_ms.store(100, Relaxed);
    world.mailbox.sweep();
    world.dispatch();
    assert!(matches!(world.poll(&mut waiting), Poll::Ready(Outcome::Response(Err(Error::Timeout)))));
    assert!(matches!(world.poll(&mut read), Poll::Ready(Outcome::Read(Err(Error::Timeout)))));
    assert_eq!(world.in_flight.proposals(), 0);
    world.respond(&tokens[0]);
    world.dispatch();
    assert_eq!(world.in_flight.proposals(), 0, "a late response does not release the proposal again");
}

#[test]
fn in_flight_count_and_size_are_limited() {
    let mut world = World::new();
    let waiting: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| world.propose(1).unwrap()).collect();
    assert!(matches!(world.propose(1), Err(Error::RequestTooManyRequests)));
    world.dispatch();
    let tokens = world.dispatched().remove(0);
    world.respond(&tokens);
    world.dispatch();
    drop(waiting);
    let large = world.propose(MAX_IN_FLIGHT_BYTES).unwrap();
    assert!(matches!(world.propose(1), Err(Error::RequestTooManyRequests)));
    world.mailbox.fail_all(Error::Stopped);
    drop(large);
    assert!(world.propose(1).is_ok());
}

#[test]
fn closing_the_queue_fails_waiters() {
    let mut world = World::new();
    let mut waiting = world.propose(1).unwrap();
    assert!(world.poll(&mut waiting).is_pending());
    world.raft.close();
    world.dispatch();
    assert!(matches!(world.poll(&mut waiting), Poll::Ready(Outcome::Response(Err(Error::Stopped)))));
    assert_eq!(world.raft.take(&mut Vec::new(), None), TakeResult::Closed);
}
