//! The locks that a session holds or waits for.
//!
//! The client sends the whole table on each new stream, and the member releases the session's locks that are not in the
//! table. A request that was lost with a broken stream therefore needs no retry of its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_proto::conclave::v1::{
    AcquireLock, LeaveRequest, LockEvent, LockSessionResponse, ReleaseLock, StartSession, lock_event::State,
    lock_session_request::Request,
};
use tokio::sync::{mpsc, watch};
use tonic::Code;

use crate::Error;

/// An upper bound on the size of an acquire request, not counting the lock's name and value.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// The last event of an acquisition. The channel closes after a final event, and when the session ends.
pub(crate) type Events = watch::Receiver<LockEvent>;

struct Entry {
    /// `None` once released. The entry stays until the release is confirmed.
    request: Option<AcquireLock>,
    events: watch::Sender<LockEvent>,
}

#[derive(Default)]
pub(crate) struct LockTable {
    last_id: u64,
    entries: BTreeMap<u64, Entry>,
    /// The current stream's request queue, or `None` once the session has ended. The queue needs no limit, because a
    /// stream that stops taking requests is replaced.
    stream: Option<mpsc::UnboundedSender<Request>>,
    max_request_bytes: Option<u64>,
    /// The prefix of the session's keys, if a member has reported it.
    pub(super) key_prefix: Option<Bytes>,
    /// See [`Session::accept_handovers`](crate::Session::accept_handovers).
    pub(super) can_hand_over: bool,
    pub(super) is_asked_to_leave: watch::Sender<bool>,
}

impl LockTable {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Sends a request under a new ID, and returns that.
    pub(crate) fn acquire(&mut self, mut request: AcquireLock) -> Result<(u64, Events), Error> {
        if self.stream.is_none() {
            return Err(Error::SessionLost);
        }

        // When the request is repeated on a new stream, it also carries its key, which contains the name again.
        let bytes = 2 * request.name.len() + request.value.len() + REQUEST_OVERHEAD_BYTES;
        if self.max_request_bytes.is_some_and(|max| bytes as u64 > max) {
            // An oversized request breaks the stream. Once in the table, it would be resent and break every new stream.
            return Err(Error::Refused {
                code: Code::InvalidArgument,
                text: "etcdserver: request is too large".into(),
            });
        }

        self.last_id += 1;
        request.id = self.last_id;
        request.can_hand_over = self.can_hand_over;
        self.send(Request::Acquire(request.clone()));
        let (events, receiver) = watch::channel(LockEvent::default());
        self.entries.insert(self.last_id, Entry { request: Some(request), events });
        Ok((self.last_id, receiver))
    }

    /// Sends a release, unless the acquisition has ended or was already released. `writes_completed` means that no write
    /// under the lock is in flight, so the member may pass the lock on before the release commits.
    pub(crate) fn release(&mut self, id: u64, writes_completed: bool) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let was_wanted = entry.request.take().is_some();
        if was_wanted {
            self.send(Request::Release(ReleaseLock { id, writes_completed }));
        }
    }

    fn send(&self, request: Request) {
        if let Some(stream) = &self.stream {
            // If the stream has failed, the next one gets the table.
            let _ = stream.send(request);
        }
    }

    /// Switches to a new stream, and queues `start` and the whole table for it. No response of an earlier stream may be
    /// applied afterwards.
    pub(super) fn replay_on_new_stream(&mut self, start: StartSession) -> Requests {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.stream = Some(sender.clone());

        let wanted = || self.entries.values().filter_map(|entry| Some((entry.request.as_ref()?, &entry.events)));
        self.send(Request::Start(StartSession {
            resumed: u32::try_from(wanted().count()).unwrap_or(u32::MAX),
            ..start
        }));
        for (request, events) in wanted() {
            // The last event lets the stream resume with the same key. `Unspecified` means that none has arrived yet.
            let last = Some(events.borrow().clone()).filter(|event| event.state() != State::Unspecified);
            self.send(Request::Acquire(AcquireLock { last, ..request.clone() }));
        }

        // A release is repeated only for a caller that waits for its confirmation.
        self.entries.retain(|_, entry| entry.request.is_some() || !entry.events.is_closed());
        for (id, _) in self.entries.iter().filter(|(_, entry)| entry.request.is_none()) {
            self.send(Request::Release(ReleaseLock { id: *id, writes_completed: false }));
        }
        Requests { sender, receiver, may_have_stale_keys: self.last_id > 0 }
    }

    pub(super) fn apply(&mut self, response: LockSessionResponse) {
        // A response carries both of these settings or neither.
        if response.max_request_bytes > 0 {
            self.max_request_bytes = Some(response.max_request_bytes);
            self.key_prefix = Some(response.key_prefix);
        }
        response.events.into_iter().for_each(|event| self.record(event));
        if let Some(request) = response.leave {
            self.leave(request);
        }
    }

    /// Accepts a request to leave the queue, unless it is outdated: a waiter may have been granted the lock meanwhile.
    fn leave(&mut self, request: LeaveRequest) {
        let Some(Entry { request: Some(acquisition), events }) = self.entries.get(&request.id) else { return };
        if !acquisition.can_hand_over || events.borrow().state() != request.state() {
            return;
        }

        self.is_asked_to_leave.send_replace(true);
        // The wait ends here, so that no later grant can start the work.
        if request.state() == State::Waiting {
            self.record(LockEvent { id: request.id, state: State::Lost.into(), ..Default::default() });
        }
    }

    /// Delivers an event to its acquisition. A final event also removes the entry, which closes its channel.
    pub(crate) fn record(&mut self, event: LockEvent) {
        let is_final = !matches!(event.state(), State::Waiting | State::Held);
        if is_final {
            if let Some(entry) = self.entries.remove(&event.id) {
                entry.events.send_replace(event);
            }
        } else if let Some(entry) = self.entries.get(&event.id) {
            entry.events.send_replace(event);
        }
    }

    pub(super) fn end(&mut self) {
        self.stream = None;
        self.entries.clear();
    }
}

/// The request queue of one stream.
pub(super) struct Requests {
    /// Keeps the stream open after the table has switched to a new one. Once a stream closes, the server gives its
    /// session only the short grace period to reconnect.
    pub(super) sender: mpsc::UnboundedSender<Request>,
    pub(super) receiver: mpsc::UnboundedReceiver<Request>,
    /// An earlier stream may have left lock keys behind.
    pub(super) may_have_stale_keys: bool,
}
