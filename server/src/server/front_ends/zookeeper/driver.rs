//! Connects a ZooKeeper [`Connection`] to its socket, the clock and the memory budget.
//!
//! Each *round* reads what has arrived, executes it, and sends all resulting replies and events with one write.
//!
//! The *memory budget* limits what a member holds for all its clients, and a *charge* is a reservation from it. A
//! connection's *backlog* is the part that only its client can free, by reading replies or finishing a request. When
//! memory is short, a connection with a large backlog and no progress has *stalled*, and is closed.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use conclave_state::memory::{Backlog, Charge, Pending, Pool, UNCHARGED_BYTES};
use conclave_zookeeper::{Close, Connection, Peer};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    task::JoinSet,
    time::{Sleep, sleep_until, timeout},
};

use super::Service;
use crate::server::connection::shutdown::ShutdownSignal;

const MAX_READ_BYTES_PER_ROUND: usize = 32 << 10;
/// How long a client may take to receive the last replies.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it may then take to close its end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const OUT_OF_MEMORY: Close = Close::Limit("--max-client-memory-bytes");

/// Serves a connection until it ends.
pub(super) async fn run<S: AsyncRead + AsyncWrite + Unpin>(
    service: &Service,
    stream: S,
    peer: Peer,
    shutdown: ShutdownSignal,
) {
    let backlog = Backlog::default();
    let memory = service.memory.clone();
    let origin = Some(peer.address);
    let mut driver = Driver {
        service,
        stream,
        connection: Connection::new(Rc::clone(&service.worker), peer, rand::random(), service.now_ms()),
        requests: memory.empty(Pool::Requests),
        replies: memory.empty(Pool::Replies),
        waiting_for_client: backlog.add(0),
    };
    // Wait for a stall or a shutdown in a separate task. In this task, both futures would be polled for every request.
    // Dropping the `JoinSet` aborts that task when the connection ends.
    let mut interruption = JoinSet::new();
    interruption.spawn_local(async move {
        tokio::select! {
            () = conclave_api::stalled(backlog, memory, origin) => OUT_OF_MEMORY,
            () = shutdown.begins() => Close::Unavailable,
        }
    });
    let reason = tokio::select! {
        biased;
        reason = driver.serve() => reason,
        Some(Ok(reason)) = interruption.join_next() => reason,
    };
    driver.close(reason).await;
}

impl Service {
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

struct Driver<'a, S> {
    service: &'a Service,
    stream: S,
    connection: Connection,
    /// The charges for buffered requests and for unsent replies.
    requests: Charge,
    replies: Charge,
    /// The bytes that this driver has added to the connection's backlog.
    waiting_for_client: Pending,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<'_, S> {
    async fn serve(&mut self) -> Close {
        let mut timer = pin!(sleep_until(self.service.started));
        loop {
            if let Err(reason) = poll_fn(|cx| self.poll_round(cx, timer.as_mut())).await {
                return reason;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Reads, executes and writes once.
    ///
    /// Returns `Ok` if another round can make progress at once, and `Err` if the connection must close. After
    /// `Pending`, the task is woken by the socket, by a result or event for the connection, or by `timer`.
    fn poll_round(&mut self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<Result<(), Close>> {
        let is_socket_empty = self.read(cx).is_pending();
        let now_ms = self.service.now_ms();
        if let Poll::Ready(reason) = self.connection.poll(cx, now_ms) {
            return Poll::Ready(Err(reason));
        }
        let is_unblocked = self.write(cx).map_err(|_| Close::Finished)?;
        self.update_charges();

        // The deadline is when the connection wants its next poll. If it has work left, that is `now_ms`.
        let deadline_ms = self.connection.deadline_ms();
        let can_read_more = !is_socket_empty && self.connection.wants_input();
        if is_unblocked || can_read_more || deadline_ms == Some(now_ms) {
            return Poll::Ready(Ok(()));
        }

        let Some(deadline_ms) = deadline_ms else { return Poll::Pending };
        let deadline = self.service.started + Duration::from_millis(deadline_ms);
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        timer.poll(cx).map(Ok)
    }

    /// Passes input to the connection. Returns `Pending` if it emptied the socket, even if it read some bytes first.
    /// Returns `Ready` if it stopped earlier, at the limit for a round or because the connection wants no more.
    ///
    /// After a short read, tokio knows without a system call that the socket is empty.
    fn read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut storage = [MaybeUninit::uninit(); MAX_READ_BYTES_PER_ROUND];
        let mut buffer = ReadBuf::uninit(&mut storage);
        while self.connection.wants_input() && buffer.remaining() > 0 {
            let start = buffer.filled().len();
            let result = std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer));
            let received = &buffer.filled()[start..];
            self.waiting_for_client.backlog().record_transfer(received.len());
            self.connection.receive(received);
            if result.is_err() || received.is_empty() {
                self.connection.end_input();
            }
        }
        Poll::Ready(())
    }

    /// Writes as much as the socket takes. Returns whether that freed output space for which the connection was waiting.
    fn write(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut is_unblocked = false;
        while !self.connection.output().is_empty()
            && let Poll::Ready(count) = Pin::new(&mut self.stream).poll_write(cx, self.connection.output())?
        {
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.waiting_for_client.backlog().record_transfer(count);
            is_unblocked |= self.connection.consume_output(count);
        }
        // A pending flush continues in the next round.
        let _ = Pin::new(&mut self.stream).poll_flush(cx)?;
        Ok(is_unblocked)
    }

    /// Sets the charges to the current sizes of the buffers, even if the budget is full: these bytes are bounded and
    /// already exist. The connection itself reserves the memory for large requests and replies.
    ///
    /// The first [`UNCHARGED_BYTES`] of each buffer are free, so that small requests do not take the budget's lock.
    fn update_charges(&mut self) {
        self.waiting_for_client.set(self.connection.backlog_bytes());
        self.requests.set(self.connection.request_bytes().saturating_sub(UNCHARGED_BYTES));
        self.replies.set(self.connection.reply_bytes().saturating_sub(UNCHARGED_BYTES));
    }

    /// Sends the last replies, unless the connection is closed to free their memory, and ends the connection.
    ///
    /// Errors are ignored, because the client may already be gone.
    async fn close(mut self, reason: Close) {
        if reason != OUT_OF_MEMORY {
            self.update_charges();
            let flush = async {
                while !self.connection.output().is_empty() {
                    self.stream.write_all(self.connection.output()).await?;
                    self.connection.consume_output(self.connection.output().len());
                }
                self.stream.shutdown().await
            };
            let _ = timeout(FLUSH_TIMEOUT, flush).await;
        }
        drop((self.requests, self.replies));
        self.connection.finish(reason, self.service.now_ms()).await;
        // Closing a socket with unread bytes resets the connection, and the client could lose the last replies.
        let _ = timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await;
    }
}
