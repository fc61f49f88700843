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
    frame::{MAX_U31, PING_PAYLOAD_BYTES, flag, kind, setting},
    output::Output,
    request::{Fields, Rejection},
    stream::{Progress, RecvHalf, ResponseFuture, Stream},
    streams::Streams,
    window::{self, Window},
};

/// Payload of the ping that follows the first GOAWAY.
const SHUTDOWN_PING: &[u8] = b"farewell";
/// The stream ID of frames that concern the whole connection.
const WHOLE_CONNECTION: u32 = 0;
const NO_FLAGS: u8 = 0;

pub(crate) struct Connection<F, R: ResponseFuture> {
    pub(crate) limits: Limits,
    /// The handler of every request.
    handler: F,
    pub(crate) streams: Streams<Stream<R>>,
    pub(crate) out: Output,
    /// The connection's receive window. Its send window is in `out`.
    receive_window: Window,
    /// The highest stream that the client has opened.
    highest_opened: u32,
    /// The highest stream reset locally. Frames for closed streams up to it may have been in flight, and are ignored.
    highest_reset: u32,
    shutdown: Shutdown,
    /// The payload of the client's latest ping, until the driver has it acknowledged.
    pub(crate) unanswered_ping: Option<[u8; PING_PAYLOAD_BYTES]>,
    /// Streams reset for an error of the client, in the current period.
    error_resets: usize,
    /// Calls that the client cancelled before their first poll. The count restarts with each period, and whenever both
    /// the request and the response of a call have ended.
    pending_resets: usize,
}

