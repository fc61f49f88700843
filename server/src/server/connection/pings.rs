//! Disconnects clients that ping too often or leave headers incomplete.
//!
//! The ping policy and GOAWAY text match grpc-go, whose clients then reconnect and ping half as often.
//!
//! The policy covers both HTTP/2 servers: Conclave's own, and hyper. hyper does not expose pings and cannot send GOAWAY
//! with text, so this module inspects frame headers in both directions and inserts its own GOAWAY at a frame boundary.
//!
//! A *frame header* is the fixed start of any frame. A *header block* holds a request's HTTP headers, in a HEADERS
//! frame and any CONTINUATION frames. The header timeout applies to both.

use std::{
    cell::Cell,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Sleep,
};

/// Early pings that are tolerated (grpc-go's `maxPingStrikes`).
const MAX_PING_STRIKES: u32 = 2;

/// Minimum ping interval while no call is active (grpc-go's `defaultPingTimeout`).
const MIN_INTERVAL_WITHOUT_CALLS: Duration = Duration::from_secs(2 * 60 * 60);

/// How long a client has to read the GOAWAY before the connection is closed.
const GOAWAY_GRACE: Duration = Duration::from_secs(1);

/// Size of a frame header: length, type, flags and stream (RFC 9113, 4.1).
const FRAME_HEADER_BYTES: usize = 9;
/// Size of the client preface (RFC 9113, 3.4).
const PREFACE_BYTES: usize = 24;
/// The top bit of a header's stream field is reserved.
const STREAM_ID_MASK: u32 = u32::MAX >> 1;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;

// Frame flags.
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

// The error code and text of the GOAWAY.
const ENHANCE_YOUR_CALM: u32 = 11;
const GOAWAY_TEXT: &[u8] = b"too_many_pings";

/// The number of active calls on a connection.
#[derive(Clone, Default)]
pub(super) struct ActiveCalls(Rc<Cell<usize>>);

/// A guard that counts one active call.
pub(super) struct Call(Rc<Cell<usize>>);

impl ActiveCalls {
    /// Returns the counter, for callers that update it directly.
    pub(super) fn count(&self) -> &Cell<usize> {
        &self.0
    }

