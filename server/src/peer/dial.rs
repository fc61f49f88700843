//! Outbound peer connections. Each sends the messages of one outbox lane.
//!
//! The outbox for a peer has two *lanes*: a queue for urgent messages such as heartbeats, and one for log entries.
//! [`keep_connected`] runs once per peer and lane, and repeats these steps:
//!
//! 1. Open a socket, with TLS if the URL asks for it ([`connect_stream`]).
//! 2. Exchange hellos ([`handshake`]). On each end, the *gate* (`node::peers::admission`) validates the other member
//!    and records its *incarnation*, the random number that identifies its data directory.
//! 3. Write messages and pings, and read pongs, until the connection fails. Then back off.

use std::{
    cell::RefCell,
    io::ErrorKind,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use conclave_net::{tls::Dialer, url::Endpoint};
use conclave_node::{
    peers::{
        admission::{Admitted, HandshakeFailure},
        bootstrap::GRACE_PERIOD,
        handshake::{Purpose, Rejection},
        transport::{Lane, Outbox},
    },
    runtime::stats::Stats,
};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use rand::RngExt;

use super::{
    BATCH_BYTES, convert,
    start::{HELLO_TIMEOUT, POLL_INTERVAL, PeerContext, poll_ticker},
    stream::{self, ReadEnd, WriteEnd},
    wire::{self, NO_PING, Reader, WireError},
};

/// Minimum and maximum reconnect backoff. A member that returns is dialed within one election timeout (a second).
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// A connection that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// A member to dial.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) member: MemberId,
    /// The member's current addresses. They may change while it is being dialed.
    pub(super) urls: Rc<RefCell<Vec<String>>>,
}

impl Target {
    /// Returns the address for this attempt, in round-robin order, or `None` if the member has none.
    fn url(&self, attempt: usize) -> Option<String> {
        let urls = self.urls.borrow();
        urls.get(attempt.checked_rem(urls.len())?).cloned()
    }
}

/// Why a connection could not be made, or ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("{0}")]
    Address(String),
    #[error("cannot connect to {url}: {source}")]
    Connect { url: String, source: std::io::Error },
    #[error("the connection closed during the handshake: {0}")]
    HungUp(WireError),
    #[error("the peer rejected this member: {}", .0.text())]
    RejectedByPeer(Rejection),
    #[error("this member rejected the peer: {}", .0.text())]
    Rejected(Rejection),
    #[error("authentication is on, and {0} is not the peer's address in the member list")]
    Untrusted(String),
    #[error("cannot save the peer's incarnation: {0}")]
    Disk(std::io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
}

impl DialError {
    /// The peer rejected this member's certificate.
    fn is_certificate_alert(&self) -> bool {
        let (Self::Connect { source, .. } | Self::HungUp(WireError::Io(source))) = self else { return false };
        conclave_net::tls::is_certificate_alert(source)
    }

    /// Returns whether the address answered with a TLS error or in another protocol.
    fn is_unreadable_answer(&self) -> bool {
        match self {
            Self::Connect { source, .. } | Self::HungUp(WireError::Io(source)) => {
                source.kind() == ErrorKind::InvalidData
            }
            Self::Wire(error) => !matches!(error, WireError::Io(_) | WireError::Closed | WireError::TimedOut),
            _ => false,
        }
    }

    /// Returns whether the connection was refused, or closed without a response as by a proxy with no backend.
    fn is_connection_refused(&self) -> bool {
        match self {
            Self::Connect { source, .. } => source.kind() == ErrorKind::ConnectionRefused,
            Self::HungUp(_) => true,
            _ => false,
        }
    }
}

