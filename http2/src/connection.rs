//! The connection state machine and stream lifecycle (RFC 9113, 5.1), without I/O or timers.
//!
//! `receive` parses the client's frames, and calls a method here for each, such as [`Connection::headers`]. `driver`
//! then calls [`Connection::poll_streams_while`], and writes the output. A *call* is one request with its
//! response. An `ends` argument is the frame's `END_STREAM` flag.
//!
//! A method that returns an error ends the whole connection. An error of one stream only resets that stream. Resets are
//! cheap for a client to cause, so their number is limited in each *period*, which the driver restarts every ten
//! seconds.

use std::task::Context;

use http::{HeaderMap, Method, Request, StatusCode};

use crate::{
    Incoming, Limits, body,
    error::{Code, Result, require},
    frame::{MAX_U31, kind, setting},
    output::Output,
    request::{Fields, Rejection},
    stream::{Progress, RecvHalf, ResponseFuture, Stream},
    streams::Streams,
    window::{self, Window},
};

/// Payload of the ping that follows the first GOAWAY.
const SHUTDOWN_PING: &[u8] = b"farewell";

pub(crate) struct Connection<F, R: ResponseFuture> {
    pub(crate) limits: Limits,
    /// The handler of every request.
    handler: F,
    pub(crate) streams: Streams<Stream<R>>,
    pub(crate) out: Output,
    /// The connection's receive window. Its send window is in `out`.
    window: Window,
    /// The highest stream that the client has opened.
    newest: u32,
    /// The highest stream reset locally. Frames for closed streams up to it may have been in flight, and are ignored.
    highest_reset: u32,
    shutdown: Shutdown,
    /// Streams reset for an error of the client, in the current period.
    error_resets: usize,
    /// Calls that the client cancelled before their first poll, in the current period and since a call last completed.
    pending_resets: usize,
}

/// Graceful shutdown state. Calls sent before the client saw GOAWAY are still accepted (RFC 9113, 6.8).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    NotStarted,
    /// A first GOAWAY and a ping were sent. The ping's acknowledgement proves that the client has seen the GOAWAY.
    Announced,
    /// Streams after this one are refused.
    After(u32),
}

impl<F: Fn(Request<Incoming>) -> R, R: ResponseFuture> Connection<F, R> {
    pub(crate) fn new(limits: Limits, handler: F) -> Self {
        let windows = [limits.stream_window, limits.connection_window];
        assert!(
            windows.iter().all(|window| (window::INITIAL..=MAX_U31).contains(window)),
            "invalid window sizes {windows:?}"
        );

        let settings = [
            (setting::MAX_CONCURRENT_STREAMS, limits.streams),
            (setting::INITIAL_WINDOW_SIZE, limits.stream_window),
            (setting::MAX_HEADER_LIST_SIZE, limits.header_bytes),
        ];
        let settings = settings.map(|(name, value)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat());
        let mut out = Output::new();
        out.frame(kind::SETTINGS, 0, 0, &settings.concat());
        out.window_update(0, Some(limits.connection_window - window::INITIAL).filter(|more| *more > 0));

        Self {
            limits,
            handler,
            streams: Streams::new(),
            out,
            window: Window::new(limits.connection_window),
            newest: 0,
            highest_reset: 0,
            shutdown: Shutdown::NotStarted,
            error_resets: 0,
            pending_resets: 0,
        }
    }

    /// Handles a complete header block.
    pub(crate) fn headers(&mut self, id: u32, fields: Fields, ends: bool) -> Result<()> {
        require(id % 2 == 1, Code::Protocol, "client used an even stream ID")?;
        if id <= self.newest {
            // On a stream that was opened earlier, only trailers are valid.
            return match self.streams.get(id) {
                Some((stream, _)) if stream.recv.has_ended() => self.reject(id, Code::StreamClosed),
                Some(_) if ends && fields.are_trailers() => self.end_request(id),
                Some(_) => self.reject(id, Code::Protocol),
                None => require(id <= self.highest_reset, Code::StreamClosed, "headers on a closed stream"),
            };
        }

        self.newest = id;
        if matches!(self.shutdown, Shutdown::After(_)) {
            // The client may not have seen GOAWAY yet, so this is not counted as its error.
            self.reset(id, Code::RefusedStream);
            return Ok(());
        }
        if self.streams.count() >= self.limits.streams as usize {
            return self.reject(id, Code::RefusedStream);
        }

        let (request, length) = match fields.request() {
            Ok(request) => request,
            Err(Rejection::Malformed) => return self.reject(id, Code::Protocol),
            Err(Rejection::TooLarge) => {
                self.out.headers(id, Some(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE), &HeaderMap::new(), true);
                return if ends { Ok(()) } else { self.reject(id, Code::NoError) };
            }
        };

        self.streams.insert(id, |waker| {
            let (feed, body) = body::open(waker.clone());
            let is_head_request = request.method() == Method::HEAD;
            let recv = RecvHalf::new(feed, self.limits.stream_window, length);
            Stream::new(id, recv, (self.handler)(request.map(|()| body)), is_head_request)
        });
        if ends { self.end_request(id) } else { Ok(()) }
    }

    /// Ends a request's body, as an empty DATA frame would.
    fn end_request(&mut self, id: u32) -> Result<()> {
        let ends = true;
        self.data(id, &[], 0, ends)
    }

