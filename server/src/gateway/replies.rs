//! Converts a call's response messages and final status to JSON.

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

/// Converted in about a millisecond. Other calls run between two chunks.
const CHUNK_BYTES: usize = 32 << 10;

/// The replies of one call.
pub(super) struct Replies {
    body: Body,
    /// The error with which the call ended.
    status: Option<Status>,
    /// The rest of the body's last frame, which carries its charge.
    frame: Bytes,
    input: BytesMut,
    transcoder: Transcoder,
    memory: Budget,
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
        Self { body, status, frame: Bytes::new(), input: BytesMut::new(), transcoder, memory, backlog }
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
        while json.len() < CHUNK_BYTES {
            match self.transcoder.step(&mut self.input, &mut json)? {
                Step::MessageEnded => break,
                Step::NeedsInput if !self.read().await => return self.status.take().map_or(Ok(None), Err),
                Step::NeedsInput | Step::Continues => {}
            }
        }
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        let bytes = json.capacity();
        if bytes <= UNCHARGED_BYTES {
            return Ok(Some(json.into()));
        }
        Ok(Some(memory::attach(json.into(), (self.memory.force(Pool::Replies, bytes), self.backlog.add(bytes)))))
    }

    /// Appends to the input. Returns false at the end of the call.
    async fn read(&mut self) -> bool {
        while self.frame.is_empty() {
            // Releases the frame's charge before the call may wait for memory.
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

type Next = Pin<Box<dyn Future<Output = (Replies, Result<Option<Bytes>, Status>)>>>;

/// The body of a stream or of a large response. The call continues only while this is read.
pub(super) struct Lines {
    first: Option<Bytes>,
    /// `None` after the last line.
    next: Option<Next>,
}

impl Lines {
    pub(super) fn new(first: Bytes, rest: Replies) -> Self {
        Self { first: Some(first), next: Some(Box::pin(next(rest))) }
    }
}

async fn next(mut replies: Replies) -> (Replies, Result<Option<Bytes>, Status>) {
    let line = replies.next().await;
    (replies, line)
}

impl http_body::Body for Lines {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut line = self.first.take();
        if line.is_none()
            && let Some(coming) = &mut self.next
        {
            let (replies, outcome) = ready!(coming.as_mut().poll(cx));
            // An error gets a line of its own, also after half a message.
            let newline = if replies.is_inside_message() { "\n" } else { "" };
            self.next = matches!(outcome, Ok(Some(_))).then(|| -> Next { Box::pin(next(replies)) });
            line = outcome.unwrap_or_else(|status| Some(format!("{newline}{}", json::rejection(&status, true)).into()));
        }
        Poll::Ready(line.map(|line| Ok(Frame::data(line))))
    }
}
