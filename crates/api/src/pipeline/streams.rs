//! The requests and responses of a call, as streams of encoded messages.
//!
//! A *charge* reserves bytes from the member's memory budget until it is dropped. A connection's *backlog* counts the
//! charges that only its client can free, and the bytes that the client has moved (`record_transfer`).
//! A [`Tally`] records one call in the metrics.

use std::{
    cell::RefCell,
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, Bytes};
use conclave_node::metrics::Calls;
use conclave_state::{
    error::Code,
    memory::{Backlog, Budget, Pool, UNCHARGED_BYTES},
    watch::Frame,
};
use futures::Stream;

use super::{
    codec::{Encoded, SLICE_BYTES},
    metrics,
    status::Status,
    tally::Tally,
};
use crate::Method;

type Source = Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>;

/// The input of a stream handler.
pub(crate) struct Requests {
    source: Source,
    calls: Arc<Calls>,
    method: Method,
}

impl Requests {
    pub(crate) fn new(source: Source, calls: &Arc<Calls>, method: Method) -> Self {
        Self { source, calls: Arc::clone(calls), method }
    }

    /// Polls for the next message. Yields `None` once the client has closed its side.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let message = ready!(self.source.as_mut().poll_next(cx)).transpose()?;
        if let Some(message) = &message {
            metrics::record_request(&self.calls, self.method, metrics::PREFIX_BYTES + message.len());
        }
        Poll::Ready(Ok(message))
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Returns the single request of a server stream, once the client has closed its side.
    pub(crate) async fn only(&mut self) -> Result<Bytes, Status> {
        let message = self.next().await?.ok_or(Status::new(Code::Unknown, "EOF"))?;
        while self.next().await?.is_some() {}
        Ok(message)
    }
}

/// A protobuf tag and a 64-bit integer.
const FIELD_BYTES: usize = 11;

/// An encoded message: an optional field, followed by a body that other messages may share.
///
/// Only watch responses use the field. All watchers of an event share one body, and the field holds the watch ID.
#[derive(Debug)]
pub struct SmallMessage {
    field: [u8; FIELD_BYTES],
    field_bytes: usize,
    body: Bytes,
}

impl SmallMessage {
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.field_bytes + self.body.len()
    }

    pub fn write(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.field[..self.field_bytes]);
        buffer.put_slice(&self.body);
    }
}

impl From<Bytes> for SmallMessage {
    fn from(body: Bytes) -> Self {
        Self { field: [0; FIELD_BYTES], field_bytes: 0, body }
    }
}

impl From<Frame> for SmallMessage {
    fn from(response: Frame) -> Self {
        let mut field = [0; FIELD_BYTES];
        response.write_id(&mut &mut field[..]);
        Self { field, field_bytes: response.message_len() - response.body.len(), body: response.body }
    }
}

/// A response message, or a part of a large one.
#[derive(Debug)]
pub enum Part {
    /// A complete message that is not charged to the memory budget. The transport may copy it.
    Message(SmallMessage),
    /// The start of a message of `length` bytes: `head`, which is short, and then the chunks that follow.
    Start { length: usize, head: Bytes },
    /// A chunk may carry a charge, so the transport must hold it, and not a copy, until it is written.
    Chunk(Bytes),
}

impl Part {
    fn len(&self) -> usize {
        match self {
            Self::Message(message) => message.encoded_len(),
            Self::Start { head: bytes, .. } | Self::Chunk(bytes) => bytes.len(),
        }
    }
}

#[derive(Default)]
struct Queue {
    parts: VecDeque<Part>,
    /// The bytes added since the queue was last empty.
    bytes: usize,
}

impl Queue {
    fn push(&mut self, part: Part) {
        self.bytes += size_of::<Part>() + part.len();
        self.parts.push_back(part);
    }
}