/// Keeps one lane to a member connected for as long as the future is polled.
pub(super) async fn keep_connected(context: Rc<PeerContext>, target: Target, lane: Lane) {
    let outbox = context.transport.outbox(target.member);
    let mut backoff = MIN_BACKOFF;
    let mut logged_error = String::new();
    let mut last_unreadable_answer = None;
    for attempt in 0_usize.. {
        let started = Instant::now();
        let outcome = match target.url(attempt) {
            Some(url) => {
                let sending = connect_and_send(&context, &target, &url, lane, &outbox, &mut logged_error);
                while_allowed(&context, &target, &url, sending).await
            }
            None => Err(DialError::Address("the peer has no known address".to_owned())),
        };
        // Without an error, the connection ended only to repeat its handshake, which needs no backoff.
        let Err(error) = outcome else { continue };

        if error.is_connection_refused() {
            context.transport.connection_refused(target.member);
        }

        // On its first start, a member may go ahead without peers that are down. A peer that answers with a TLS error
        // or in another protocol is not down, and may hold the cluster's data. Reporting it as *unidentified* makes the
        // start wait for it. A rejection needs no such report, because the gate has read that reply.
        if !matches!(error, DialError::Rejected(_) | DialError::RejectedByPeer(_)) {
            if error.is_unreadable_answer() {
                last_unreadable_answer = Some(Instant::now());
            }
            // A reset can overtake a TLS alert, so one attempt without an answer does not show that the peer is gone.
            // An answer counts for `GRACE_PERIOD`, the time that a first start waits for all initial members.
            let answered_recently = last_unreadable_answer.is_some_and(|at| at.elapsed() < GRACE_PERIOD);
            context.gate.set_unidentified(target.member, answered_recently);
        }

        // Log only when the error changes: a member may be down for days.
        let mut text = error.to_string();
        if error.is_certificate_alert() {
            // Go's wording, which runbooks search for.
            text = format!("remote error: tls: bad certificate ({text})");
        }
        if text != logged_error {
            let member = format_args!("{:x}", target.member.0);
            tracing::warn!(target: "conclave", %member, ?lane, error = text, "cannot connect to peer");
            if matches!(error, DialError::RejectedByPeer(Rejection::Cluster)) {
                tracing::error!(
                    target: "conclave", %member,
                    "a peer's address belongs to another cluster; if that cluster was recovered or restored from this \
                     one, stop this member now, or clients will see two histories"
                );
            }
            logged_error = text;
        }

        backoff = if started.elapsed() > STABLE_AFTER { MIN_BACKOFF } else { (backoff * 2).min(MAX_BACKOFF) };
        // Add jitter so that members do not reconnect simultaneously.
        let delay = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            // The peer has connected to this member, so it is up, and the rest of the backoff is skipped.
            () = context.redial_requested(target.member, lane) => {}
        }
    }
}

/// Runs a connection to `url` until it ends, or the guard forbids that address.
pub(super) async fn while_allowed<T>(
    context: &PeerContext,
    target: &Target,
    url: &str,
    connection: impl Future<Output = Result<T, DialError>>,
) -> Result<T, DialError> {
    tokio::select! {
        biased;
        () = context.guard.until_forbidden(target.member, url) => Err(DialError::Untrusted(url.to_owned())),
        outcome = connection => outcome,
    }
}

/// Runs one connection to its end. Returns `Ok` if the handshake must be repeated (see [`write_messages`]).
///
/// Clears `logged_error` once connected, so that the next failure is logged even if it repeats the last one.
async fn connect_and_send(
    context: &PeerContext,
    target: &Target,
    url: &str,
    lane: Lane,
    outbox: &Arc<Outbox>,
    logged_error: &mut String,
) -> Result<(), DialError> {
    let purpose = match lane {
        Lane::Control => Purpose::Control,
        Lane::Append => Purpose::Append,
    };
    let (peer, mut reader, mut write) = connect_and_handshake(context, target, url, purpose).await?;
    let member = format_args!("{:x}", target.member.0);
    tracing::info!(target: "conclave", %member, url, ?lane, "connected to peer");
    logged_error.clear();

    outbox.open(lane);
    let open = OpenLane { context, peer, outbox, lane, url, opened: Instant::now() };
    tokio::select! {
        outcome = write_messages(&open, &mut write) => outcome?,
        outcome = read_pongs(&open, &mut reader) => outcome?,
    }
    Ok(())
}