    /// Handles a DATA frame. `padded_length` is its length including padding.
    pub(crate) fn data(&mut self, id: u32, data: &[u8], padded_length: usize, ends: bool) -> Result<()> {
        self.require_opened(id)?;
        require(self.window.admit(padded_length), Code::FlowControl, "data exceeds the flow-control window")?;
        let Some((stream, _)) = self.streams.get(id) else {
            self.window.free(padded_length);
            return if id <= self.highest_reset { Ok(()) } else { self.reject(id, Code::StreamClosed) };
        };
        if let Err(code) = stream.recv.receive(data, padded_length, ends) {
            return self.reject(id, code);
        }
        stream.release_consumed(&mut self.window, &mut self.out);
        Ok(())
    }

    /// Starts a new period for the reset limits, which bound a rate and not a lifetime total.
    pub(crate) fn forget_resets(&mut self) {
        self.pending_resets = 0;
        self.error_resets = 0;
    }

    /// The client cancels a call.
    pub(crate) fn cancel(&mut self, id: u32) -> Result<()> {
        self.require_opened(id)?;
        let was_pending = self.close(id).is_some_and(|stream| !stream.was_polled);
        if was_pending {
            self.pending_resets += 1;
        }
        require(self.pending_resets <= self.limits.pending_resets, Code::EnhanceYourCalm, "too_many_resets")
    }

    /// Handles a WINDOW_UPDATE for a stream, or for the connection if `id` is 0.
    pub(crate) fn grant(&mut self, id: u32, bytes: u32) -> Result<()> {
        if id == 0 {
            self.out.window += i64::from(bytes);
            require(bytes > 0, Code::Protocol, "window increment is zero")?;
            return require(self.out.window <= MAX_U31.into(), Code::FlowControl, "flow-control window is too large");
        }
        self.require_opened(id)?;
        let Some((stream, waker)) = self.streams.get(id) else { return Ok(()) };
        if bytes == 0 {
            return self.reject(id, Code::Protocol);
        }
        if !stream.grant(bytes, &self.out) {
            return self.reject(id, Code::FlowControl);
        }
        if stream.has_unsent() {
            waker.wake_by_ref();
        }
        Ok(())
    }

    /// The initial window has grown, and with it that of every stream (RFC 9113, 6.9.2).
    pub(crate) fn grow_stream_windows(&mut self) -> Result<()> {
        for (stream, waker) in self.streams.all() {
            // Granting nothing only checks for an overflow.
            require(stream.grant(0, &self.out), Code::FlowControl, "flow-control window is too large")?;
            if stream.has_unsent() {
                waker.wake_by_ref();
            }
        }
        Ok(())
    }

    fn require_opened(&self, id: u32) -> Result<()> {
        require(id % 2 == 1 && id <= self.newest, Code::Protocol, "frame on an idle stream")
    }

    /// Raises a stream error (RFC 9113, 5.4.2).
    fn reject(&mut self, id: u32, code: Code) -> Result<()> {
        self.reset(id, code);
        self.error_resets += 1;
        require(self.error_resets <= self.limits.error_resets, Code::EnhanceYourCalm, "too_many_internal_resets")
    }

    fn reset(&mut self, id: u32, code: Code) {
        self.close(id);
        self.out.reset(id, code);
        self.highest_reset = self.highest_reset.max(id);
    }

    fn close(&mut self, id: u32) -> Option<Stream<R>> {
        let stream = self.streams.remove(id)?;
        self.window.free(stream.recv.unreleased_bytes);
        Some(stream)
    }

    /// Polls ready streams while `may_continue` returns true.
    pub(crate) fn poll_streams_while(&mut self, mut may_continue: impl FnMut(&Output) -> bool) {
        while may_continue(&self.out)
            && let Some(slot) = self.streams.next(self.out.remaining_capacity() > 0)
        {
            let Some((stream, waker)) = self.streams.at(slot) else { continue };
            let id = stream.id;
            match stream.poll(&mut Context::from_waker(waker), &mut self.out) {
                Progress::Waits => stream.release_consumed(&mut self.window, &mut self.out),
                // The stream has output, and is polled again once the connection can send.
                Progress::Blocked => {
                    stream.release_consumed(&mut self.window, &mut self.out);
                    self.streams.block(slot);
                }
                Progress::Done if stream.recv.has_ended() => {
                    self.pending_resets = 0;
                    self.close(id);
                }
                // The rest of the request is not needed (RFC 9113, 8.1).
                Progress::Done => self.reset(id, Code::NoError),
                Progress::Failed => self.reset(id, Code::Internal),
            }
        }
        self.out.window_update(0, self.window.update());
    }

    /// Starts a graceful shutdown.
    pub(crate) fn begin_shutdown(&mut self) {
        self.shutdown = Shutdown::Announced;
        self.out.go_away(MAX_U31, Code::NoError, "");
        self.out.frame(kind::PING, 0, 0, SHUTDOWN_PING);
    }

    pub(crate) fn pong(&mut self, payload: &[u8]) {
        if self.shutdown == Shutdown::Announced && payload == SHUTDOWN_PING {
            self.shutdown = Shutdown::After(self.newest);
            self.out.go_away(self.newest, Code::NoError, "");
        }
    }

    pub(crate) fn has_shut_down(&self) -> bool {
        matches!(self.shutdown, Shutdown::After(_)) && self.streams.count() == 0 && self.out.unwritten().is_empty()
    }

    /// Drops all calls and returns the unwritten output, with a GOAWAY if `reason` is set.
    pub(crate) fn end(mut self, reason: Option<(Code, &str)>) -> Output {
        if let Some((code, text)) = reason {
            self.out.go_away(if let Shutdown::After(last) = self.shutdown { last } else { self.newest }, code, text);
        }
        self.out
    }
}
