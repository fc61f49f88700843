//! Coalesces lease renewals. Callers without a token share an upstream stream, and concurrent renewals of a
//! lease share one request.
//!
//! A request that arrives while a renewal is in flight waits for the next renewal. The member may already have executed
//! the one in flight, so its TTL could count from before the client asked. With that response, the client would believe
//! that its lease lasts longer than it does.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap},
    pin::Pin,
    rc::{Rc, Weak},
    task::{Context, Poll},
};

use bytes::Bytes;
use conclave_api::{Shape, Status};
use conclave_state::error::{Code, Error};
use conclave_wire::etcdserverpb as pb;
use futures::{StreamExt, stream::FuturesUnordered};
use http_body::{Body, Frame};
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::{
    caller::CallerKey,
    upstream::{Upstream, UpstreamBody},
};
use crate::transport::{self, Incoming, Messages};

pub(super) const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Maximum renewals that wait to be written to one upstream stream.
const MAX_UNSENT: usize = 16_384;
/// Maximum pending renewals per client stream. Reading pauses at this limit.
const MAX_PER_CLIENT_STREAM: usize = 256;
/// Maximum message size. A request holds only a lease ID.
const MAX_BYTES: usize = 4_096;

pub(super) struct Renewals {
    upstream: Rc<Upstream>,
    streams: RefCell<HashMap<CallerKey, Weak<RenewalStream>>>,
}

/// One stream to a member.
pub(super) struct RenewalStream {
    requests: mpsc::Sender<Bytes>,
    /// By lease ID. A lease has an entry only while a renewal of it is in flight.
    waiting: RefCell<BTreeMap<i64, Waiting>>,
    broken: Cell<bool>,
    is_token_refused: Cell<bool>,
}

/// The callers waiting for renewals of one lease.
#[derive(Default)]
struct Waiting {
    /// The callers that get the response to the renewal in flight.
    in_flight: Vec<oneshot::Sender<Bytes>>,
    /// The callers that arrived after that renewal was sent. Its response starts one more renewal for all of them.
    next_batch: Vec<oneshot::Sender<Bytes>>,
}

impl Renewals {
    pub(super) fn new(upstream: Rc<Upstream>) -> Self {
        Self { upstream, streams: RefCell::default() }
    }

    /// Returns the upstream stream for these credentials, and opens one if none works.
    pub(super) fn stream_for(&self, caller: &CallerKey) -> Rc<RenewalStream> {
        let mut streams = self.streams.borrow_mut();
        if let Some(stream) = streams.get(caller).and_then(Weak::upgrade).filter(|stream| !stream.broken.get()) {
            return stream;
        }

        streams.retain(|_, stream| stream.strong_count() > 0);
        let (requests, request_rx) = mpsc::channel(MAX_UNSENT);
        let stream = Rc::new(RenewalStream {
            requests,
            waiting: RefCell::default(),
            broken: Cell::new(false),
            is_token_refused: Cell::new(false),
        });
        // Otherwise, a later caller could use this stream with a token that has expired.
        if !caller.has_token() {
            streams.insert(caller.clone(), Rc::downgrade(&stream));
        }
        tokio::task::spawn_local(read_responses(
            Rc::clone(&self.upstream),
            caller.clone(),
            request_rx,
            Rc::downgrade(&stream),
        ));
        stream
    }
}

/// Dispatches responses to waiters until the stream ends or is unused.
async fn read_responses(
    upstream: Rc<Upstream>,
    caller: CallerKey,
    request_rx: mpsc::Receiver<Bytes>,
    stream: Weak<RenewalStream>,
) {
    let dispatching = async {
        let body = UpstreamBody::Streaming(request_rx);
        let response = upstream.send(KEEP_ALIVE_PATH, &caller.headers(), body, upstream.own_account()).await?;
        let mut messages = response.into_body().messages(MAX_BYTES);
        while let Some(message) = messages.next().await
            && let Some(stream) = stream.upgrade()
        {
            stream.handle_response(message?);
        }
        Ok::<(), Status>(())
    };
    let status = dispatching.await.err();

    if let Some(stream) = stream.upgrade() {
        stream.broken.set(true);
        stream.is_token_refused.set(status == Some(Error::InvalidAuthToken.into()));
        // Dropping the waiters ends their clients' streams, and the clients reconnect.
        stream.waiting.borrow_mut().clear();
    }
}