/// Opens a connection and completes the handshake, in which each end admits the other.
pub(super) async fn connect_and_handshake(
    context: &PeerContext,
    target: &Target,
    url: &str,
    purpose: Purpose,
) -> Result<(Admitted, Reader<ReadEnd>, WriteEnd), DialError> {
    let (read, mut write) = connect_stream(&context.tls, url).await?;
    let mut reader = Reader::new(read);
    let admission = handshake(context, target, url, purpose, &mut reader, &mut write);
    let peer = tokio::time::timeout(HELLO_TIMEOUT, admission).await.map_err(|_| WireError::TimedOut)??;
    Ok((peer, reader, write))
}

/// A guard that closes an open lane on drop, which discards its queued messages and reports the loss to Raft. The lane
/// must close even if the dialing future is dropped, because opening a lane that is still open panics.
struct OpenLane<'a> {
    context: &'a PeerContext,
    peer: Admitted,
    outbox: &'a Arc<Outbox>,
    lane: Lane,
    url: &'a str,
    /// A ping's number is the microseconds since then. Its pong thus gives the round trip, even after further pings.
    opened: Instant,
}

impl Drop for OpenLane<'_> {
    fn drop(&mut self) {
        self.context.transport.close(self.outbox, self.lane);
    }
}

/// Opens the TCP or Unix socket that `url` names, with TLS if its scheme asks for it. Sends no hello.
pub(super) async fn connect_stream(tls: &Dialer, url: &str) -> Result<(ReadEnd, WriteEnd), DialError> {
    let parsed = Endpoint::parse(url).map_err(|error| DialError::Address(error.to_string()))?;
    let failed = |source| DialError::Connect { url: url.to_owned(), source };
    let stream = super::socket::connect(tls.local(), &parsed).await.map_err(failed)?;
    if !parsed.tls() {
        return Ok(stream::plain(stream));
    }

    let host = parsed.server_name();
    let handshake = tokio::time::timeout(HELLO_TIMEOUT, tls.connect(&host, stream));
    match handshake.await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(stream) => Ok(stream::secure(stream)),
        Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            Err(DialError::HungUp(error.into()))
        }
        Err(error) => Err(failed(error)),
    }
}

/// Sends one hello on a connection of its own, and returns the reply or the reason why there is none.
pub(super) async fn ask(
    tls: &Dialer,
    url: &str,
    hello: &pb::Hello,
    timeout: Duration,
) -> Result<pb::HelloReply, String> {
    let exchange = async {
        let (read, mut write) = connect_stream(tls, url).await?;
        write.send(&wire::opening(hello)).await.map_err(WireError::from)?;
        let mut reader = Reader::new(read);
        reader.magic().await?;
        Ok::<pb::HelloReply, DialError>(reader.hello().await?)
    };
    let reply = tokio::time::timeout(timeout, exchange).await.map_err(|_| format!("{url} does not respond"))?;
    reply.map_err(|error| format!("{url}: {error}"))
}

/// Sends a hello and validates the reply.
async fn handshake(
    context: &PeerContext,
    target: &Target,
    url: &str,
    purpose: Purpose,
    reader: &mut Reader<ReadEnd>,
    write: &mut WriteEnd,
) -> Result<Admitted, DialError> {
    let own_last_index = context.transport.last();
    let pass = context.guard.pass_for(target.member, url);
    let hello = pb::Hello { pass, ..context.gate.hello(target.member, purpose, own_last_index) };
    write.send(&wire::opening(&hello)).await.map_err(|error| DialError::HungUp(error.into()))?;

    reader.magic().await.map_err(|error| match error {
        WireError::Io(_) | WireError::Closed => DialError::HungUp(error),
        error => error.into(),
    })?;
    let reply: pb::HelloReply = reader.hello().await?;
    let validated = context.gate.validate_reply(target.member, &reply);
    let (admitted, peer_last_index) = validated.map_err(|failure| match failure {
        HandshakeFailure::Rejected(rejection) => DialError::Rejected(rejection),
        HandshakeFailure::RejectedByPeer(rejection) => DialError::RejectedByPeer(rejection),
        // The peer knows this member under another incarnation, so the data directory was wiped or replaced.
        HandshakeFailure::Emptied { known } => {
            context.record_emptied(target.member, known);
            DialError::RejectedByPeer(Rejection::Incarnation)
        }
        HandshakeFailure::Removed => {
            context.record_removed(target.member);
            DialError::RejectedByPeer(Rejection::Removed)
        }
        HandshakeFailure::Disk(error) => DialError::Disk(error),
    })?;

    context.record_accepted(admitted.member());
    context.transport.peer_log_ends_at(admitted.member(), peer_last_index);
    Ok(admitted)
}

