//! Clients that ping too often are sent away, by grpc-go's rule and with its words, which its clients understand: they
//! come back and ping half as often. And who begins headers and does not end them is not waited for.
//!
//! It is one rule for our HTTP/2 and for hyper's, which answers pings and tells nobody, and has no GOAWAY with a text. So this
//! looks at the heads of the frames that pass in both directions, and speaks the last word itself, where one frame has ended and
//! no other begun.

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

/// Pings in a row that come too early and are forgiven (grpc-go's `maxPingStrikes`).
const FORGIVEN: u32 = 2;

/// Pings are not due more often than this while no call is under way (grpc-go's `defaultPingTimeout`).
const WITHOUT_CALLS: Duration = Duration::from_secs(2 * 60 * 60);

/// How long a client may take to hear the last word before its connection is cut.
const LAST_WORD: Duration = Duration::from_secs(1);

/// Bytes of a frame's head: length, type, flags, stream (RFC 9113, 4.1).
const HEAD: usize = 9;
/// Bytes of what a client says first (RFC 9113, 3.4).
const PREFACE: usize = 24;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const ENHANCE_YOUR_CALM: u32 = 11;
const WORDS: &[u8] = b"too_many_pings";

/// How many calls are under way on a connection.
#[derive(Clone, Default)]
pub(super) struct UnderWay(Rc<Cell<usize>>);

/// One of them.
pub(super) struct Call(Rc<Cell<usize>>);

impl UnderWay {
    /// For who counts them by itself.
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

/// What passes in one direction, frame by frame.
struct Frames {
    head: [u8; HEAD],
    known: usize,
    /// Bytes of the payload that have not passed.
    left: usize,
}

struct Head {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Frames {
    fn behind(bytes: usize) -> Self {
        Self { head: [0; HEAD], known: 0, left: bytes }
    }

    /// Moves on to the end of the next head, or of the bytes.
    fn next(&mut self, bytes: &mut &[u8]) -> Option<Head> {
        let passed = self.left.min(bytes.len());
        *bytes = &bytes[passed..];
        self.left -= passed;
        let taken = (HEAD - self.known).min(bytes.len());
        self.head[self.known..self.known + taken].copy_from_slice(&bytes[..taken]);
        *bytes = &bytes[taken..];
        self.known += taken;
        if self.known < HEAD {
            return None;
        }
        let [a, b, c, kind, flags, stream @ ..] = self.head;
        self.known = 0;
        self.left = u32::from_be_bytes([0, a, b, c]) as usize;
        Some(Head { kind, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) })
    }

    /// Whether another frame may be put in here; else how many bytes are known to be missing.
    fn missing(&self) -> usize {
        if self.known > 0 { HEAD - self.known } else { self.left }
    }
}

/// grpc-go's `keepalive.EnforcementPolicy`, without permission to ping while no call is under way.
struct Policy {
    min_time: Duration,
    calls: UnderWay,
    last: Option<Instant>,
    strikes: u32,
    /// Something was sent since the last ping, which excuses the next.
    excused: bool,
}

impl Policy {
    /// False: that was one too many.
    fn admits(&mut self, now: Instant) -> bool {
        let last = self.last.replace(now);
        if std::mem::take(&mut self.excused) {
            self.strikes = 0;
            return true;
        }
        let due = if self.calls.0.get() == 0 { WITHOUT_CALLS } else { self.min_time };
        if last.is_some_and(|last| now.duration_since(last) < due) {
            self.strikes += 1;
        }
        self.strikes <= FORGIVEN
    }
}

enum State {
    Open,
    /// What is left to be said.
    Parting(Vec<u8>),
    /// All was said: the client has a moment to hear it. A connection that is closed with something unread in it takes
    /// back what was sent.
    Parted(Pin<Box<Sleep>>),
}

/// Whether headers have begun and are not whole, and until when they must be.
struct Headers {
    patience: Duration,
    /// The last frame was of headers.
    last: bool,
    /// More of them must follow that frame.
    unended: bool,
    until: Option<Pin<Box<Sleep>>>,
}

impl Headers {
    /// A frame begins, so the one before it is whole.
    fn next(&mut self, head: &Head) {
        if !self.unended {
            self.until = None;
        }
        self.last = matches!(head.kind, HEADERS | CONTINUATION);
        self.unended = self.last && head.flags & END_HEADERS == 0;
    }