impl RenewalStream {
    /// Requests a renewal. Returns `None` if too many are unsent or the stream is broken.
    pub(super) fn renew(&self, id: i64) -> Option<oneshot::Receiver<Bytes>> {
        let mut waiting = self.waiting.borrow_mut();
        let (response, response_rx) = oneshot::channel();
        if let Some(lease) = waiting.get_mut(&id) {
            lease.next_batch.push(response);
            return Some(response_rx);
        }
        if self.broken.get() {
            return None;
        }

        let is_sent = self.send_renewal(id);
        if !is_sent {
            return None;
        }
        waiting.insert(id, Waiting { in_flight: vec![response], next_batch: Vec::new() });
        Some(response_rx)
    }

    /// The status for a client whose renewal got no response. All clients have the same token, and must learn that they
    /// need a new one. Any other error may concern another client's lease.
    fn failure(&self) -> Status {
        if self.is_token_refused.get() {
            return Error::InvalidAuthToken.into();
        }
        Status::new(Code::Unavailable, "conclave: lost the lease keep-alive stream to the member")
    }

    fn send_renewal(&self, id: i64) -> bool {
        self.requests.try_send(transport::framed(&pb::LeaseKeepAliveRequest { id })).is_ok()
    }

    fn handle_response(&self, message: Bytes) {
        let Ok(pb::LeaseKeepAliveResponse { id, .. }) = pb::LeaseKeepAliveResponse::decode(message.clone()) else {
            return;
        };
        let mut waiting = self.waiting.borrow_mut();
        let Some(lease) = waiting.remove(&id) else { return };
        for response in lease.in_flight {
            // The caller may have left.
            let _ = response.send(message.clone());
        }
        if lease.next_batch.is_empty() {
            return;
        }

        // If sending fails, the waiters are dropped, which ends their clients' streams.
        let is_sent = self.send_renewal(id);
        if is_sent {
            waiting.insert(id, Waiting { in_flight: lease.next_batch, next_batch: Vec::new() });
        }
    }
}

/// The response body of a client's keep-alive stream.
pub(super) struct KeepAliveBody {
    messages: Messages,
    stream: Rc<RenewalStream>,
    responses: FuturesUnordered<oneshot::Receiver<Bytes>>,
    /// False once the client has closed its side of the stream. Its pending renewals are still answered.
    reads_requests: bool,
    finished: bool,
}

impl KeepAliveBody {
    pub(super) fn new(body: Incoming, encoding: Option<String>, stream: Rc<RenewalStream>) -> Self {
        let messages = Messages::new(body, MAX_BYTES, encoding, Shape::BidiStream);
        Self { messages, stream, responses: FuturesUnordered::new(), reads_requests: true, finished: false }
    }

    fn end(&mut self, outcome: Result<(), Status>) -> Frame<Bytes> {
        self.finished = true;
        Frame::trailers(outcome.map_or_else(|status| status.trailers(), |()| conclave_api::ok_trailers()))
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        while self.reads_requests && self.responses.len() < MAX_PER_CLIENT_STREAM {
            match self.messages.poll_next(cx)? {
                Poll::Ready(Some(message)) => {
                    let request = conclave_api::decode_streamed::<pb::LeaseKeepAliveRequest>(message)?;
                    self.responses.push(self.stream.renew(request.id).ok_or_else(|| self.stream.failure())?);
                }
                Poll::Ready(None) => self.reads_requests = false,
                Poll::Pending => break,
            }
        }
        Ok(())
    }
}

impl Body for KeepAliveBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.finished {
            return Poll::Ready(None);
        }
        if let Err(status) = self.poll_requests(cx) {
            return Poll::Ready(Some(Ok(self.end(Err(status)))));
        }
        let frame = match std::task::ready!(self.responses.poll_next_unpin(cx)) {
            Some(Ok(message)) => Frame::data(transport::in_frame(&message)),
            Some(Err(_)) => {
                let status = self.stream.failure();
                self.end(Err(status))
            }
            // No renewal is pending. `poll_requests` has arranged a wake-up for the client's next request.
            None if self.reads_requests => return Poll::Pending,
            None => self.end(Ok(())),
        };
        Poll::Ready(Some(Ok(frame)))
    }
}
