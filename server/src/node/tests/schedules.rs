//! Handlers, their runtime's carrier and the member's thread, in any order.

use std::sync::Arc;

use bytes::Bytes;
use shuttle::{future, thread};

use crate::{
    node::{
        Answer,
        mailbox::{Carrier, InFlight, MAX_IN_FLIGHT, Mailbox, Outcome, Urgency},
        queue::{Queue, Taken},
        raft_thread::Event,
    },
    state::Reply,
    types::{Revision, Term},
};

const ORDERS: usize = 20_000;
const HANDLERS: usize = 3;

fn answer() -> Outcome {
    Outcome::Answer(Ok(Answer { reply: Reply::Done, revision: Revision(1), term: Term(1) }))
}

/// Answers each proposal, until nothing comes any more.
fn serve(raft: &Queue<Event>, mailbox: &Mailbox) {
    let mut events = Vec::new();
    while raft.take(&mut events, None) != Taken::Closed {
        for event in events.drain(..) {
            let Event::Propose(proposals) = event else { panic!("{event:?}") };
            let mut outcomes = proposals.into_iter().map(|proposal| (proposal.ticket, answer())).collect();
            mailbox.deliver(&mut outcomes);
        }
    }
}

#[test]
fn each_handler_is_answered() {
    let run = || {
        let in_flight = Arc::new(InFlight::new(MAX_IN_FLIGHT));
        let mailbox = Arc::new(Mailbox::new(0, Arc::clone(&in_flight)));
        let raft = Arc::new(Queue::new());
        let member = thread::spawn({
            let (raft, mailbox) = (Arc::clone(&raft), Arc::clone(&mailbox));
            move || serve(&raft, &mailbox)
        });
        let carrier = future::spawn(Carrier::new(Arc::clone(&mailbox), Arc::clone(&raft), Arc::new(|| 0)));
        let ask = || mailbox.propose(1, Urgency::Bulk, 100, |_| Bytes::new()).expect("there is room");
        // One gives up at once; its outcome finds nobody.
        drop(ask());
        let handlers: Vec<_> = (0..HANDLERS).map(|_| future::spawn(ask())).collect();
        for handler in handlers {
            let outcome = future::block_on(handler).expect("it is not aborted");
            assert!(matches!(outcome, Outcome::Answer(Ok(_))), "{outcome:?}");
        }
        carrier.abort();
        raft.close();
        member.join().expect("it does not panic");
    };
    shuttle::check_random(run, ORDERS);
    shuttle::check_pct(run, ORDERS, 3);
}