    /// Nothing more came. Ready when it was waited for long enough.
    fn poll(&mut self, incoming: &Frames, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if incoming.known == 0 && !self.unended && !(self.last && incoming.left > 0) {
            self.until = None;
            return Poll::Pending;
        }
        let patience = self.patience;
        let until = self.until.get_or_insert_with(|| Box::pin(tokio::time::sleep(patience)));
        ready!(until.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

/// A connection whose frames are watched.
pub(super) struct Watched<S> {
    stream: S,
    incoming: Frames,
    outgoing: Frames,
    newest_call: u32,
    policy: Policy,
    headers: Headers,
    state: State,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Watched<S> {
    /// A connection whose client's first bytes are still to be read. `min_time` between pings, `patience` for headers.
    pub(super) fn new(stream: S, min_time: Duration, patience: Duration, calls: UnderWay) -> Self {
        let policy = Policy { min_time, calls, last: None, strikes: 0, excused: false };
        let headers = Headers { patience, last: false, unended: false, until: None };
        let (incoming, outgoing) = (Frames::behind(PREFACE), Frames::behind(0));
        Self { stream, incoming, outgoing, newest_call: 0, policy, headers, state: State::Open }
    }

    fn received(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.incoming.next(&mut bytes) {
            self.headers.next(&head);
            if head.kind == HEADERS {
                self.newest_call = self.newest_call.max(head.stream);
            }
            if head.kind == PING && head.flags & ACK == 0 && !self.policy.admits(Instant::now()) {
                self.state = State::Parting(goaway(self.newest_call));
                return;
            }
        }
    }

    fn sent(&mut self, mut bytes: &[u8]) {
        while let Some(head) = self.outgoing.next(&mut bytes) {
            self.policy.excused |= matches!(head.kind, DATA | HEADERS);
        }
    }

    /// Says the last word, if no frame is cut in two by it.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let State::Parting(words) = &mut self.state {
            if self.outgoing.missing() > 0 {
                // Whoever writes that frame goes on with it, and comes here again.
                return Poll::Pending;
            }
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, words))?;
            words.drain(..written);
            if words.is_empty() {
                self.state = State::Parted(Box::pin(tokio::time::sleep(LAST_WORD)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads on without listening until the client has closed its side, or had its time.
    fn poll_leave(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let State::Parted(until) = &mut self.state else { return Poll::Ready(Ok(())) };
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

fn goaway(newest_call: u32) -> Vec<u8> {
    let length = 8 + WORDS.len();
    let mut frame = vec![0, 0, u8::try_from(length).expect("a few bytes"), GOAWAY, 0, 0, 0, 0, 0];
    frame.extend(newest_call.to_be_bytes());
    frame.extend(ENHANCE_YOUR_CALM.to_be_bytes());
    frame.extend(WORDS);
    frame
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !matches!(self.state, State::Open) {
            ready!(self.poll_part(cx))?;
            // Nothing read is the end of the connection.
            return self.poll_leave(cx);
        }
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream).poll_read(cx, buffer)?.is_pending() {
            let Self { headers, incoming, .. } = &mut *self;
            return headers.poll(incoming, cx);
        }
        self.received(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let missing = self.outgoing.missing();
        let bytes = match self.state {
            State::Open => bytes,
            // The frame that was begun is ended; what comes behind it is not sent any more.
            State::Parting(_) if missing > 0 => &bytes[..missing.min(bytes.len())],
            State::Parting(_) | State::Parted(_) => {
                ready!(self.poll_part(cx))?;
                return Poll::Ready(Ok(bytes.len()));
            }
        };
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.sent(&bytes[..written]);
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
        let mut left = written;
        for slice in slices {
            let passed = left.min(slice.len());
            self.sent(&slice[..passed]);
            left -= passed;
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

    const MIN: Duration = Duration::from_secs(5);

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
    fn judged(policy: &mut Policy, seconds: &[u64]) -> Vec<bool> {
        let zero = Instant::now();
        seconds.iter().map(|second| policy.admits(zero + Duration::from_secs(*second))).collect()
    }

    fn policy() -> Policy {
        Policy { min_time: MIN, calls: UnderWay::default(), last: None, strikes: 0, excused: false }
    }

    #[test]
    fn pings_are_judged_as_by_grpc_go() {
        // Without a call under way none is due within two hours.
        assert_eq!(judged(&mut policy(), &[0, 60, 120, 180]), [true, true, true, false]);
        assert_eq!(judged(&mut policy(), &[0, 7_200, 14_400, 21_600, 28_800]), [true; 5]);
        // With one, they are due at their pace.
        let mut busy = policy();
        let call = busy.calls.begin();
        assert_eq!(judged(&mut busy, &[0, 5, 10, 15, 20]), [true; 5]);
        assert_eq!(judged(&mut busy, &[21, 22, 23]), [true, true, false]);
        drop(call);
        // What was sent since the last one excuses the next, and what was before it.
        let mut excused = policy();
        assert_eq!(judged(&mut excused, &[0, 1, 2]), [true; 3]);
        excused.excused = true;
        assert_eq!(judged(&mut excused, &[3, 4, 5, 6]), [true, true, true, false]);
    }

    #[test]
    fn heads_are_found_wherever_the_bytes_are_cut() {
        let frames = [frame(HEADERS, 4, 5, &[1; 30]), ping(), frame(DATA, 1, 5, &[]), frame(DATA, 0, 7, &[2; 300])];
        let bytes = [&[0; PREFACE][..], &frames.concat()].concat();
        for size in 1..bytes.len() {
            let mut seen = Frames::behind(PREFACE);
            let mut heads = Vec::new();
            for mut piece in bytes.chunks(size) {
                while let Some(head) = seen.next(&mut piece) {
                    heads.push((head.kind, head.flags, head.stream));
                }
            }
            assert_eq!(heads, [(HEADERS, 4, 5), (PING, 0, 0), (DATA, 1, 5), (DATA, 0, 7)], "cut after {size}");
            assert_eq!(seen.missing(), 0);
        }
    }

    fn watched() -> (DuplexStream, Watched<DuplexStream>) {
        // Small, so that a frame does not fit.
        let (client, server) = duplex(64);
        (client, Watched::new(server, MIN, Duration::from_millis(50), UnderWay::default()))
    }

    /// They may be long, and they may come in pieces, but not for ever; and between them anybody may be silent.
    #[tokio::test]
    async fn headers_that_do_not_end() {
        let half = frame(HEADERS, END_HEADERS, 1, &[1; 30])[..20].to_vec();
        let unended = frame(HEADERS, 0, 1, &[1]);
        let more = [unended.clone(), frame(CONTINUATION, 0, 1, &[1])].concat();
        for bytes in [&half[..], &half[..3], &unended, &more] {
            let (mut client, mut server) = watched();
            client.write_all(&[&[0; PREFACE][..], bytes].concat()).await.unwrap();
            let mut heard = Vec::new();
            let ended = server.read_to_end(&mut heard).await.unwrap_err();
            assert_eq!((ended.kind(), heard.len()), (io::ErrorKind::TimedOut, PREFACE + bytes.len()));
        }
        let (mut client, mut server) = watched();
        let whole = [more, frame(CONTINUATION, END_HEADERS, 1, &[1]), frame(DATA, 0, 1, &[1; 9])[..10].to_vec()];
        client.write_all(&[&[0; PREFACE][..], &whole.concat()].concat()).await.unwrap();
        let mut heard = Vec::new();
        let silence = tokio::time::timeout(Duration::from_millis(200), server.read_to_end(&mut heard)).await;
        assert!(silence.is_err(), "data may take its time: {silence:?}");
    }

    /// The last word stands behind the frame that was being written, and nothing behind the last word.
    #[tokio::test]
    async fn the_last_word_cuts_no_frame() {
        let (mut client, mut server) = watched();
        let long = frame(DATA, 0, 1, &[9; 200]);
        let (mut reader, mut writer) = (vec![0; 64], &long[..]);
        let begun = server.write(writer).await.unwrap();
        assert!(begun < long.len());
        writer = &writer[begun..];
        // The data excuses the first ping; then three are too many.
        let client = tokio::spawn(async move {
            let mut heard = vec![0; begun];
            client.read_exact(&mut heard).await.unwrap();
            client.write_all(&[0; PREFACE]).await.unwrap();
            for _ in 0..5 {
                client.write_all(&ping()).await.unwrap();
            }
            client.read_to_end(&mut heard).await.unwrap();
            heard
        });
        while matches!(server.state, State::Open) {
            assert!(server.read(&mut reader).await.unwrap() > 0);
        }
        while !writer.is_empty() {
            let written = server.write(writer).await.unwrap();
            writer = &writer[written..];
        }
        server.write_all(&frame(DATA, 0, 3, &[8; 10])).await.unwrap();
        assert_eq!(server.read(&mut reader).await.unwrap(), 0, "the connection is over");
        drop(server);
        assert_eq!(client.await.unwrap(), [long, goaway(0)].concat());
    }
}
