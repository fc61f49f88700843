//! Tests interleavings of handlers, their runtime's dispatch task and the member's thread.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use conclave_replica::raft::request::MAX_IN_FLIGHT;
use conclave_state::state::Reply;
use conclave_storage::types::{Revision, Term};
use shuttle::{future, thread};

use crate::{
    ProposalResult,
    handle::mailbox::{Dispatcher, InFlight, Mailbox, Outcome, Urgency},
    runtime::{
        event::Event,
        queue::{Queue, Step, TakeResult},
    },
};

const ORDERS: usize = 20_000;
const HANDLERS: usize = 3;

fn outcome() -> Outcome {
    Outcome::Response(Ok(ProposalResult {
        reply: Reply::Done,
        revision: Revision(1),
        term: Term(1),
        apply_time: Default::default(),
    }))
}

/// Responds to each proposal until the queue closes.
fn serve(raft: &Queue<Event>, mailbox: &Mailbox) {
    let mut events = Vec::new();
    while raft.take(&mut events, None) != TakeResult::Closed {
        for event in events.drain(..) {
            let Event::Propose(proposals) = event else { panic!("{event:?}") };
            let mut outcomes = proposals.into_iter().map(|proposal| (proposal.token, outcome())).collect();
            mailbox.deliver(&mut outcomes);
        }
    }
}

#[test]
fn every_handler_gets_a_response() {
    let run = || {
        let in_flight = Arc::new(InFlight::new(MAX_IN_FLIGHT));
        let mailbox = Arc::new(Mailbox::new(0, Arc::clone(&in_flight)));
        let raft = Arc::new(Queue::new());
        let member = thread::spawn({
            let (raft, mailbox) = (Arc::clone(&raft), Arc::clone(&mailbox));
            move || serve(&raft, &mailbox)
        });
        let dispatcher = future::spawn(Dispatcher::new(Arc::clone(&mailbox), Arc::clone(&raft), Arc::new(|| 0)));
        let send = || mailbox.propose(1, Urgency::Bulk, None, 100, |_| Bytes::new()).expect("the queue has capacity");
        // One handler cancels immediately, so its result has no waiter.
        drop(send());
        let handlers: Vec<_> = (0..HANDLERS).map(|_| future::spawn(send())).collect();
        for handler in handlers {
            let outcome = future::block_on(handler).expect("it is not aborted");
            assert!(matches!(outcome, Outcome::Response(Ok(_))), "{outcome:?}");
        }
        dispatcher.abort();
        raft.close();
        member.join().expect("it does not panic");
    };
    shuttle::check_random(run, ORDERS);
    shuttle::check_pct(run, ORDERS, 3);
}

/// The items processed by the consumer or by inline steps.
#[derive(Default)]
struct Done(Mutex<Vec<u8>>);

impl Step<u8> for Done {
    fn step(&self, items: &mut Vec<u8>) -> bool {
        let mut done = self.0.try_lock().expect("one at a time has the turn");
        for item in items.drain(..) {
            thread::yield_now();
            done.push(item);
        }
        false
    }
}

#[test]
fn items_run_once_and_in_order_on_any_thread() {
    static RAN_INLINE: AtomicBool = AtomicBool::new(false);
    let run = || {
        let (queue, done) = (Arc::new(Queue::new()), Arc::new(Done::default()));
        queue.allow_inline_steps(&done);
        let pushers = [0, 10].map(|first| {
            let queue = Arc::clone(&queue);
            thread::spawn(move || {
                queue.with_inline_steps(|| queue.push(first));
                queue.push(first + 1);
                queue.with_inline_steps(|| queue.push(first + 2));
            })
        });
        let closer = thread::spawn({
            let queue = Arc::clone(&queue);
            move || {
                pushers.into_iter().for_each(|pusher| pusher.join().expect("it does not panic"));
                while !queue.is_empty() {
                    // A lost wake-up would leave an item here forever.
                    thread::yield_now();
                }
                queue.push(u8::MAX);
            }
        });
        let (mut items, mut own) = (Vec::new(), 0);
        while queue.take(&mut items, None) != TakeResult::Closed {
            own += items.len();
            done.step(&mut items);
            if done.0.lock().expect("no thread panics").last() == Some(&u8::MAX) {
                queue.close();
            }
        }
        closer.join().expect("it does not panic");
        let done =
            Arc::into_inner(done).expect("no reference outlives shutdown").0.into_inner().expect("no thread panics");
        let of = |first| done.iter().copied().filter(|item| (first..first + 10).contains(item)).collect::<Vec<_>>();
        assert_eq!([of(0), of(10)], [[0, 1, 2], [10, 11, 12]]);
        RAN_INLINE.fetch_or(own < done.len(), Relaxed);
    };
    shuttle::check_random(run, ORDERS);
    assert!(RAN_INLINE.load(Relaxed), "no step ever ran inline");
}
