//! One call: its request, handler and response.
//!
//! Flow control (RFC 9113, 6.9) limits each direction with two windows: the stream's and the connection's. Received bytes count
//! against both until the handler has read them. The response is sent as far as both send windows and the output buffer allow.

use std::{
    ops::ControlFlow::{self, Break, Continue},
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

/// The future that a handler returns. This trait only abbreviates its bounds.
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
    /// The response to a `HEAD` request is sent without its body.
    is_head_request: bool,
    /// A client may cancel only a limited number of calls before their first poll (`Limits::pending_resets`).
    pub(crate) was_polled: bool,
    /// Bytes that the client has granted beyond the initial window, minus the bytes sent. The send window is the sum of this and
    /// `Output::initial_window`, which the client can change for all streams at once.
    credit: i64,
}

enum Stage<R: ResponseFuture> {
    /// The handler has not returned the response's headers yet.
    Requested(R),
    /// The body is polled only after the previous chunk is sent, which applies backpressure to the handler.
    Responding { body: R::Body, unsent: Bytes },
}

/// The result of polling a stream.
pub(crate) enum Progress {
    /// Waiting to be woken by its handler or its own window.
    Waits,
    /// The connection's window or buffer is full.
    Blocked,
    /// The whole response is in the output buffer.
    Done,
    /// The response's body returned an error.
    Failed,
}

/// The receive half of a stream.
pub(crate) struct RecvHalf {
    /// Passes the request's body to the handler.
    feed: Feed,
    window: Window,
    /// Received bytes that still count against the stream's and the connection's window.
    pub(crate) unreleased_bytes: usize,
    /// Remaining bytes, if the request has a content length.
    expected_bytes: Option<u64>,
}

impl RecvHalf {
    pub(crate) fn new(feed: Feed, window: u32, expected_bytes: Option<u64>) -> Self {
        Self { feed, window: Window::new(window), unreleased_bytes: 0, expected_bytes }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.feed.has_ended()
    }

    /// Passes a DATA frame to the handler, or returns a stream error. `padded_length` is the length that flow control counts.
    pub(crate) fn receive(&mut self, data: &[u8], padded_length: usize, ends: bool) -> Result<(), Code> {
        // This comes before the checks, because closing a stream returns these bytes to the connection's window.
        self.unreleased_bytes += padded_length;
        if self.has_ended() {
            return Err(Code::StreamClosed);
        }
        if !self.window.admit(padded_length) {
            return Err(Code::FlowControl);
        }

        // The body must be exactly as long as its `content-length`.
        if let Some(remaining) = &mut self.expected_bytes {
            let still_expected = remaining.checked_sub(data.len() as u64).ok_or(Code::Protocol)?;
            if ends && still_expected > 0 {
                return Err(Code::Protocol);
            }
            *remaining = still_expected;
        }

        let end_of_body = if ends { Some(Ok(())) } else { None };
        self.feed.push(data, end_of_body);
        Ok(())
    }
}

impl<R: ResponseFuture> Stream<R> {
    pub(crate) fn new(id: u32, recv: RecvHalf, response: R, is_head_request: bool) -> Self {
        Self { id, recv, stage: Stage::Requested(response), is_head_request, was_polled: false, credit: 0 }
    }

    /// Whether its response has not begun.
    pub(crate) fn awaits_response(&self) -> bool {
        matches!(self.stage, Stage::Requested(_))
    }

    pub(crate) fn has_unsent(&self) -> bool {
        matches!(&self.stage, Stage::Responding { unsent, .. } if !unsent.is_empty())
    }

    /// Grows the send window. Returns false if it overflows.
    pub(crate) fn grant(&mut self, bytes: u32, out: &Output) -> bool {
        self.credit += i64::from(bytes);
        self.credit + out.initial_window <= MAX_U31.into()
    }

    /// Returns padding, and the bytes that the handler has read, to the receive windows.
    pub(crate) fn release_consumed(&mut self, connection_window: &mut Window, out: &mut Output) {
        let recv = &mut self.recv;
        let consumed = recv.unreleased_bytes - recv.feed.unread();
        recv.unreleased_bytes -= consumed;
        connection_window.free(consumed);
        if !recv.has_ended() {
            recv.window.free(consumed);
            out.window_update(self.id, recv.window.update());
        }
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, out: &mut Output) -> Progress {
        self.was_polled = true;
        for _ in 0..CHUNKS_PER_POLL {
            if let Break(progress) = self.step(cx, out) {
                return progress;
            }
        }

        // The stream could continue, but lets the others go first.
        cx.waker().wake_by_ref();
        Progress::Waits
    }

    /// Sends the headers, fetches a chunk of the body, or sends that chunk. Breaks if the response cannot continue at once.
    fn step(&mut self, cx: &mut Context<'_>, out: &mut Output) -> ControlFlow<Progress> {
        match &mut self.stage {
            Stage::Requested(handler) => {
                let Poll::Ready(response) = Pin::new(handler).poll(cx) else { return Break(Progress::Waits) };
                self.send_headers(response, out)
            }
            Stage::Responding { body, unsent } if unsent.is_empty() => {
                *unsent = Self::next_chunk(self.id, body, cx, out)?;
                Continue(())
            }
            Stage::Responding { body, unsent } => {
                // The window can be negative after the client has reduced the initial window.
                let stream_window = usize::try_from(self.credit + out.initial_window).unwrap_or(0);
                let length = unsent.len().min(stream_window).min(out.remaining_capacity());
                let ends = length == unsent.len() && body.is_end_stream();
                out.data(self.id, &unsent[..length], ends);
                self.credit -= length as i64;

                if length < unsent.len() {
                    unsent.advance(length);
                    let is_stream_window_spent = length == stream_window;
                    return Break(if is_stream_window_spent { Progress::Waits } else { Progress::Blocked });
                }

                // Free the chunk now: the next one may be hours away.
                *unsent = Bytes::new();
                if ends { Break(Progress::Done) } else { Continue(()) }
            }
        }
    }

    fn send_headers(&mut self, response: Response<R::Body>, out: &mut Output) -> ControlFlow<Progress> {
        let (mut head, body) = response.into_parts();
        if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
            head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
        }

        let ends = self.is_head_request || body.is_end_stream();
        out.headers(self.id, Some(head.status), &head.headers, ends);
        self.stage = Stage::Responding { body, unsent: Bytes::new() };
        if ends { Break(Progress::Done) } else { Continue(()) }
    }

    /// Polls the body for data. At its end, sends the trailers, or else an empty frame that ends the stream.
    fn next_chunk(id: u32, body: &mut R::Body, cx: &mut Context<'_>, out: &mut Output) -> ControlFlow<Progress, Bytes> {
        let Poll::Ready(next) = Pin::new(body).poll_frame(cx) else { return Break(Progress::Waits) };
        let Some(result) = next else {
            out.frame(kind::DATA, flag::END_STREAM, id, &[]);
            return Break(Progress::Done);
        };
        let Ok(frame) = result else { return Break(Progress::Failed) };

        match frame.into_trailers() {
            Ok(trailers) => {
                out.trailers(id, &trailers);
                Break(Progress::Done)
            }
            Err(data_frame) => Continue(data_frame.into_data().unwrap_or_default()),
        }
    }
}
