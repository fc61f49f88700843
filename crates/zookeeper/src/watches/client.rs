//! The part of a connection that other threads see: its queue of events, and its description.
//!
//! A *read point* is the tree just before one of the connection's writes, for the reads that precede that write. The connection
//! requests it here, and the apply thread delivers it when it reaches the write.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{Arc, Mutex},
    task::{Context, Waker},
};

use conclave_state::znode::{Attached, Event, Zxid};

use super::{ReadPoint, WatchChange};
use crate::{Close, lock, metrics::Statistics};

/// The generation of a connection whose session is resumed only after its login. A *generation* is normally the index
/// of the log entry that attached the session to the connection, and no entry has the index 0.
pub(crate) const AWAITS_LOGIN: u64 = 0;

/// Events wait here only until their connection is polled and its writes complete.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// A connection with a session.
pub(crate) struct Client {
    pub(crate) session: Attached,
    pub(crate) address: SocketAddr,
    pub(crate) established_ms: u64,
    pub(crate) statistics: Mutex<Statistics>,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    /// For each requested read point: the sequence number of its write, and the paths and watch changes of the reads
    /// before that write. The limit on pipelined writes bounds this queue and the next.
    requested_points: VecDeque<(u64, Vec<(String, WatchChange)>)>,
    reached_points: VecDeque<ReadPoint>,
    closed: Option<Close>,
    events_lost: bool,
    waker: Option<Waker>,
}

fn size(event: &Event) -> usize {
    size_of::<Event>() + event.path.len()
}

impl Client {
    pub(crate) fn new(session: Attached, address: SocketAddr, established_ms: u64) -> Self {
        Self { session, address, established_ms, statistics: Mutex::default(), inbox: Mutex::default() }
    }

    pub(crate) fn awaits_login(&self) -> bool {
        self.session.generation == AWAITS_LOGIN
    }

    /// Asks for the state just before a write, which must not have been proposed yet.
    pub(crate) fn request_read_point(&self, sequence: u64, changes: Vec<(String, WatchChange)>) {
        lock(&self.inbox).requested_points.push_back((sequence, changes));
    }

    /// The apply thread calls this before the write `sequence`. Returns `None` if that write needs no read point.
    pub(super) fn take_requested_point(&self, sequence: u64) -> Option<Vec<(String, WatchChange)>> {
        lock(&self.inbox).requested_points.pop_front_if(|(next, _)| *next == sequence).map(|(_, changes)| changes)
    }

    pub(super) fn push_read_point(&self, point: ReadPoint) {
        lock(&self.inbox).reached_points.push_back(point);
    }

    /// Takes the state before the session's oldest unanswered write, if it was requested. A point whose tree has
    /// already reached `write_zxid` belongs to a later write, and stays in the queue.
    pub(crate) fn take_read_point(&self, write_zxid: Zxid) -> Option<ReadPoint> {
        lock(&self.inbox).reached_points.pop_front_if(|point| point.tree.zxid() < write_zxid)
    }

    /// Queues an event. After an overflow, all events are dropped, and the connection closes when it asks for the next one.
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

    pub(crate) fn has_events(&self) -> bool {
        !lock(&self.inbox).events.is_empty()
    }

    /// Takes the next event, unless it is later than `zxid`. Fails if any event was lost.
    pub(crate) fn next_event(&self, zxid: Zxid) -> Result<Option<Arc<Event>>, Close> {
        let mut inbox = lock(&self.inbox);
        if inbox.events_lost {
            return Err(Close::EventsLost);
        }

        let Some(event) = inbox.events.pop_front_if(|event| event.zxid <= zxid) else { return Ok(None) };
        inbox.bytes -= size(&event);
        Ok(Some(event))
    }
}