    pub(super) fn begin(&self) -> Call {
        self.0.set(self.0.get() + 1);
        Call(Rc::clone(&self.0))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Tracks frame boundaries in one direction.
struct FrameTracker {
    head: [u8; FRAME_HEADER_BYTES],
    /// How much of `head` has arrived.
    head_len: usize,
    /// Payload bytes remaining in the current frame.
    remaining: usize,
}

struct FrameHeader {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl FrameTracker {
    /// Creates a tracker for a stream whose first frame starts after this many bytes.
    fn after(bytes: usize) -> Self {
        Self { head: [0; FRAME_HEADER_BYTES], head_len: 0, remaining: bytes }
    }

    /// Advances past the next frame header, or to the end of `bytes`.
    fn next(&mut self, bytes: &mut &[u8]) -> Option<FrameHeader> {
        let passed = self.remaining.min(bytes.len());
        *bytes = &bytes[passed..];
        self.remaining -= passed;

        let taken = (FRAME_HEADER_BYTES - self.head_len).min(bytes.len());
        self.head[self.head_len..self.head_len + taken].copy_from_slice(&bytes[..taken]);
        *bytes = &bytes[taken..];
        self.head_len += taken;
        if self.head_len < FRAME_HEADER_BYTES {
            return None;
        }

        let [length_high, length_middle, length_low, kind, flags, stream @ ..] = self.head;
        self.head_len = 0;
        self.remaining = u32::from_be_bytes([0, length_high, length_middle, length_low]) as usize;
        Some(FrameHeader { kind, flags, stream: u32::from_be_bytes(stream) & STREAM_ID_MASK })
    }

    /// Returns the bytes known to remain in the current frame, or 0 at a frame boundary.
    fn missing(&self) -> usize {
        if self.head_len > 0 { FRAME_HEADER_BYTES - self.head_len } else { self.remaining }
    }
}

/// grpc-go's `keepalive.EnforcementPolicy`, with `PermitWithoutStream` off: see [`MIN_INTERVAL_WITHOUT_CALLS`].
struct Policy {
    /// Minimum ping interval while a call is active.
    min_time: Duration,
    calls: ActiveCalls,
    last_ping: Option<Instant>,
    /// The early pings since the last excused one.
    strikes: u32,
    /// Data or headers were sent since the last ping, so the next ping is allowed.
    excused: bool,
}

impl Policy {
    /// Records a ping. Returns false if it exceeds the limit.
    fn record_ping(&mut self, now: Instant) -> bool {
        let last = self.last_ping.replace(now);
        if std::mem::take(&mut self.excused) {
            self.strikes = 0;
            return true;
        }
        let min_interval = if self.calls.0.get() == 0 { MIN_INTERVAL_WITHOUT_CALLS } else { self.min_time };
        if last.is_some_and(|last| now.duration_since(last) < min_interval) {
            self.strikes += 1;
        }
        self.strikes <= MAX_PING_STRIKES
    }
}

enum State {
    Open,
    /// The unsent part of the GOAWAY frame.
    SendingGoAway(Vec<u8>),
    /// GOAWAY was sent, and the client has time to read it. Closing with unread input would reset the connection and
    /// discard the GOAWAY.
    GoAwaySent(Pin<Box<Sleep>>),
}

/// Tracks an incomplete header block and its deadline.
struct HeaderDeadline {
    timeout: Duration,
    /// The last frame was HEADERS or CONTINUATION.
    in_headers: bool,
    /// A CONTINUATION frame must follow.
    needs_continuation: bool,
    /// Starts when a read first has to wait inside incomplete headers. CONTINUATION frames do not restart it, so a
    /// client cannot gain time by sending a header block in small parts.
    until: Option<Pin<Box<Sleep>>>,
}

impl HeaderDeadline {
    /// Records a new frame, which implies that the previous one is complete.
    fn record_frame(&mut self, head: &FrameHeader) {
        if !self.needs_continuation {
            self.until = None;
        }
        self.in_headers = matches!(head.kind, HEADERS | CONTINUATION);
        self.needs_continuation = self.in_headers && head.flags & END_HEADERS == 0;
    }

    /// Called after a read of the socket was pending, so new input wakes the task. Never succeeds: it stays pending, or
    /// fails once incomplete headers time out.
    fn poll(&mut self, incoming: &FrameTracker, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_in_frame_header = incoming.head_len > 0;
        let is_in_headers_payload = self.in_headers && incoming.remaining > 0;
        let is_incomplete = is_in_frame_header || self.needs_continuation || is_in_headers_payload;
        if !is_incomplete {
            self.until = None;
            return Poll::Pending;
        }
        let timeout = self.timeout;
        let until = self.until.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(until.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

/// A connection that enforces the ping policy and the header timeout on the frames that pass through it.
///
/// After one ping too many, it closes in three steps. It lets the HTTP/2 code finish the frame that it is writing, and
/// drops all later output. Then it sends the GOAWAY. Finally it discards input for up to [`GOAWAY_GRACE`], and reports
/// the end of the stream.
pub(super) struct Monitored<S> {
    stream: S,
    incoming: FrameTracker,
    outgoing: FrameTracker,
    /// The highest stream that the client has opened, which a GOAWAY must name.
    last_stream_id: u32,
    policy: Policy,
    headers: HeaderDeadline,
    state: State,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Monitored<S> {
    /// Wraps a connection whose preface is still unread. `min_time` is the minimum ping interval, and `timeout` the
    /// header timeout.
    pub(super) fn new(stream: S, min_time: Duration, timeout: Duration, calls: ActiveCalls) -> Self {
        let policy = Policy { min_time, calls, last_ping: None, strikes: 0, excused: false };
        let headers = HeaderDeadline { timeout, in_headers: false, needs_continuation: false, until: None };
        let incoming = FrameTracker::after(PREFACE_BYTES);
        let outgoing = FrameTracker::after(0);
        Self { stream, incoming, outgoing, last_stream_id: 0, policy, headers, state: State::Open }
    }

    fn inspect_input(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.incoming.next(&mut bytes) {
            self.headers.record_frame(&head);
            if head.kind == HEADERS {
                self.last_stream_id = self.last_stream_id.max(head.stream);
            }
            let is_ping_request = head.kind == PING && head.flags & ACK == 0;
            if !is_ping_request {
                continue;
            }

            let is_allowed = self.policy.record_ping(Instant::now());
            if !is_allowed {
                self.state = State::SendingGoAway(goaway(self.last_stream_id));
                return;
            }
        }
    }

    fn inspect_output(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.outgoing.next(&mut bytes) {
            self.policy.excused |= matches!(head.kind, DATA | HEADERS);
        }
    }

    /// Sends GOAWAY if the output is at a frame boundary.
    fn poll_send_goaway(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let State::SendingGoAway(unsent) = &mut self.state {
            if self.outgoing.missing() > 0 {
                // The writer finishes its frame and then calls this again.
                return Poll::Pending;
            }
            // These bytes bypass `outgoing`, which therefore stays at a frame boundary. After a partial write,
            // `poll_write` thus continues the GOAWAY instead of letting other output into the middle of it.
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, unsent))?;
            unsent.drain(..written);
            if unsent.is_empty() {
                self.state = State::GoAwaySent(Box::pin(tokio::time::sleep(GOAWAY_GRACE)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Discards input until the client closes its side or times out.
    fn poll_discard_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let State::GoAwaySent(until) = &mut self.state else { return Poll::Ready(Ok(())) };
        if until.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
        let mut ignored = [0; 1024];
        loop {
            let mut buffer = ReadBuf::new(&mut ignored);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

fn goaway(last_stream_id: u32) -> Vec<u8> {
    let payload_bytes = size_of_val(&last_stream_id) + size_of_val(&ENHANCE_YOUR_CALM) + GOAWAY_TEXT.len();
    let length = u8::try_from(payload_bytes).expect("the length is small");
    let flags = 0;
    // The length takes three bytes. The last four name stream 0, the connection itself.
    let mut frame = vec![0, 0, length, GOAWAY, flags, 0, 0, 0, 0];
    frame.extend(last_stream_id.to_be_bytes());
    frame.extend(ENHANCE_YOUR_CALM.to_be_bytes());
    frame.extend(GOAWAY_TEXT);
    frame
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Monitored<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !matches!(self.state, State::Open) {
            ready!(self.poll_send_goaway(cx))?;
            // An empty read signals EOF.
            return self.poll_discard_input(cx);
        }
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream).poll_read(cx, buffer)?.is_pending() {
            let Self { headers, incoming, .. } = &mut *self;
            return headers.poll(incoming, cx);
        }
        self.inspect_input(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Monitored<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let missing = self.outgoing.missing();
        let bytes = match self.state {
            State::Open => bytes,
            // Finish the current frame and drop later ones.
            State::SendingGoAway(_) if missing > 0 => &bytes[..missing.min(bytes.len())],
            State::SendingGoAway(_) | State::GoAwaySent(_) => {
                ready!(self.poll_send_goaway(cx))?;
                return Poll::Ready(Ok(bytes.len()));
            }
        };
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.inspect_output(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !matches!(self.state, State::Open) {
            let first = slices.iter().find(|slice| !slice.is_empty()).map_or(&[][..], |slice| slice);
            return self.poll_write(cx, first);
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices))?;
        let mut remaining = written;
        for slice in slices {
            let passed = remaining.min(slice.len());
            self.inspect_output(&slice[..passed]);
            remaining -= passed;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    const MIN_PING_INTERVAL: Duration = Duration::from_secs(5);

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    }

    fn ping() -> Vec<u8> {
        frame(PING, 0, 0, &[7; 8])
    }

    /// Whether a policy admits each of the pings at these seconds.
    fn admitted(policy: &mut Policy, seconds: &[u64]) -> Vec<bool> {
        let zero = Instant::now();
        seconds.iter().map(|second| policy.record_ping(zero + Duration::from_secs(*second))).collect()
    }

    fn policy() -> Policy {
        Policy {
            min_time: MIN_PING_INTERVAL,
            calls: ActiveCalls::default(),
            last_ping: None,
            strikes: 0,
            excused: false,
        }
    }

    #[test]
    fn ping_enforcement_matches_grpc_go() {
        // With no active call, one ping is allowed every two hours.
        assert_eq!(admitted(&mut policy(), &[0, 60, 120, 180]), [true, true, true, false]);
        assert_eq!(admitted(&mut policy(), &[0, 7_200, 14_400, 21_600, 28_800]), [true; 5]);
        // With an active call, `min_time` applies.
        let mut busy = policy();
        let call = busy.calls.begin();
        assert_eq!(admitted(&mut busy, &[0, 5, 10, 15, 20]), [true; 5]);
        assert_eq!(admitted(&mut busy, &[21, 22, 23]), [true, true, false]);
        drop(call);
        // Sending data allows the next ping and resets the strikes.
        let mut excused = policy();
        assert_eq!(admitted(&mut excused, &[0, 1, 2]), [true; 3]);
        excused.excused = true;
        assert_eq!(admitted(&mut excused, &[3, 4, 5, 6]), [true, true, true, false]);
    }

    #[test]
    fn frame_headers_are_found_at_any_split() {
        let frames =
            [frame(HEADERS, END_HEADERS, 5, &[1; 30]), ping(), frame(DATA, 1, 5, &[]), frame(DATA, 0, 7, &[2; 300])];
        let bytes = [&[0; PREFACE_BYTES][..], &frames.concat()].concat();
        for size in 1..bytes.len() {
            let mut seen = FrameTracker::after(PREFACE_BYTES);
            let mut heads = Vec::new();
            for mut chunk in bytes.chunks(size) {
                while let Some(head) = seen.next(&mut chunk) {
                    heads.push((head.kind, head.flags, head.stream));
                }
            }
            assert_eq!(
                heads,
                [(HEADERS, END_HEADERS, 5), (PING, 0, 0), (DATA, 1, 5), (DATA, 0, 7)],
                "cut after {size}"
            );
            assert_eq!(seen.missing(), 0);
        }
    }

    fn monitored_pair() -> (DuplexStream, Monitored<DuplexStream>) {
        // Small, so that a frame does not fit.
        let (client, server) = duplex(64);
        (client, Monitored::new(server, MIN_PING_INTERVAL, Duration::from_millis(50), ActiveCalls::default()))
    }

    /// Headers may be long or fragmented but must complete in time. Other frames have no deadline.
    #[tokio::test]
    async fn incomplete_headers_time_out() {
        let half = frame(HEADERS, END_HEADERS, 1, &[1; 30])[..20].to_vec();
        let unended = frame(HEADERS, 0, 1, &[1]);
        let more = [unended.clone(), frame(CONTINUATION, 0, 1, &[1])].concat();
        for bytes in [&half[..], &half[..3], &unended, &more] {
            let (mut client, mut server) = monitored_pair();
            client.write_all(&[&[0; PREFACE_BYTES][..], bytes].concat()).await.unwrap();
            let mut received = Vec::new();
            let ended = server.read_to_end(&mut received).await.unwrap_err();
            assert_eq!((ended.kind(), received.len()), (io::ErrorKind::TimedOut, PREFACE_BYTES + bytes.len()));
        }
        let (mut client, mut server) = monitored_pair();
        let whole = [more, frame(CONTINUATION, END_HEADERS, 1, &[1]), frame(DATA, 0, 1, &[1; 9])[..10].to_vec()];
        client.write_all(&[&[0; PREFACE_BYTES][..], &whole.concat()].concat()).await.unwrap();
        let mut received = Vec::new();
        let timed_out = tokio::time::timeout(Duration::from_millis(200), server.read_to_end(&mut received)).await;
        assert!(timed_out.is_err(), "data may take its time: {timed_out:?}");
    }

    /// GOAWAY follows the frame in progress, and nothing follows GOAWAY.
    #[tokio::test]
    async fn goaway_does_not_interrupt_a_frame() {
        let (mut client, mut server) = monitored_pair();
        let long = frame(DATA, 0, 1, &[9; 200]);
        let mut input = vec![0; 64];
        let mut unwritten = &long[..];
        let started = server.write(unwritten).await.unwrap();
        assert!(started < long.len());
        unwritten = &unwritten[started..];
        // The first ping is allowed because data was sent. Three more exceed the limit.
        let client = tokio::spawn(async move {
            let mut received = vec![0; started];
            client.read_exact(&mut received).await.unwrap();
            client.write_all(&[0; PREFACE_BYTES]).await.unwrap();
            for _ in 0..5 {
                client.write_all(&ping()).await.unwrap();
            }
            client.read_to_end(&mut received).await.unwrap();
            received
        });
        while matches!(server.state, State::Open) {
            assert!(server.read(&mut input).await.unwrap() > 0);
        }
        while !unwritten.is_empty() {
            let written = server.write(unwritten).await.unwrap();
            unwritten = &unwritten[written..];
        }
        server.write_all(&frame(DATA, 0, 3, &[8; 10])).await.unwrap();
        assert_eq!(server.read(&mut input).await.unwrap(), 0, "the connection is over");
        drop(server);
        assert_eq!(client.await.unwrap(), [long, goaway(0)].concat());
    }
}