/// The chunks of a started message that are not queued yet. They are queued at once if their handler is dropped, as it
/// is when its access is withdrawn. After a partial message, a client reports a broken stream instead of the status.
struct UnqueuedChunks<'a> {
    queue: &'a RefCell<Queue>,
    waiting: Option<Bytes>,
    rest: Encoded,
}

impl Drop for UnqueuedChunks<'_> {
    fn drop(&mut self) {
        while let Some(chunk) = self.waiting.take().or_else(|| self.rest.next_chunk()) {
            if !chunk.is_empty() {
                self.queue.borrow_mut().push(Part::Chunk(chunk));
            }
        }
    }
}

/// The output of a stream handler.
///
/// It buffers a few small messages and at most one large chunk. The handler is polled only when HTTP/2 flow control
/// allows more data, so a client that stops reading pauses its handler instead of filling memory.
pub(crate) struct Outgoing {
    queue: Rc<RefCell<Queue>>,
    memory: Budget,
    pub(crate) backlog: Backlog,
}

impl Outgoing {
    pub(crate) fn new(memory: &Budget, backlog: &Backlog) -> Self {
        Self { queue: Rc::default(), memory: memory.clone(), backlog: backlog.clone() }
    }

    /// Sends a message of bounded size, and charges it even if it does not fit the budget.
    pub(crate) async fn send(&self, message: Bytes) {
        let charge = (message.len() > UNCHARGED_BYTES).then(|| self.memory.force(Pool::Replies, message.len()));
        self.send_encoded(Encoded::from(message).with_charge(charge).counted_in_backlog(&self.backlog)).await;
    }

    /// Sends a message that carries its own charge.
    pub(crate) async fn send_encoded(&self, message: Encoded) {
        match message.into_small() {
            Ok(message) => self.send_small(message.into()).await,
            Err(message) => {
                self.start(message.len(), Bytes::new()).await;
                self.send_chunks(message).await;
            }
        }
    }

    /// Sends a message of at most [`UNCHARGED_BYTES`].
    pub(crate) async fn send_small(&self, message: SmallMessage) {
        self.backlog.record_transfer(message.encoded_len());
        self.push(Part::Message(message)).await;
    }

    /// Starts a message of `length` bytes with `head`. The caller then sends exactly the remaining bytes.
    pub(crate) async fn start(&self, length: usize, head: Bytes) {
        self.push(Part::Start { length, head }).await;
    }

    /// Continues a message with chunks that carry their own charge.
    pub(crate) async fn send_chunks(&self, chunks: Encoded) {
        let mut unqueued = UnqueuedChunks { queue: &self.queue, waiting: None, rest: chunks };
        while let Some(chunk) = unqueued.rest.next_chunk() {
            if !chunk.is_empty() {
                unqueued.waiting = Some(chunk.clone());
                self.push(Part::Chunk(chunk)).await;
                unqueued.waiting = None;
            }
        }
    }

    /// Continues a message with bytes for which the caller holds the charge.
    pub(crate) async fn send_charged(&self, mut bytes: Bytes) {
        while !bytes.is_empty() {
            let length = bytes.len().min(SLICE_BYTES);
            self.push(Part::Chunk(bytes.split_to(length))).await;
            self.backlog.record_transfer(length);
        }
    }

    async fn push(&self, part: Part) {
        if self.queue.borrow().bytes >= UNCHARGED_BYTES {
            self.flush().await;
        }
        self.queue.borrow_mut().push(part);
    }

