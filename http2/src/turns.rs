//! Drives a connection's socket and timers.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    task::coop,
    time::{Instant, Sleep, sleep_until},
};

use crate::{
    Incoming, Limits,
    connection::Connection,
    error::{Code, Error, Result, demand},
    frame::kind,
    receive::Receiver,
    stream::{Answer, Stream},
};

/// Limits on reads and stream polls before yielding to other connections.
const READS_A_TURN: usize = 4;
const POLLS_A_TURN: usize = 256;

/// Maximum time that a PING acknowledgement waits to share a write with a pending response. gRPC clients ping after
/// nearly every response to measure the link, and writes dominate a call's cost.
const PONG_WAITS: Duration = Duration::from_millis(10);

/// Time allowed for the client to read the final output and close.
const GOODBYE: Duration = Duration::from_secs(1);

/// The period over which the reset limits count.
const RESET_PERIOD: Duration = Duration::from_secs(10);

thread_local! {
    /// Read buffer shared by the thread's connections.
    static READ: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 << 10]);
}

/// Serves a connection until it ends. `call` handles each request, and `open` tracks the number of active calls. When
/// `ending` completes, sends GOAWAY and finishes the active calls.
///
/// # Errors
/// Fails on an I/O error, a protocol violation, an exceeded limit or a ping timeout.
///
/// # Panics
/// Panics if a window in `limits` is out of range.
pub async fn serve<R, B>(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    limits: Limits,
    call: impl Fn(Request<Incoming>) -> R,
    open: &Cell<usize>,
    ending: impl Future<Output = ()>,
) -> std::result::Result<(), Error>
where
    R: Future<Output = Response<B>> + Unpin,
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let receiver = Receiver::new(Connection::new(limits, call));
    let (heard, silence, pong) = (Instant::now(), Timer(None), Timer(None));
    let mut turns =
        Turns { socket, receiver, unflushed: false, heard, resets_since: heard, pinged: None, silence, pong };
    let ending = pin!(ending);
    let mut ending = Some(ending);
    let outcome = poll_fn(|cx| {
        if ending.take_if(|ending| ending.as_mut().poll(cx).is_ready()).is_some() {
            turns.receiver.connection.part();
        }
        let outcome = turns.turn(cx);
        open.set(turns.receiver.connection.streams.count());
        outcome
    })
    .await;
    let why = if let Err(Error::SentAway(code, words)) = &outcome { Some((*code, *words)) } else { None };
    let (out, mut socket) = (turns.receiver.connection.end(why), turns.socket);
    // Drain the socket: closing it with unread data sends a reset (RFC 1122, 4.2.2.13), which can discard our output.
    let goodbye = async {
        socket.write_all(out.unwritten()).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    _ = tokio::time::timeout(GOODBYE, goodbye).await;
    outcome
}

struct Turns<S, F, R: Answer> {
    socket: S,
    receiver: Receiver<F, R>,
    /// The socket may be buffering written data, as TLS does.
    unflushed: bool,
    heard: Instant,
    resets_since: Instant,
    /// When the client was pinged, if nothing has been received since.
    pinged: Option<Instant>,
    silence: Timer,
    pong: Timer,
}

impl<S: AsyncRead + AsyncWrite + Unpin, F: Fn(Request<Incoming>) -> R, R: Answer> Turns<S, F, R> {
    fn turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.receiver.connection.streams.attend();
        // Write first too, or calls that exhaust the runtime's budget on every turn would starve the output.
        _ = self.write(cx)?;
        if self.read(cx)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.keep_alive(cx)?;
        // Once the output is full, write it before producing more.
        let (mut polls, had_room) = (0..POLLS_A_TURN, self.receiver.connection.out.room() > 0);
        self.receiver
            .connection
            .run(|out| polls.next().is_some() && (out.room() > 0 || !had_room) && coop::has_budget_remaining());
        let was_clogged = self.receiver.connection.out.is_clogged();
        let written = self.write(cx)?.is_ready();
        let connection = &self.receiver.connection;
        if written && connection.has_parted() {
            return Poll::Ready(Ok(()));
        }
        if was_clogged && !connection.out.is_clogged() {
            cx.waker().wake_by_ref();
        }
        connection.streams.rest(cx.waker(), connection.out.room() > 0);
        Poll::Pending
    }

    /// Ready when the client has closed its end.
    fn read(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        READ.with_borrow_mut(|buffer| {
            for _ in 0..READS_A_TURN {
                if self.receiver.connection.out.is_clogged() {
                    return Poll::Pending;
                }
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer))?;
                if buffer.filled().is_empty() {
                    return Poll::Ready(Ok(()));
                }
                self.heard = Instant::now();
                if self.heard >= self.resets_since + RESET_PERIOD {
                    self.resets_since = self.heard;
                    self.receiver.connection.forget_resets();
                }
                if self.pinged.take().is_some() {
                    self.silence = Timer(None);
                }
                self.receiver.receive(buffer.filled())?;
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    }

    /// Ready when all output is written and flushed.
    fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Connection { out, streams, .. } = &mut self.receiver.connection;
        if out.is_lone_pong() && !self.unflushed && streams.newest().is_some_and(Stream::is_unanswered) {
            ready!(self.pong.poll(cx, self.heard + PONG_WAITS));
        }
        while !out.unwritten().is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, out.unwritten()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => out.advance(written),
            }
            self.unflushed = true;
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<()> {
        let Connection { out, limits, .. } = &mut self.receiver.connection;
        let Some(interval) = limits.keepalive_interval else { return Ok(()) };
        loop {
            let due = self.pinged.map_or(self.heard + interval, |pinged| pinged + limits.keepalive_timeout);
            if self.silence.poll(cx, due).is_pending() {
                return Ok(());
            }
            let now = Instant::now();
            if now >= due {
                demand(self.pinged.replace(now).is_none(), Code::NoError, "keepalive ping timed out")?;
                out.frame(kind::PING, 0, 0, &[0; 8]);
            }
        }
    }
}

/// A timer for deadlines that move with every call. It is not reset while running, because that costs a system call.
struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Ready at `latest`, or at the deadline given to an earlier poll.
    fn poll(&mut self, cx: &mut Context<'_>, latest: Instant) -> Poll<()> {
        ready!(self.0.get_or_insert_with(|| Box::pin(sleep_until(latest))).as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(())
    }
}
