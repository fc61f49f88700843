//! Drives a connection's socket and timers.
//!
//! The connection runs in *turns*. Each reads the available input, polls the streams that are ready, and writes their output
//! together. A turn is bounded, so that the thread's other connections get theirs.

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
    task::{coop, yield_now},
    time::{Instant, Sleep, sleep_until},
};

use crate::{
    Incoming, Limits,
    connection::Connection,
    error::{Code, Error, Result, require},
    frame::{MAX_PAYLOAD, kind},
    receive::Receiver,
    stream::{ResponseFuture, Stream},
};

/// Limits on reads and stream polls before yielding to other connections.
const READS_BEFORE_YIELD: usize = 4;
const POLLS_BEFORE_YIELD: usize = 256;
/// One poll can take a thousand times as long as another, so their time is limited too.
const TIME_BEFORE_YIELD: Duration = Duration::from_millis(2);

/// Maximum time that a PING acknowledgement (a *pong*) waits to share a write with a pending response. gRPC clients
/// ping after nearly every response to measure the link, and writes dominate a call's cost.
const MAX_PONG_DELAY: Duration = Duration::from_millis(10);

/// A client that keeps pinging gets one pong in this time. gRPC clients send no ping while one is unanswered, so this
/// saves a busy connection most of the reads and writes that would carry only a ping or a pong.
const PONG_INTERVAL: Duration = Duration::from_millis(25);
/// How many intervals a connection can save up. Keepalives and short runs of calls then need no timer.
const SAVED_PONGS: u32 = 8;

/// Time allowed for the client to read the final output and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The counts of reset streams, which `Limits::pending_resets` and `Limits::error_resets` bound, restart this often.
const RESET_PERIOD: Duration = Duration::from_secs(10);

thread_local! {
    /// Read buffer shared by the thread's connections.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 << 10]);
}

/// Serves a connection until it ends. `call` handles each request, and `open` tracks the number of active calls. When
/// `shutdown` completes, sends GOAWAY and finishes the active calls.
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
    shutdown: impl Future<Output = ()>,
) -> std::result::Result<(), Error>
where
    R: Future<Output = Response<B>> + Unpin,
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let receiver = Receiver::new(Connection::new(limits, call));
    let last_received = Instant::now();
    let mut driver = ConnectionDriver {
        socket,
        receiver,
        unflushed: false,
        last_received,
        resets_since: last_received,
        pinged_at: None,
        keepalive_timer: Timer::stopped(),
        pong_timer: Timer::stopped(),
        next_pong: earliest_next_pong(last_received),
        next_pong_timer: Timer::stopped(),
    };
    let shutdown = pin!(shutdown);
    let mut shutdown = Some(shutdown);

    let outcome = loop {
        let turn = poll_fn(|cx| {
            if let Some(signal) = &mut shutdown
                && signal.as_mut().poll(cx).is_ready()
            {
                // A future must not be polled again after it has completed.
                shutdown = None;
                driver.receiver.connection.begin_shutdown();
            }
            let turn = driver.poll_turn(cx);
            open.set(driver.receiver.connection.streams.count());
            turn
        });
        match turn.await {
            // A task that only wakes itself runs dozens of times before the runtime looks at other sockets.
            Ok(TurnEnd::Yield) => yield_now().await,
            Ok(TurnEnd::Closed) => break Ok(()),
            Err(error) => break Err(error),
        }
    };

    let reason = if let Err(Error::GoAway(code, text)) = &outcome { Some((*code, *text)) } else { None };
    let out = driver.receiver.connection.end(reason);
    let mut socket = driver.socket;
    // Drain the socket: closing it with unread data sends a reset (RFC 1122, 4.2.2.13), which can discard our output.
    let close = async {
        socket.write_all(out.unwritten()).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    outcome
}

enum TurnEnd {
    /// The connection has used up its turn, and may have more to do.
    Yield,
    Closed,
}

struct ConnectionDriver<S, F, R: ResponseFuture> {
    socket: S,
    receiver: Receiver<F, R>,
    /// The socket may be buffering written data, as TLS does.
    unflushed: bool,
    last_received: Instant,
    /// When the current [`RESET_PERIOD`] began.
    resets_since: Instant,
    /// When the client was pinged, if nothing has been received since.
    pinged_at: Option<Instant>,
    keepalive_timer: Timer,
    pong_timer: Timer,
    /// When [`PONG_INTERVAL`] allows the next pong. It lies in the past while the connection has some saved up.
    next_pong: Instant,
    next_pong_timer: Timer,
}

fn earliest_next_pong(now: Instant) -> Instant {
    now.checked_sub(SAVED_PONGS * PONG_INTERVAL).unwrap_or(now)
}

impl<S: AsyncRead + AsyncWrite + Unpin, F: Fn(Request<Incoming>) -> R, R: ResponseFuture> ConnectionDriver<S, F, R> {
    /// Runs one turn. Streams cannot wake this task during the turn. Only the `Pending` exit enables that again, with
    /// `wake_when_ready`, which also wakes the task if a stream became ready meanwhile. After `Yield`, `serve` starts
    /// the next turn by itself.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<TurnEnd>> {
        self.receiver.connection.streams.suspend_wake_ups();
        // tokio allows a task a budget of operations per poll, after which the socket returns `Pending`. Write before
        // the handlers run, too, or handlers that spend this budget on every turn would starve the output.
        _ = self.poll_write_all(cx)?;
        if self.poll_input(cx)?.is_ready() {
            return Poll::Ready(Ok(TurnEnd::Closed));
        }
        self.keep_alive(cx)?;