/// Writes the lane's messages and pings until a write fails or the handshake must be repeated.
///
/// A handshake becomes outdated only around a first start, when this member changes its record of which data
/// directories created the cluster (`Gate::is_current`).
async fn write_messages(open: &OpenLane<'_>, write: &mut WriteEnd) -> Result<(), WireError> {
    let mut ticker = poll_ticker();
    let mut messages = Vec::new();
    let mut out = BytesMut::with_capacity(BATCH_BYTES);
    let mut last_ping = Duration::ZERO;
    loop {
        tokio::select! {
            () = open.outbox.arrived(open.lane) => {}
            _ = ticker.tick() => {}
        }
        loop {
            let has_messages = open.outbox.take(open.lane, BATCH_BYTES, &mut messages);
            let age = open.opened.elapsed();
            let is_ping_due = age >= last_ping + POLL_INTERVAL;
            if !has_messages && !is_ping_due {
                break;
            }
            if !open.context.gate.is_current(open.peer) {
                return Ok(());
            }

            if is_ping_due {
                last_ping = age;
                let number = age.as_micros() as u64;
                wire::put_kind(&mut out, frame::Kind::Ping(pb::Ping { number }));
            }
            wire::put_messages(&mut out, &mut messages);
            write.send(&out).await?;
            Stats::add(&open.outbox.traffic.sent_bytes, out.len() as u64);
            out.clear();
            // Release the memory used by a large message.
            if out.capacity() > 8 * BATCH_BYTES {
                out = BytesMut::with_capacity(BATCH_BYTES);
            }
        }
    }
}

/// Reads pongs and rosters, and records the round-trip time. Fails if no byte arrives within the lane's idle timeout.
async fn read_pongs(open: &OpenLane<'_>, reader: &mut Reader<ReadEnd>) -> Result<(), WireError> {
    let idle_timeout = open.context.timing.send_idle_timeout(open.lane);
    let mut ticker = poll_ticker();
    let mut last_received = Instant::now();
    let guard = &open.context.guard;
    let carries_rosters = open.lane == Lane::Control && guard.trusts(open.peer.member(), open.url);
    loop {
        tokio::select! {
            frame = reader.frame() => match frame? {
                frame::Kind::Roster(roster) => {
                    if carries_rosters {
                        guard.learn(convert::roster_from_proto(roster));
                    }
                }
                // The peer sends this for any data, to show that the connection is alive. Any roster precedes it.
                frame::Kind::Pong(pb::Pong { number: NO_PING }) => {
                    if carries_rosters {
                        guard.settle();
                    }
                }
                frame::Kind::Pong(pb::Pong { number }) => {
                    let elapsed = open.opened.elapsed().saturating_sub(Duration::from_micros(number));
                    open.outbox.traffic.round_trip(elapsed);
                }
                _ => return Err(WireError::Unexpected("expected a pong frame")),
            },
            _ = ticker.tick() => {
                if reader.take_received_bytes() > 0 {
                    last_received = Instant::now();
                } else if last_received.elapsed() > idle_timeout {
                    return Err(WireError::TimedOut);
                }
            }
        }
    }
}
