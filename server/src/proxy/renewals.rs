//! Coalesces lease renewals. Callers with the same credentials share an upstream stream, and concurrent renewals of a
//! lease share one request.
//!
//! A request that arrives while a renewal is in flight waits for the next one, because the renewal must happen after
//! the request.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap},
    pin::Pin,
    rc::{Rc, Weak},
    task::{Context, Poll},
};

use bytes::Bytes;
use conclave_api::Status;
use conclave_proto::etcdserverpb as pb;
use conclave_state::error::Code;
use futures::{StreamExt, stream::FuturesUnordered};
use http_body::{Body, Frame};
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::{
    caller::Who,
    upstream::{Outward, Passed, Upstream},
};
use crate::transport::{self, Incoming, Messages};

pub(super) const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Maximum pending renewals across all clients with the same credentials.
const UNDER_WAY: usize = 16_384;
/// Maximum pending renewals per client stream. Reading pauses at this limit.
const OF_A_STREAM: usize = 256;
/// Maximum message size. A request holds only a lease ID.
const MOST_BYTES: usize = 4_096;

pub(super) struct Renewals {
    upstream: Rc<Upstream>,
    lines: RefCell<HashMap<Who, Weak<Line>>>,
}

/// One stream to a member.
pub(super) struct Line {
    asks: mpsc::Sender<Bytes>,
    waiting: RefCell<BTreeMap<i64, Waiting>>,
    broken: Cell<bool>,
}

/// The callers waiting for renewals of one lease.
#[derive(Default)]
struct Waiting {
    for_this: Vec<oneshot::Sender<Bytes>>,
    for_the_next: Vec<oneshot::Sender<Bytes>>,
}

impl Renewals {
    pub(super) fn new(upstream: Rc<Upstream>) -> Self {
        Self { upstream, lines: RefCell::default() }
    }

    pub(super) fn line(&self, who: &Who) -> Rc<Line> {
        let mut lines = self.lines.borrow_mut();
        if let Some(line) = lines.get(who).and_then(Weak::upgrade).filter(|line| !line.broken.get()) {
            return line;
        }
        lines.retain(|_, line| line.strong_count() > 0);
        let (asks, asked) = mpsc::channel(UNDER_WAY);
        let line = Rc::new(Line { asks, waiting: RefCell::default(), broken: Cell::new(false) });
        lines.insert(who.clone(), Rc::downgrade(&line));
        tokio::task::spawn_local(listen(Rc::clone(&self.upstream), who.clone(), asked, Rc::downgrade(&line)));
        line
    }
}

/// Dispatches responses to waiters until the stream ends or is unused.
async fn listen(upstream: Rc<Upstream>, who: Who, asked: mpsc::Receiver<Bytes>, line: Weak<Line>) {
    if let Ok(response) = upstream.send(PATH, &who.headers(), Outward::Asked(asked)).await {
        let mut messages = Messages::new(Passed::body(response.into_body()), MOST_BYTES, None, true);
        while let Ok(Some(message)) = messages.next().await {
            let Some(line) = line.upgrade() else { return };
            line.answer(message);
        }
    }
    if let Some(line) = line.upgrade() {
        line.broken.set(true);
        // Dropping the waiters ends their clients' streams, and the clients reconnect.
        line.waiting.borrow_mut().clear();
    }
}

impl Line {
    /// Requests a renewal. Returns `None` if too many are pending or the stream is broken.
    pub(super) fn renew(&self, id: i64) -> Option<oneshot::Receiver<Bytes>> {
        let mut waiting = self.waiting.borrow_mut();
        let (answer, answered) = oneshot::channel();
        if let Some(lease) = waiting.get_mut(&id) {
            lease.for_the_next.push(answer);
            return Some(answered);
        }
        if self.broken.get() || !self.ask(id) {
            return None;
        }
        waiting.insert(id, Waiting { for_this: vec![answer], for_the_next: Vec::new() });
        Some(answered)
    }

    fn ask(&self, id: i64) -> bool {
        self.asks.try_send(transport::framed(&pb::LeaseKeepAliveRequest { id })).is_ok()
    }

    fn answer(&self, message: Bytes) {
        let Ok(pb::LeaseKeepAliveResponse { id, .. }) = pb::LeaseKeepAliveResponse::decode(message.clone()) else {
            return;
        };
        let mut waiting = self.waiting.borrow_mut();
        let Some(lease) = waiting.remove(&id) else { return };
        for answer in lease.for_this {
            // The caller may have left.
            let _ = answer.send(message.clone());
        }
        if !lease.for_the_next.is_empty() && self.ask(id) {
            waiting.insert(id, Waiting { for_this: lease.for_the_next, for_the_next: Vec::new() });
        }
    }
}

/// The response body of a client's keep-alive stream.
pub(super) struct Renewing {
    messages: Messages,
    line: Rc<Line>,
    waits: FuturesUnordered<oneshot::Receiver<Bytes>>,
    listening: bool,
    over: bool,
}

impl Renewing {
    pub(super) fn new(body: Incoming, encoding: Option<String>, line: Rc<Line>) -> Self {
        let messages = Messages::new(body, MOST_BYTES, encoding, true);
        Self { messages, line, waits: FuturesUnordered::new(), listening: true, over: false }
    }

    fn end(&mut self, outcome: Result<(), Status>) -> Frame<Bytes> {
        self.over = true;
        Frame::trailers(outcome.map_or_else(|status| status.trailers(), |()| conclave_api::ok_trailers()))
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        while self.listening && self.waits.len() < OF_A_STREAM {
            match self.messages.poll_next(cx)? {
                Poll::Ready(Some(message)) => {
                    let request = conclave_api::decode_streamed::<pb::LeaseKeepAliveRequest>(message)?;
                    self.waits.push(self.line.renew(request.id).ok_or_else(gone)?);
                }
                Poll::Ready(None) => self.listening = false,
                Poll::Pending => break,
            }
        }
        Ok(())
    }
}

fn gone() -> Status {
    Status::new(Code::Unavailable, "conclave: lost the lease keep-alive stream to the member")
}

impl Body for Renewing {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.over {
            return Poll::Ready(None);
        }
        if let Err(status) = self.poll_requests(cx) {
            return Poll::Ready(Some(Ok(self.end(Err(status)))));
        }
        match self.waits.poll_next_unpin(cx) {
            Poll::Ready(Some(Ok(message))) => Poll::Ready(Some(Ok(Frame::data(transport::in_frame(&message))))),
            Poll::Ready(Some(Err(_))) => Poll::Ready(Some(Ok(self.end(Err(gone()))))),
            // Nothing is pending, and the client has closed its side.
            Poll::Ready(None) if !self.listening => Poll::Ready(Some(Ok(self.end(Ok(()))))),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}
