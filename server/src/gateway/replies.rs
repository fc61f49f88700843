//! Converts a call's response messages and final status to JSON.
//!
//! The JSON gateway wraps each gRPC response in [`Replies`] and reads the first piece, which decides the HTTP status.
//! If more follows, [`Lines`] becomes the HTTP body, and converts the rest as fast as the client reads it. Each message
//! of a stream becomes one line.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use conclave_api::Status;
use conclave_state::memory::{self, Backlog, Budget, Pool, UNCHARGED_BYTES};
use http::Response;
use http_body::{Body as _, Frame};
use prost_reflect::MessageDescriptor;

use super::{
    json,
    transcode::{Step, Transcoder},
};
use crate::transport::Body;

/// This many bytes take about a millisecond to convert. Other calls run between two chunks.
const CHUNK_BYTES: usize = 32 << 10;
/// A streamed message of up to this size is sent as one chunk, because clients such as etcd3gw parse each chunk alone.
const MAX_UNSPLIT_BYTES: usize = 8 << 20;

/// The replies of one call.
pub(super) struct Replies {
    body: Body,
    /// The error with which the call ended.
    status: Option<Status>,
    /// The rest of the body's last frame, which holds its share of the memory budget (its *charge*) until dropped.
    frame: Bytes,
    /// gRPC bytes that are not converted yet.
    input: BytesMut,
    transcoder: Transcoder,
    streamed: bool,
    memory: Budget,
    /// Counts the bytes that wait for this connection's client, so that a stalled connection can be closed.
    backlog: Backlog,
}

impl Replies {
    pub(super) fn new(
        response: Response<Body>,
        message_type: MessageDescriptor,
        streamed: bool,
        memory: Budget,
        backlog: Backlog,
    ) -> Self {
        let (head, body) = response.into_parts();
        let status = Status::read(&head.headers);
        let transcoder = Transcoder::new(message_type, streamed, CHUNK_BYTES);
        Self { body, status, frame: Bytes::new(), input: BytesMut::new(), transcoder, streamed, memory, backlog }
    }

    pub(super) fn is_inside_message(&self) -> bool {
        self.transcoder.is_inside_message()
    }

    /// The next message in JSON, or the next chunk of a large one. None once the call has succeeded.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.is_inside_message() {
            tokio::task::yield_now().await;
        }
        let mut json = Vec::new();
        let mut charge = self.memory.empty(Pool::Replies);
        let mut pause_at = CHUNK_BYTES;
        loop {
            if json.len() >= pause_at {
                charge.set(json.capacity());
                if !self.may_extend_chunk(json.len()) {
                    break;
                }
                pause_at = json.len() + CHUNK_BYTES;
                tokio::task::yield_now().await;
            }
            match self.transcoder.step(&mut self.input, &mut json)? {
                Step::MessageEnded => break,
                Step::Continues => {}
                Step::NeedsInput => {
                    let has_more = self.read().await;
                    if !has_more {
                        return self.status.take().map_or(Ok(None), Err);
                    }
                }
            }
        }

        // Free the buffer, so that an idle stream holds none.
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        drop(charge);
        let bytes = json.capacity();
        if bytes <= UNCHARGED_BYTES {
            return Ok(Some(json.into()));
        }
        // The chunk exists already, so it is charged even if the budget is full. The guards live as long as its bytes.
        let guards = (self.memory.force(Pool::Replies, bytes), self.backlog.add(bytes));
        Ok(Some(memory::attach(json.into(), guards)))
    }

    /// Many watchers of one large value would each hold a copy of it, so whole messages get only a share of the budget.
    fn may_extend_chunk(&self, bytes: usize) -> bool {
        let has_memory = self.memory.used_in(Pool::Replies) < self.memory.largest(Pool::Replies) / 4;
        self.streamed && bytes < MAX_UNSPLIT_BYTES && has_memory
    }

    /// Appends to the input. Returns false at the end of the call.
    async fn read(&mut self) -> bool {
        while self.frame.is_empty() {
            // Even an empty frame can hold its charge. Drop it now, because the call may wait for that memory.
            self.frame = Bytes::new();
            let Some(Ok(frame)) = std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else {
                return false;
            };
            match frame.into_trailers() {
                Ok(trailers) => self.status = Status::read(&trailers),
                Err(frame) => self.frame = frame.into_data().unwrap_or_default(),
            }
        }
        self.input.extend_from_slice(&self.frame.split_to(self.frame.len().min(CHUNK_BYTES)));
        true
    }
}

/// A read in progress. It owns the [`Replies`] and hands them back, because a stored future cannot borrow them.
type PendingRead = Pin<Box<dyn Future<Output = (Replies, Result<Option<Bytes>, Status>)>>>;

/// The body of a stream or of a large response. The call continues only while this is read.
pub(super) struct Lines {
    first: Option<Bytes>,
    /// `None` after the last line.
    next: Option<PendingRead>,
}

impl Lines {
    pub(super) fn new(first: Bytes, rest: Replies) -> Self {
        Self { first: Some(first), next: Some(Box::pin(read_next(rest))) }
    }
}

async fn read_next(mut replies: Replies) -> (Replies, Result<Option<Bytes>, Status>) {
    let line = replies.next().await;
    (replies, line)
}

impl http_body::Body for Lines {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        let Some(pending) = &mut self.next else { return Poll::Ready(None) };
        let (replies, outcome) = ready!(pending.as_mut().poll(cx));
        self.next = None;

        let line = match outcome {
            Ok(Some(line)) => {
                self.next = Some(Box::pin(read_next(replies)));
                line
            }
            Ok(None) => return Poll::Ready(None),
            Err(status) => {
                // An error gets a line of its own, also after half a message.
                let newline = if replies.is_inside_message() { "\n" } else { "" };
                let streamed = true;
                Bytes::from(format!("{newline}{}", json::rejection(&status, streamed)))
            }
        };
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}
