//! Reply bodies: as few frames as the protocol allows.

use std::{
    cell::RefCell,
    convert::Infallible,
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};

use super::{
    frame::{Framed, SLICE_BYTES},
    metadata::Tally,
    status::{Status, ok_trailers},
};

use crate::memory::{Backlog, Budget, Pool, UNCHARGED_BYTES};

/// The body of any reply of this server.
pub struct Body(Inner);

enum Inner {
    /// No body: the status is in the headers.
    Empty,
    /// Plain HTTP.
    Whole(Bytes),
    /// A streaming body produced by another module.
    Other(Other),
    /// A unary reply: one message, then trailers.
    Unary { message: Framed },
    /// The messages of a stream as its handler makes them, then trailers.
    Streamed(Box<Streamed>),
}

type Other = Pin<Box<dyn http_body::Body<Data = Bytes, Error = Infallible>>>;

type Handler = Pin<Box<dyn Future<Output = Result<(), Status>>>>;

struct Streamed {
    /// `None` once the handler has finished.
    handler: Option<Handler>,
    out: Outgoing,
    ended: Option<Result<(), Status>>,
    tally: Tally,
}

/// The output of a stream handler.
///
/// It buffers one chunk. The handler is polled only when HTTP/2 flow control allows more data, so a client that stops
/// reading pauses its handler instead of filling memory.
#[derive(Clone)]
pub(super) struct Outgoing {
    slot: Rc<RefCell<Option<Bytes>>>,
    memory: Budget,
    pub(super) backlog: Backlog,
}

impl Outgoing {
    pub(super) fn new(memory: &Budget, backlog: &Backlog) -> Self {
        Self { slot: Rc::default(), memory: memory.clone(), backlog: backlog.clone() }
    }

    /// Sends a message of bounded size, and charges it even if it does not fit the budget.
    pub(super) async fn send(&self, message: Bytes) {
        let charge = (message.len() > UNCHARGED_BYTES).then(|| self.memory.force(Pool::Replies, message.len()));
        self.send_framed(Framed::from(message).with(charge).pending_in(&self.backlog)).await;
    }

    /// Sends pieces that carry their own charge.
    pub(super) async fn send_framed(&self, mut pieces: Framed) {
        while let Some(piece) = pieces.next_piece() {
            self.flush().await;
            self.slot.replace(Some(piece).filter(|piece| !piece.is_empty()));
        }
    }

    /// Sends bytes for which the caller holds the charge.
    pub(super) async fn send_charged(&self, mut bytes: Bytes) {
        while !bytes.is_empty() {
            self.flush().await;
            let slice = bytes.split_to(bytes.len().min(SLICE_BYTES));
            self.backlog.record_transfer(slice.len());
            self.slot.replace(Some(slice));
        }
    }

    /// Waits until the transport asks for more. The body then polls the handler, so no waker is needed.
    pub(super) async fn flush(&self) {
        std::future::poll_fn(|_| if self.slot.borrow().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

impl Body {
    pub fn empty() -> Self {
        Self(Inner::Empty)
    }

    pub fn whole(bytes: impl Into<Bytes>) -> Self {
        Self(Inner::Whole(bytes.into()))
    }

    pub fn other(body: impl http_body::Body<Data = Bytes, Error = Infallible> + 'static) -> Self {
        Self(Inner::Other(Box::pin(body)))
    }

    /// Returns a body of one framed message followed by OK trailers.
    pub(super) fn unary(message: Framed) -> Self {
        Self(Inner::Unary { message })
    }

    /// Returns a body that drives `handler` when polled, and yields the data that it sends to `out`.
    pub(super) fn streamed<F>(tally: Tally, out: Outgoing, handler: impl FnOnce(Outgoing) -> F) -> Self
    where
        F: Future<Output = Result<(), Status>> + 'static,
    {
        let handler: Handler = Box::pin(handler(out.clone()));
        Self(Inner::Streamed(Box::new(Streamed { handler: Some(handler), out, ended: None, tally })))
    }
}

impl From<Bytes> for Body {
    fn from(whole: Bytes) -> Self {
        Self::whole(whole)
    }
}

impl Streamed {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        // Send any chunk left from the previous poll first.
        if self.out.slot.borrow().is_none()
            && let Some(handler) = &mut self.handler
            && let Poll::Ready(outcome) = handler.as_mut().poll(cx)
        {
            self.handler = None;
            self.ended = Some(outcome);
        }
        if let Some(chunk) = self.out.slot.borrow_mut().take() {
            self.tally.streamed(&chunk);
            return Poll::Ready(Some(Frame::data(chunk)));
        }
        if let Some(outcome) = self.ended.take() {
            let trailers = match &outcome {
                Ok(()) => ok_trailers(),
                Err(status) => status.trailers(),
            };
            self.tally.end(outcome.as_ref().copied());
            return Poll::Ready(Some(Frame::trailers(trailers)));
        }
        if self.handler.is_none() { Poll::Ready(None) } else { Poll::Pending }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match &mut self.0 {
            Inner::Empty => Poll::Ready(None),
            Inner::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Inner::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Inner::Other(body) => body.as_mut().poll_frame(cx),
            Inner::Unary { message } => {
                if let Some(piece) = message.next_piece() {
                    return Poll::Ready(Some(Ok(Frame::data(piece))));
                }
                self.0 = Inner::Empty;
                Poll::Ready(Some(Ok(Frame::trailers(ok_trailers()))))
            }
            Inner::Streamed(streamed) => streamed.poll(cx).map(|frame| frame.map(Ok)),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Inner::Empty => true,
            Inner::Whole(bytes) => bytes.is_empty(),
            Inner::Other(body) => body.is_end_stream(),
            Inner::Unary { .. } | Inner::Streamed(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Inner::Empty => SizeHint::with_exact(0),
            Inner::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            // No exact size: hyper would add a content-length, which gRPC replies do not carry.
            Inner::Other(_) | Inner::Unary { .. } | Inner::Streamed(_) => SizeHint::default(),
        }
    }
}
