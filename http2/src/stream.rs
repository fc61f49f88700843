//! One call: its request, handler and response.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use http::{Response, header::CONTENT_LENGTH};
use http_body::Body;

use crate::{
    body::Feed,
    error::Code,
    frame::{MAX_U31, flag, kind},
    output::Output,
    window::Window,
};

/// Chunks that a response may produce before yielding to other streams.
const CHUNKS_PER_POLL: usize = 64;

/// A response future.
pub(crate) trait ResponseFuture: Future<Output = Response<Self::Body>> + Unpin {
    type Body: Body<Data = Bytes> + Unpin;
}

impl<R: Future<Output = Response<B>> + Unpin, B: Body<Data = Bytes> + Unpin> ResponseFuture for R {
    type Body = B;
}

pub(crate) struct Stream<R: ResponseFuture> {
    pub(crate) id: u32,
    pub(crate) recv: RecvHalf,
    stage: Stage<R>,
    /// The request is a `HEAD`.
    bodiless: bool,
    pub(crate) was_polled: bool,
    /// Bytes that the client has granted beyond the initial window, minus the bytes sent.
    credit: i64,
}

enum Stage<R: ResponseFuture> {
    Requested(R),
    /// The body is polled only after the previous chunk is sent, which applies backpressure to the handler.
    Responding(R::Body, Bytes),
}

/// The result of polling a stream.
pub(crate) enum Progress {
    /// Waiting to be woken by its handler or its own window.
    Waits,
    /// The connection's window or buffer is full.
    Blocked,
    Done,
    Failed,
}

/// The receive half of a stream.
pub(crate) struct RecvHalf {
    feed: Feed,
    window: Window,
    /// Bytes that came and still count against the windows.
    pub(crate) held: usize,
    /// Remaining bytes, if the request has a content length.
    announced: Option<u64>,
}

impl RecvHalf {
    pub(crate) fn new(feed: Feed, window: u32, announced: Option<u64>) -> Self {
        Self { feed, window: Window::new(window), held: 0, announced }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.feed.has_ended()
    }

    /// Receives data, or returns a stream error. `counted` includes padding.
    pub(crate) fn take(&mut self, data: &[u8], counted: usize, ends: bool) -> Result<(), Code> {
        self.held += counted;
        if self.has_ended() {
            return Err(Code::StreamClosed);
        }
        if !self.window.admit(counted) {
            return Err(Code::FlowControl);
        }
        if let Some(remaining) = &mut self.announced {
            *remaining = remaining
                .checked_sub(data.len() as u64)
                .filter(|remaining| !ends || *remaining == 0)
                .ok_or(Code::Protocol)?;
        }
        self.feed.push(data, ends.then_some(Ok(())));
        Ok(())
    }
}

impl<R: ResponseFuture> Stream<R> {
    pub(crate) fn new(id: u32, recv: RecvHalf, response: R, bodiless: bool) -> Self {
        Self { id, recv, stage: Stage::Requested(response), bodiless, was_polled: false, credit: 0 }
    }

    /// Whether its response has not begun.
    pub(crate) fn awaits_response(&self) -> bool {
        matches!(self.stage, Stage::Requested(_))
    }

    pub(crate) fn has_unsent(&self) -> bool {
        matches!(&self.stage, Stage::Responding(_, chunk) if !chunk.is_empty())
    }

    /// Grows the send window. Returns false if it overflows.
    pub(crate) fn grant(&mut self, bytes: u32, out: &Output) -> bool {
        self.credit += i64::from(bytes);
        self.credit + out.initial_window <= MAX_U31.into()
    }

    /// Returns consumed bytes to the receive windows.
    pub(crate) fn reopen(&mut self, connection: &mut Window, out: &mut Output) {
        let recv = &mut self.recv;
        let read = recv.held - recv.feed.unread();
        recv.held -= read;
        connection.free(read);
        if !recv.has_ended() {
            recv.window.free(read);
            out.window_update(self.id, recv.window.update());
        }
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, out: &mut Output) -> Progress {
        self.was_polled = true;
        for _ in 0..CHUNKS_PER_POLL {
            if let Some(progress) = self.step(cx, out) {
                return progress;
            }
        }
        cx.waker().wake_by_ref();
        Progress::Waits
    }

    /// Advances the response. Returns `None` if it can continue immediately.
    fn step(&mut self, cx: &mut Context<'_>, out: &mut Output) -> Option<Progress> {
        match &mut self.stage {
            Stage::Requested(reply) => {
                let Poll::Ready(response) = Pin::new(reply).poll(cx) else { return Some(Progress::Waits) };
                let (mut head, body) = response.into_parts();
                if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
                    head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
                }
                let ends = self.bodiless || body.is_end_stream();
                out.headers(self.id, Some(head.status), &head.headers, ends);
                self.stage = Stage::Responding(body, Bytes::new());
                return ends.then_some(Progress::Done);
            }
            Stage::Responding(body, chunk) if chunk.is_empty() => match Pin::new(body).poll_frame(cx) {
                Poll::Pending => return Some(Progress::Waits),
                Poll::Ready(Some(Err(_))) => return Some(Progress::Failed),
                Poll::Ready(None) => out.frame(kind::DATA, flag::END_STREAM, self.id, &[]),
                Poll::Ready(Some(Ok(frame))) => match frame.into_trailers() {
                    Ok(trailers) => out.headers(self.id, None, &trailers, true),
                    Err(frame) => {
                        *chunk = frame.into_data().unwrap_or_default();
                        return None;
                    }
                },
            },
            Stage::Responding(body, chunk) => {
                let window = usize::try_from(self.credit + out.initial_window).unwrap_or(0);
                let length = chunk.len().min(window).min(out.remaining_capacity());
                let ends = length == chunk.len() && body.is_end_stream();
                out.data(self.id, &chunk[..length], ends);
                self.credit -= length as i64;
                if length < chunk.len() {
                    chunk.advance(length);
                    return Some(if length == window { Progress::Waits } else { Progress::Blocked });
                }
                // Free the chunk now: the next one may be hours away.
                *chunk = Bytes::new();
                return ends.then_some(Progress::Done);
            }
        }
        Some(Progress::Done)
    }
}
