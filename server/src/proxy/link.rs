//! The gRPC proxy's HTTP/2 connections to one member, called *links*.
//!
//! The calls of all clients share a link, so no call may wait for another. A call therefore starts only with a [`Slot`]
//! on a link that has a free stream, and a link's window has room for the windows of all its streams.

use std::{
    cell::{Cell, RefCell},
    future::pending,
    rc::{Rc, Weak},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use h2::{
    Ping, PingPong, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use http::Request;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Notify,
    time::{sleep, timeout},
};

use super::member::Member;

/// The most that a member sends on one call before the call's reader has taken it.
pub(super) const STREAM_WINDOW: u32 = 256 << 10;
/// The most calls on one link, if its member allows as many.
pub(super) const MAX_CALLS: u32 = 4_096;
/// Unread streams can fill about half of this.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
const MAX_LINKS: usize = 1_024;
const MAX_HEADER_BYTES: u32 = 16 << 10;
/// A link is *congested* once a request has waited this long for the member's window.
pub(super) const CONGESTION_TIME: Duration = Duration::from_millis(500);

/// Keepalive settings for detecting unresponsive members.
#[derive(Clone, Copy, Debug)]
pub struct Pings {
    pub interval: Duration,
    pub timeout: Duration,
    /// Also ping when no call is active.
    pub when_idle: bool,
}

/// The open links to one member.
#[derive(Default)]
pub(super) struct Links(RefCell<Vec<Rc<Link>>>);

pub(super) struct Link {
    sender: SendRequest<Bytes>,
    calls: Cell<usize>,
    congested: Notify,
    congested_at: Cell<Instant>,
}

/// One stream of a link, until this is dropped.
pub(super) struct Slot(Rc<Link>);

impl Links {
    pub(super) fn free_slot(&self) -> Option<Slot> {
        let mut links = self.0.borrow_mut();
        links.retain(|link| link.accepts_calls());

        let link = links.iter().find(|link| link.has_free_stream())?;
        link.calls.update(|calls| calls + 1);
        Some(Slot(Rc::clone(link)))
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.borrow().len() >= MAX_LINKS
    }
}

/// Adds a link over `stream` to the member's links. It runs until it fails or the member is abandoned.
pub(super) async fn open(
    member: &Rc<Member>,
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    pings: Option<Pings>,
) -> Result<(), String> {
    let mut builder = Builder::new();
    builder.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    builder.max_header_list_size(MAX_HEADER_BYTES).enable_push(false);
    // When a client with many calls leaves, their late frames must not count as errors of the member.
    builder.max_concurrent_reset_streams(MAX_CALLS as usize).max_local_error_reset_streams(None);
    let (sender, mut connection) = builder.handshake(stream).await.map_err(|error| error.to_string())?;

    // The member's settings, with its limit on streams, arrive before its answer to a ping.
    let mut ping_pong = connection.ping_pong().expect("a new connection has its ping handle");
    tokio::select! {
        biased;
        closed = &mut connection => {
            return Err(closed.map_or_else(|error| error.to_string(), |()| "connection closed".to_owned()));
        }
        pong = ping_pong.ping(Ping::opaque()) => pong.map_err(|error| error.to_string())?,
    };

    let link = Rc::new(Link {
        sender,
        calls: Cell::new(0),
        congested: Notify::new(),
        congested_at: Cell::new(Instant::now()),
    });
    let silence = until_ping_fails(ping_pong, pings, Rc::downgrade(&link));
    member.links.0.borrow_mut().push(link);

    let member = Rc::clone(member);
    tokio::task::spawn_local(async move {
        tokio::select! {
            biased;
            closed = connection => tracing::debug!(target: "conclave", ?closed, "connection to member closed"),
            () = silence => tracing::debug!(target: "conclave", "member did not answer a ping"),
            () = member.abandoned() => {}
        }
    });
    Ok(())
}

async fn until_ping_fails(mut ping_pong: PingPong, pings: Option<Pings>, link: Weak<Link>) {
    let Some(pings) = pings else { return pending().await };
    loop {
        sleep(pings.interval).await;
        let is_due = pings.when_idle || link.upgrade().is_some_and(|link| link.calls.get() > 0);
        if is_due && !matches!(timeout(pings.timeout, ping_pong.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}

impl Link {
    /// False once the connection has failed, or the member has announced that it will close it.
    fn accepts_calls(&self) -> bool {
        let readiness = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        !matches!(readiness, Poll::Ready(Err(_)))
    }

    fn has_free_stream(&self) -> bool {
        self.calls.get() < self.sender.current_max_send_streams().min(MAX_CALLS as usize)
    }

    /// Wakes the calls in [`Self::congested`], at most once per [`CONGESTION_TIME`].
    pub(super) fn report_congestion(&self) {
        if self.congested_at.get().elapsed() >= CONGESTION_TIME {
            self.congested_at.set(Instant::now());
            self.congested.notify_waiters();
        }
    }

    pub(super) async fn congested(&self) {
        self.congested.notified().await;
    }
}

impl Slot {
    /// Starts the call. After an error, nothing was sent.
    pub(super) fn start(&self, head: Request<()>) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
        self.0.sender.clone().send_request(head, /* end_of_stream */ false)
    }

    pub(super) fn link(&self) -> Rc<Link> {
        Rc::clone(&self.0)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.calls.update(|calls| calls - 1);
    }
}