        let is_turn_over = self.poll_streams();
        self.answer_ping(cx);
        let was_backed_up = self.receiver.connection.out.is_backed_up();
        let is_all_written = self.poll_write_all(cx)?.is_ready();
        let connection = &self.receiver.connection;
        if is_all_written && connection.has_shut_down() {
            return Poll::Ready(Ok(TurnEnd::Closed));
        }
        if is_turn_over {
            return Poll::Ready(Ok(TurnEnd::Yield));
        }

        // Reading stopped while the output was backed up, so the socket will not wake this task for more input.
        if was_backed_up && !connection.out.is_backed_up() {
            cx.waker().wake_by_ref();
        }
        let can_send = connection.out.remaining_capacity() > 0;
        connection.streams.wake_when_ready(cx.waker(), can_send);
        Poll::Pending
    }

    /// Polls the streams that are ready. Returns whether they have used up the connection's turn.
    fn poll_streams(&mut self) -> bool {
        let connection = &mut self.receiver.connection;
        let had_capacity = connection.out.remaining_capacity() > 0;
        let deadline = Instant::now() + TIME_BEFORE_YIELD;
        let mut polls = 0;
        let mut is_turn_over = false;
        connection.poll_streams_while(|out| {
            is_turn_over = polls == POLLS_BEFORE_YIELD || (polls > 0 && Instant::now() >= deadline);
            polls += 1;
            // Once the output is full, write it before producing more. If it was full from the start, handlers still run.
            let has_filled_output = had_capacity && out.remaining_capacity() == 0;
            !is_turn_over && !has_filled_output && coop::has_budget_remaining()
        });
        is_turn_over
    }

    /// Reads and handles the available input, in at most [`READS_BEFORE_YIELD`] reads. Reads nothing while too much
    /// output is unsent (*backed up*). Ready only on an error, or when the client has closed its end.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        READ_BUFFER.with_borrow_mut(|buffer| {
            for _ in 0..READS_BEFORE_YIELD {
                if self.receiver.connection.out.is_backed_up() {
                    return Poll::Pending;
                }
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer))?;
                if buffer.filled().is_empty() {
                    return Poll::Ready(Ok(()));
                }
                self.last_received = Instant::now();
                if self.last_received >= self.resets_since + RESET_PERIOD {
                    self.resets_since = self.last_received;
                    self.receiver.connection.forget_resets();
                }
                if self.pinged_at.take().is_some() {
                    // Any input answers the keep-alive ping, so stop waiting for its timeout.
                    self.keepalive_timer = Timer::stopped();
                }
                self.receiver.receive(buffer.filled())?;
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    }

    /// Adds a pong to the output, if one is owed and [`PONG_INTERVAL`] allows it.
    fn answer_ping(&mut self, cx: &mut Context<'_>) {
        let connection = &mut self.receiver.connection;
        if connection.unanswered_ping.is_none() {
            return;
        }
        // A client enlarges its windows only when it gets a pong, and large responses may be waiting for that.
        if connection.out.unwritten().len() < MAX_PAYLOAD {
            let now = Instant::now();
            if now < self.next_pong && self.next_pong_timer.poll(cx, self.next_pong).is_pending() {
                return;
            }
            self.next_pong = self.next_pong.max(earliest_next_pong(now)) + PONG_INTERVAL;
        }
        self.next_pong_timer = Timer::stopped();
        connection.answer_ping();
    }

    /// Ready when all output is written and flushed.
    fn poll_write_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Connection { out, streams, .. } = &mut self.receiver.connection;
        // Hold back a PING acknowledgement, so that it can share a write with the response that is expected.
        if out.is_lone_pong() && !self.unflushed && streams.newest().is_some_and(Stream::awaits_response) {
            ready!(self.pong_timer.poll(cx, self.last_received + MAX_PONG_DELAY));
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

    /// Pings a client that has been silent for the keep-alive interval, and fails if it then stays silent.
    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<()> {
        let Connection { out, limits, .. } = &mut self.receiver.connection;
        let Some(interval) = limits.keepalive_interval else { return Ok(()) };
        loop {
            let due =
                self.pinged_at.map_or(self.last_received + interval, |pinged_at| pinged_at + limits.keepalive_timeout);
            if self.keepalive_timer.poll(cx, due).is_pending() {
                return Ok(());
            }

            // The timer may have fired for an earlier deadline. The loop then sets it again.
            let now = Instant::now();
            if now >= due {
                let unanswered_ping = self.pinged_at.replace(now);
                require(unanswered_ping.is_none(), Code::NoError, "keepalive ping timed out")?;
                out.frame(kind::PING, 0, 0, &[0; 8]);
            }
        }
    }
}

/// A timer for deadlines that move with every call. It is not reset while running, because that costs a system call.
struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    fn stopped() -> Self {
        Self(None)
    }

    /// Starts the timer with `deadline` if it is stopped. A running timer keeps its deadline, and so may fire early.
    fn poll(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        ready!(self.0.get_or_insert_with(|| Box::pin(sleep_until(deadline))).as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(())
    }
}