    /// Waits until the transport has taken all queued parts. No waker is needed: when the transport asks for another
    /// part, [`Running::poll`] polls the handler.
    pub(crate) async fn flush(&self) {
        poll_fn(|_| if self.queue.borrow().parts.is_empty() { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

/// The responses of a call. If the call fails, the last item is its status.
pub struct Responses(Inner);

enum Inner {
    One(Option<Bytes>),
    Running(Box<Running>),
}

type Handler = Pin<Box<dyn Future<Output = Result<(), Status>>>>;

struct Running {
    /// `None` once the handler has finished.
    handler: Option<Handler>,
    queue: Rc<RefCell<Queue>>,
    failure: Option<Status>,
    tally: Option<Tally>,
}

impl Responses {
    /// Returns a stream that drives `handler`, and yields the parts that it sends to `out`.
    pub(crate) fn run<F>(tally: Option<Tally>, out: Outgoing, handler: impl FnOnce(Outgoing) -> F) -> Self
    where
        F: Future<Output = Result<(), Status>> + 'static,
    {
        let queue = Rc::clone(&out.queue);
        Self(Inner::Running(Box::new(Running { handler: Some(Box::pin(handler(out))), queue, failure: None, tally })))
    }
}

impl From<Bytes> for Responses {
    fn from(message: Bytes) -> Self {
        Self(Inner::One(Some(message)))
    }
}

impl Stream for Responses {
    type Item = Result<Part, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match &mut self.0 {
            Inner::One(message) => Poll::Ready(message.take().map(|message| Ok(Part::Message(message.into())))),
            Inner::Running(running) => running.poll(cx),
        }
    }
}

impl Running {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, Status>>> {
        // The handler runs only once the transport has taken all its earlier output.
        if self.queue.borrow().parts.is_empty()
            && let Some(handler) = &mut self.handler
        {
            self.queue.borrow_mut().bytes = 0;
            if let Poll::Ready(outcome) = Tally::measure(self.tally.as_ref(), || handler.as_mut().poll(cx)) {
                self.handler = None;
                self.failure = outcome.err();
            }
        }

        if let Some(part) = self.queue.borrow_mut().parts.pop_front() {
            match (&self.tally, &part) {
                (Some(tally), Part::Message(_) | Part::Start { .. }) => tally.sent(part.len()),
                (Some(tally), Part::Chunk(bytes)) => tally.sent_chunk(bytes.len()),
                (None, _) => {}
            }
            return Poll::Ready(Some(Ok(part)));
        }

        if self.handler.is_some() {
            return Poll::Pending;
        }

        // The handler has finished and its output is sent. A failure becomes the last item.
        if let Some(tally) = &mut self.tally {
            tally.end(self.failure.as_ref().map_or(Ok(()), Err));
        }
        Poll::Ready(self.failure.take().map(Err))
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, task::Waker};

    use super::*;

    #[test]
    fn an_interrupted_handler_completes_its_message_before_the_status() {
        let message: Bytes = (0..=250).cycle().take(3 * SLICE_BYTES + 1).collect::<Vec<u8>>().into();

        for interrupted_after in 1..12 {
            let parts_taken = Rc::new(Cell::new(0));
            let (seen, sent) = (Rc::clone(&parts_taken), message.clone());
            let out = Outgoing::new(&Budget::unlimited(), &Backlog::default());
            let mut responses = Responses::run(None, out, |out| async move {
                let interruption =
                    poll_fn(|_| if seen.get() >= interrupted_after { Poll::Ready(()) } else { Poll::Pending });
                let sending = async {
                    for _ in 0..10 {
                        out.send(sent.clone()).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = interruption => Err(Status::new(Code::PermissionDenied, "withdrawn")),
                    () = sending => Ok(()),
                }
            });

            let (mut messages, mut received) = (0, Vec::new());
            loop {
                match Pin::new(&mut responses).poll_next(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(Some(Ok(Part::Start { .. }))) => messages += 1,
                    Poll::Ready(Some(Ok(Part::Chunk(chunk)))) => received.extend_from_slice(&chunk),
                    Poll::Ready(Some(Err(_))) => break,
                    _ => panic!("the stream did not end with its status"),
                }
                parts_taken.set(parts_taken.get() + 1);
            }
            assert!(received == message.repeat(messages), "interrupted after {interrupted_after} parts");
        }
    }
}