/// Graceful shutdown state. Calls sent before the client saw GOAWAY are still accepted (RFC 9113, 6.8).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    NotStarted,
    /// A first GOAWAY and a ping were sent. The ping's acknowledgement proves that the client has seen the GOAWAY.
    Announced,
    /// A second GOAWAY named this stream as the last. Open calls may finish, and new streams are refused.
    Draining(u32),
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
        out.frame(kind::SETTINGS, NO_FLAGS, WHOLE_CONNECTION, &settings.concat());
        // No setting covers the connection's window, so an update raises it from the protocol's default.
        let extra_window = limits.connection_window - window::INITIAL;
        out.window_update(WHOLE_CONNECTION, (extra_window > 0).then_some(extra_window));

        Self {
            limits,
            handler,
            streams: Streams::new(),
            out,
            receive_window: Window::new(limits.connection_window),
            highest_opened: 0,
            highest_reset: 0,
            shutdown: Shutdown::NotStarted,
            unanswered_ping: None,
            error_resets: 0,
            pending_resets: 0,
        }
    }

    /// Handles a complete header block.
    pub(crate) fn headers(&mut self, id: u32, fields: Fields, ends: bool) -> Result<()> {
        require(id % 2 == 1, Code::Protocol, "client used an even stream ID")?;
        if id <= self.highest_opened {
            // On a stream that was opened earlier, only trailers are valid.
            return match self.streams.get(id) {
                Some((stream, _)) if stream.recv.has_ended() => self.reject(id, Code::StreamClosed),
                Some(_) if ends && fields.are_trailers() => self.end_request(id),
                Some(_) => self.reject(id, Code::Protocol),
                None => require(id <= self.highest_reset, Code::StreamClosed, "headers on a closed stream"),
            };
        }

        self.highest_opened = id;
        if matches!(self.shutdown, Shutdown::Draining(_)) {
            // The client may not have seen the second GOAWAY yet, so this is not counted as its error.
            self.reset(id, Code::RefusedStream);
            return Ok(());
        }
        if self.streams.count() >= self.limits.streams as usize {
            return self.reject(id, Code::RefusedStream);
        }

        let (request, content_length) = match fields.request() {
            Ok(request) => request,
            Err(Rejection::Malformed) => return self.reject(id, Code::Protocol),
            Err(Rejection::TooLarge) => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                self.out.headers(id, Some(status), &HeaderMap::new(), /* ends */ true);
                // If a body follows, tell the client to stop sending it.
                return if ends { Ok(()) } else { self.reject(id, Code::NoError) };
            }
        };

        self.streams.insert(id, |waker| {
            let (feed, body) = body::open(waker.clone());
            let is_head_request = request.method() == Method::HEAD;
            let recv = RecvHalf::new(feed, self.limits.stream_window, content_length);
            Stream::new(id, recv, (self.handler)(request.map(|()| body)), is_head_request)
        });
        if ends { self.end_request(id) } else { Ok(()) }
    }

    /// Ends a request's body, as an empty DATA frame would.
    fn end_request(&mut self, id: u32) -> Result<()> {
        self.data(id, &[], /* padded_length */ 0, /* ends */ true)
    }

    /// Handles a DATA frame. `padded_length` is its length including padding.
    pub(crate) fn data(&mut self, id: u32, data: &[u8], padded_length: usize, ends: bool) -> Result<()> {
        self.require_opened(id)?;
        require(self.receive_window.admit(padded_length), Code::FlowControl, "data exceeds the flow-control window")?;
        let Some((stream, _)) = self.streams.get(id) else {
            self.receive_window.free(padded_length);
            return if id <= self.highest_reset { Ok(()) } else { self.reject(id, Code::StreamClosed) };
        };
        // `receive` adds even a frame that it refuses to `unreleased_bytes`. So unlike the exit above, this one must
        // not free the frame's bytes itself: `reject` closes the stream, which frees them.
        if let Err(code) = stream.recv.receive(data, padded_length, ends) {
            return self.reject(id, code);
        }
        stream.release_consumed(&mut self.receive_window, &mut self.out);
        Ok(())
    }

    /// Starts a new period for the reset limits, which bound a rate and not a lifetime total.
    pub(crate) fn forget_resets(&mut self) {
        self.pending_resets = 0;
        self.error_resets = 0;
    }

    /// Handles a `RST_STREAM` frame, with which the client cancels a call.
    pub(crate) fn cancel(&mut self, id: u32) -> Result<()> {
        self.require_opened(id)?;
        let was_pending = self.close(id).is_some_and(|stream| !stream.was_polled);
        if was_pending {
            self.pending_resets += 1;
        }
        require(self.pending_resets <= self.limits.pending_resets, Code::EnhanceYourCalm, "too_many_resets")
    }

    /// Handles a WINDOW_UPDATE for a stream, or for [`WHOLE_CONNECTION`].
    pub(crate) fn grant(&mut self, id: u32, bytes: u32) -> Result<()> {
        if id == WHOLE_CONNECTION {
            self.out.window += i64::from(bytes);
            require(bytes > 0, Code::Protocol, "window increment is zero")?;
            return require(self.out.window <= MAX_U31.into(), Code::FlowControl, "flow-control window is too large");
        }
        self.require_opened(id)?;
        let Some((stream, waker)) = self.streams.get(id) else { return Ok(()) };
        if bytes == 0 {
            return self.reject(id, Code::Protocol);
        }
        let is_window_valid = stream.grant(bytes, &self.out);
        if !is_window_valid {
            return self.reject(id, Code::FlowControl);
        }
        if stream.has_unsent() {
            waker.wake_by_ref();
        }
        Ok(())
    }

    /// Wakes the streams with unsent data after the client has raised its initial window size. Their send windows are
    /// relative to that size, so they have already grown (RFC 9113, 6.9.2).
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
        require(id % 2 == 1 && id <= self.highest_opened, Code::Protocol, "frame on an idle stream")
    }

    /// Resets a stream for an error of the client (RFC 9113, 5.4.2). Fails only if the period has had too many of
    /// those.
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

    /// Removes a stream without sending a frame. Its unreleased bytes return to the connection's receive window, which
    /// would otherwise shrink for good.
    fn close(&mut self, id: u32) -> Option<Stream<R>> {
        let stream = self.streams.remove(id)?;
        self.receive_window.free(stream.recv.unreleased_bytes);
        Some(stream)
    }

    /// Polls ready streams while `may_continue` returns true.
    pub(crate) fn poll_streams_while(&mut self, mut may_continue: impl FnMut(&Output) -> bool) {
        while may_continue(&self.out)
            && let Some(slot) = self.streams.next(/* can_send */ self.out.remaining_capacity() > 0)
        {
            let Some((stream, waker)) = self.streams.at(slot) else { continue };
            let id = stream.id;
            match stream.poll(&mut Context::from_waker(waker), &mut self.out) {
                Progress::Waits => stream.release_consumed(&mut self.receive_window, &mut self.out),
                // The stream has output, and is polled again once the connection can send.
                Progress::Blocked => {
                    stream.release_consumed(&mut self.receive_window, &mut self.out);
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
        self.out.window_update(WHOLE_CONNECTION, self.receive_window.update());
    }

    /// Starts a graceful shutdown.
    pub(crate) fn begin_shutdown(&mut self) {
        self.shutdown = Shutdown::Announced;
        // Naming the highest possible stream as the last one refuses no call that is already on its way.
        self.out.go_away(MAX_U31, Code::NoError, "");
        self.out.frame(kind::PING, NO_FLAGS, WHOLE_CONNECTION, SHUTDOWN_PING);
    }

    /// Handles a ping. Only the latest one waits for [`Self::answer_ping`].
    pub(crate) fn ping(&mut self, payload: &[u8]) {
        self.answer_ping();
        self.unanswered_ping = payload.first_chunk().copied();
    }

    pub(crate) fn answer_ping(&mut self) {
        if let Some(payload) = self.unanswered_ping.take() {
            self.out.frame(kind::PING, flag::ACK, WHOLE_CONNECTION, &payload);
        }
    }

    /// Handles the acknowledgement of a ping.
    pub(crate) fn pong(&mut self, payload: &[u8]) {
        if self.shutdown == Shutdown::Announced && payload == SHUTDOWN_PING {
            self.shutdown = Shutdown::Draining(self.highest_opened);
            self.out.go_away(self.highest_opened, Code::NoError, "");
        }
    }

    pub(crate) fn has_shut_down(&self) -> bool {
        matches!(self.shutdown, Shutdown::Draining(_)) && self.streams.count() == 0 && self.out.unwritten().is_empty()
    }

    /// Drops all calls and returns the unwritten output, with a GOAWAY if `reason` is set.
    pub(crate) fn end(mut self, reason: Option<(Code, &str)>) -> Output {
        self.answer_ping();
        if let Some((code, text)) = reason {
            let last_accepted = match self.shutdown {
                Shutdown::Draining(last) => last,
                Shutdown::NotStarted | Shutdown::Announced => self.highest_opened,
            };
            self.out.go_away(last_accepted, code, text);
        }
        self.out
    }
}
