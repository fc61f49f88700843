//! The part of a connection that other threads see: its queue of events, and its description.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{Arc, Mutex},
    task::{Context, Waker},
};

use conclave_state::znode::{Attached, Event, Zxid};

use crate::{Close, lock, metrics::Activity};

/// Events wait here only until their connection is polled and its writes complete.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// A connection with a session.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) session: Attached,
    pub(crate) address: SocketAddr,
    pub(crate) established_ms: u64,
    pub(crate) activity: Mutex<Activity>,
    inbox: Mutex<Inbox>,
}

#[derive(Debug, Default)]
struct Inbox {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    closed: Option<Close>,
    events_lost: bool,
    waker: Option<Waker>,
}

fn size(event: &Event) -> usize {
    size_of::<Event>() + event.path.len()
}

impl Client {
    pub(crate) fn new(session: Attached, address: SocketAddr, established_ms: u64) -> Self {
        Self { session, address, established_ms, activity: Mutex::default(), inbox: Mutex::default() }
    }

    /// Queues an event.
    pub(super) fn push(&self, event: &Arc<Event>) {
        let mut inbox = lock(&self.inbox);
        inbox.events_lost |= inbox.bytes > MAX_QUEUED_BYTES;
        if !inbox.events_lost {
            inbox.bytes += size(event);
            inbox.events.push_back(Arc::clone(event));
        }
    }

    pub(super) fn wake(&self) {
        let waker = lock(&self.inbox).waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Tells the connection to close.
    pub(super) fn close(&self, reason: Close) {
        let mut inbox = lock(&self.inbox);
        inbox.events_lost |= reason == Close::EventsLost;
        inbox.closed = Some(reason);
        drop(inbox);
        self.wake();
    }

    /// Returns the reason to close, if there is one, and wakes the task at the next event or reason.
    pub(crate) fn poll_closed(&self, cx: &Context<'_>) -> Option<Close> {
        let mut inbox = lock(&self.inbox);
        if !inbox.waker.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            inbox.waker = Some(cx.waker().clone());
        }
        inbox.closed
    }

    /// Takes the next event, unless it is later than `zxid`. Fails if any event was lost.
    pub(crate) fn next_event(&self, zxid: Zxid) -> Result<Option<Arc<Event>>, Close> {
        let mut inbox = lock(&self.inbox);
        if inbox.events_lost {
            return Err(Close::EventsLost);
        }
        Ok(inbox.events.pop_front_if(|event| event.zxid <= zxid).inspect(|event| inbox.bytes -= size(event)))
    }
}
