//! Closes a connection gracefully when the member stops or moves its clients to other members.
//!
//! Each served connection has a [`ShutdownSignal`]. Those that hyper serves also run in [`poll_until_closed`], which
//! acts on the signal.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::OptionFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, watch::Receiver},
    task::JoinSet,
};

use super::coalesce::BufferedConnection;

/// How long a client may take to close its end after a graceful shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Signals that close connections gracefully.
#[derive(Clone)]
pub(crate) struct ShutdownSignal {
    pub(crate) stopping: Receiver<bool>,
    /// Set while an operator *drains* the member, which moves its clients to other members. Only connections from
    /// before the drain are closed, so that the operator can still connect to cancel it.
    pub(crate) draining: Receiver<bool>,
    /// Closes this connection alone.
    pub(crate) dismissal: Option<Arc<Notify>>,
}

impl ShutdownSignal {
    /// For connections that are never drained.
    pub(crate) fn only(stopping: Receiver<bool>) -> Self {
        Self { draining: stopping.clone(), stopping, dismissal: None }
    }

    /// Returns the signal for a connection that opens now, which ignores a drain that is already in progress.
    ///
    /// Call this before serving the connection. It may start to wait only after its handshake or its first response,
    /// and a drain that begins in between must still close it.
    pub(crate) fn for_new_connection(&self) -> Self {
        let mut signal = self.clone();
        signal.draining.mark_unchanged();
        signal
    }

    /// Waits in a separate task, because polling a watch channel takes a lock shared by all connections, and a
    /// connection is polled for every call.
    pub(crate) async fn wait_in_task(self) {
        let mut background = JoinSet::new();
        background.spawn_local(self.begins());
        background.join_next().await;
    }

    /// Completes when the member stops, on a dismissal, or when a drain has begun since [`Self::for_new_connection`].
    pub(crate) async fn begins(mut self) {
        // A dropped sender means that the member has stopped.
        tokio::select! {
            biased;
            _ = self.stopping.wait_for(|stopping| *stopping) => {}
            Some(()) = OptionFuture::from(self.dismissal.as_deref().map(Notify::notified)) => {}
            // The loop skips changes to false, which cancel a drain.
            () = async { while self.draining.changed().await.is_ok() && !*self.draining.borrow_and_update() {} } => {}
        }
    }
}

/// Polls a connection until it closes. On shutdown, it finishes active calls and accepts no new ones.
///
/// `advance` polls the connection, and `begin_shutdown` starts its graceful shutdown. Buffered output is sent after
/// each poll.
///
/// After a shutdown, remaining input is discarded, because closing a socket with unread bytes resets the connection
/// (RFC 1122, 4.2.2.13) and the client could lose responses in flight.
pub(super) async fn poll_until_closed<C, T, S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut C,
    mut advance: impl FnMut(&mut C, &mut Context<'_>) -> Poll<T>,
    begin_shutdown: impl FnOnce(&mut C),
    stream: &BufferedConnection<S>,
    shutdown: ShutdownSignal,
) -> T {
    let mut advance_and_send = |connection: &mut C, cx: &mut Context<'_>| {
        let outcome = advance(connection, cx);
        stream.send(cx);
        outcome
    };
    tokio::select! {
        biased;
        outcome = poll_fn(|cx| advance_and_send(connection, cx)) => return outcome,
        () = shutdown.wait_in_task() => {}
    }

    begin_shutdown(connection);
    let outcome = poll_fn(|cx| advance_and_send(connection, cx)).await;
    _ = tokio::time::timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut stream.clone(), &mut tokio::io::sink())).await;
    outcome
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::watch;

    use super::*;

    #[test]
    fn a_drain_closes_the_connections_that_were_open_when_it_began() {
        let (_stop, stopping) = watch::channel(false);
        let (drain, draining) = watch::channel(false);
        let worker = ShutdownSignal { stopping, draining, dismissal: None };

        let before = worker.for_new_connection();
        drain.send_replace(true);
        let during = worker.for_new_connection();

        assert!(before.begins().now_or_never().is_some());
        assert!(during.clone().begins().now_or_never().is_none());
        drain.send_replace(false);
        assert!(during.clone().begins().now_or_never().is_none());
        drain.send_replace(true);
        assert!(during.begins().now_or_never().is_some());
    }
}
