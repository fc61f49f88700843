//! Serves inbound peer connections and passes their messages to Raft.
//!
//! A connection starts with a hello. The *guard* (`node::peers::guard`) checks that it comes from a member. The *gate*
//! (`node::peers::admission`) then validates it and records the peer's *incarnation*, the random number that identifies
//! its data directory. The peer sends messages and pings, and this end sends only pongs and the guard's rosters. Join
//! requests, challenges and snapshots have their own exchanges.

use std::{
    cell::Cell,
    io,
    pin::pin,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use conclave_net::connection_limits::ConnectionSlot;
use conclave_node::{
    peers::{
        admission::Admitted,
        handshake::{Purpose, Rejection},
        pass::PassKey,
    },
    runtime::stats::Stats,
};
use conclave_replica::raft::message::Message;
use conclave_storage::types::LogIndex;
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use tokio::{net::TcpStream, sync::mpsc};

use super::{
    challenge::SocketChallenger,
    convert::{self, is_valid_route},
    join,
    listener::{PeerConnection, Wire},
    snapshot,
    start::{HELLO_OR_JOIN_TIMEOUT, HELLO_TIMEOUT, POLL_INTERVAL, PeerContext, poll_ticker},
    stream::{self, ReadEnd, WriteEnd},
    wire::{self, NO_PING, Reader, WireError},
};

/// A *control* connection carries heartbeats and votes. It has stalled if it delivers no frame for this long. The peer
/// wakes once per [`POLL_INTERVAL`], and pings if a whole interval has passed since its last ping. A working connection
/// is therefore silent for at most two intervals.
pub(super) const STALLED_AFTER: Duration = POLL_INTERVAL.saturating_mul(3);

/// Serves connections from the listener until it closes.
pub(super) async fn serve_all(context: Rc<PeerContext>, mut arrived: mpsc::Receiver<PeerConnection>) {
    while let Some(PeerConnection { wire, slot }) = arrived.recv().await {
        let context = Rc::clone(&context);
        tokio::task::spawn_local(async move {
            let served = match Inbound::new(wire) {
                Ok(inbound) => serve(inbound, &context, slot).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = served {
                tracing::debug!(target: "conclave", %error, "incoming peer connection closed");
            }
        });
    }
}

/// Answers challenges for a member that has yet to join, and closes all other connections.
pub(super) async fn serve_challenges(key: PassKey, mut arrived: mpsc::Receiver<PeerConnection>) {
    while let Some(PeerConnection { wire, slot }) = arrived.recv().await {
        let key = key.clone();
        tokio::task::spawn_local(tokio::time::timeout(HELLO_TIMEOUT, async move {
            let _slot = slot;
            let mut inbound = Inbound::new(wire)?;
            let hello = inbound.read_hello().await?;
            if hello.purpose() == pb::Purpose::Challenge {
                inbound.reply(&key.answer(&hello)).await?;
            }
            Ok::<(), WireError>(())
        }));
    }
}

/// Serves one connection. `slot` counts it against the listener's limit for connections that are not yet admitted.
async fn serve(mut inbound: Inbound, context: &PeerContext, slot: ConnectionSlot) -> Result<(), WireError> {
    let handshaking = tokio::time::timeout(HELLO_OR_JOIN_TIMEOUT, inbound.handshake(context));
    let Some(caller) = handshaking.await.map_err(|_| WireError::TimedOut)?? else { return Ok(()) };
    let admitted = caller.admitted;

    // The connection is now bounded differently: only the newest per member and purpose is kept.
    drop(slot);
    let outcome = {
        // A member may reconnect before this end has noticed that the old connection is dead.
        let active = context.connections.register(admitted.member(), caller.purpose);
        tokio::select! {
            outcome = inbound.receive_guarded(context, caller) => outcome,
            () = active.superseded() => Ok(()),
        }
    };

    let traffic = &context.transport.outbox(admitted.member()).traffic;
    let was_input_invalid =
        !matches!(outcome, Ok(()) | Err(WireError::Closed | WireError::Io(_) | WireError::TimedOut));
    if was_input_invalid {
        Stats::add(&traffic.receive_failures, 1);
        let member = format_args!("{:x}", admitted.member().0);
        tracing::warn!(target: "conclave", %member, error = ?outcome, "closed peer connection after invalid input");
    }
    outcome
}

/// The other end of an admitted connection.
struct Caller {
    admitted: Admitted,
    purpose: Purpose,
    /// The caller's pass, if it was admitted without proof.
    unchecked_pass: Option<Bytes>,
}

/// A connection that another member opened.
struct Inbound {
    reader: Reader<ReadEnd>,
    write: WriteEnd,
    /// A ping was answered in the current [`POLL_INTERVAL`].
    has_answered_ping: bool,
}

impl Inbound {
    fn new(wire: Wire) -> io::Result<Self> {
        let (reader, write) = match wire {
            Wire::Plain(stream) => {
                let (read, write) = stream::plain(TcpStream::from_std(stream)?);
                (Reader::new(read), write)
            }
            Wire::Secure(mut stream, first) => {
                // The listener did the TLS handshake on its own thread, and has already read the bytes in `first`.
                stream::move_to_this_runtime(stream.get_mut().0)?;
                let (read, write) = stream::secure(*stream);
                (Reader::with_buffered(read, first), write)
            }
        };
        Ok(Self { reader, write, has_answered_ping: false })
    }

    async fn read_hello(&mut self) -> Result<pb::Hello, WireError> {
        self.reader.magic().await?;
        self.reader.hello().await
    }

    async fn reply(&mut self, reply: &pb::HelloReply) -> Result<(), WireError> {
        Ok(self.write.send(&wire::opening(reply)).await?)
    }

    /// Reads the hello and replies. Returns `None` if the connection was not admitted.
    async fn handshake(&mut self, context: &PeerContext) -> Result<Option<Caller>, WireError> {
        let hello = self.read_hello().await?;
        let reply = match hello.purpose() {
            pb::Purpose::Challenge => context.guard.key().answer(&hello),
            // The cluster decides on the request, and no connection is admitted until the new member runs.
            pb::Purpose::Join => join::answer(context, hello).await,
            _ => return self.admit(context, hello).await,
        };
        self.reply(&reply).await?;
        Ok(None)
    }

    /// Passes a member's hello through the guard and the gate, and replies.
    async fn admit(&mut self, context: &PeerContext, hello: pb::Hello) -> Result<Option<Caller>, WireError> {
        let PeerContext { guard, gate, transport, tls, .. } = context;
        let (decision, unchecked_pass) = match guard.admit(&SocketChallenger(tls), gate, transport, hello).await {
            Ok(outcome) => outcome,
            Err(error) => {
                tracing::error!(target: "conclave", %error, "rejected peer because its incarnation cannot be saved");
                return Ok(None);
            }
        };
        self.reply(&decision.reply).await?;

        match decision.admitted {
            Ok((admitted, purpose, peer_last_index)) => {
                context.transport.peer_log_ends_at(admitted.member(), peer_last_index);
                // If the hello advertised new addresses, wake the task that updates the dialers.
                if decision.moved {
                    context.addresses_changed.notify_one();
                }
                // The member is up, so dial it without waiting for the backoff.
                context.request_redial(admitted.member());
                Ok(Some(Caller { admitted, purpose, unchecked_pass }))
            }
            Err((member, rejection)) => {
                context.log_rejection(member, rejection);
                Ok(None)
            }
        }
    }

    /// Runs [`Self::receive`]. If the guard is turned on meanwhile, reading pauses until the caller's pass is confirmed,
    /// so that a real member loses no message.
    async fn receive_guarded(&mut self, context: &PeerContext, caller: Caller) -> Result<(), WireError> {
        let is_proven = Cell::new(caller.unchecked_pass.is_none());
        let mut receiving = pin!(self.receive(context, caller.admitted, caller.purpose, &is_proven));
        if let Some(pass) = caller.unchecked_pass {
            tokio::select! {
                biased;
                () = context.guard.until_on() => {}
                outcome = &mut receiving => return outcome,
            }
            if !context.guard.confirm(&SocketChallenger(&context.tls), caller.admitted.member(), &pass).await {
                context.log_rejection(caller.admitted.member(), Rejection::Unproven);
                return Ok(());
            }
            is_proven.set(true);
        }
        receiving.await
    }

    /// Forwards incoming messages until the connection ends.
    ///
    /// Two times are tracked. Any byte advances `last_received`, so that a large frame on a slow network does not cause
    /// the idle timeout. Only a complete frame advances `last_frame`, which detects a stall.
    async fn receive(
        &mut self,
        context: &PeerContext,
        from: Admitted,
        purpose: Purpose,
        is_proven: &Cell<bool>,
    ) -> Result<(), WireError> {
        if purpose == Purpose::Snapshot {
            return snapshot::receive(context, from, &mut self.reader, &mut self.write).await;
        }

        let outbox = context.transport.outbox(from.member());
        let mut ticker = poll_ticker();
        let mut last_received = Instant::now();
        let mut last_frame = Instant::now();
        let mut messages = Vec::new();
        let mut sent_roster = None;
        let mut has_confirmed_roster = false;
        loop {
            tokio::select! {
                frame = self.reader.frame() => {
                    // Around its first start, this member records which data directories created the cluster. A peer
                    // that was admitted before that record changed may need to be validated again. Closing the
                    // connection makes it dial again and repeat the handshake.
                    if !context.gate.is_current(from) {
                        return Ok(());
                    }

                    // Handle all buffered frames, so that Raft is woken only once for them.
                    let mut next = Some(frame?);
                    while let Some(frame) = next {
                        self.handle_frame(frame, context, from, &mut messages)?;
                        next = self.reader.ready_frame()?;
                    }

                    // After a stall, these messages may have been in transit for a whole partition. Tell Raft before
                    // delivering them, so that it does not mistake an old vote request for a current one.
                    let now = Instant::now();
                    if purpose == Purpose::Control && now - last_frame > STALLED_AFTER {
                        context.transport.connection_resumed();
                    }
                    last_frame = now;

                    if !messages.is_empty() {
                        context.transport.deliver(std::mem::take(&mut messages));
                    }
                }
                _ = ticker.tick() => {
                    if purpose == Purpose::Control && is_proven.get() {
                        self.send_roster(context, &mut sent_roster).await?;
                    }
                    let received = self.reader.take_received_bytes();
                    let has_answered_ping = std::mem::take(&mut self.has_answered_ping);
                    if received > 0 {
                        last_received = Instant::now();
                        Stats::add(&outbox.traffic.received_bytes, received);
                        // On a slow network a ping may queue behind megabytes, so treat any data as a ping. The
                        // first such pong also tells the peer that no roster is outstanding.
                        if !has_answered_ping || !has_confirmed_roster {
                            self.pong(NO_PING)?;
                            has_confirmed_roster = is_proven.get();
                        }
                    } else if last_received.elapsed() > context.timing.receive_idle_timeout() {
                        return Err(WireError::TimedOut);
                    }
                }
            }
        }
    }

    /// Sends the guard's roster if it is newer than the one whose index is in `sent`.
    async fn send_roster(&mut self, context: &PeerContext, sent: &mut Option<LogIndex>) -> Result<(), WireError> {
        let Some(roster) = context.guard.roster().filter(|roster| Some(roster.index) > *sent) else { return Ok(()) };
        *sent = Some(roster.index);

        let mut out = BytesMut::new();
        wire::put_kind(&mut out, frame::Kind::Roster(convert::roster_to_proto(roster)));
        let sending = tokio::time::timeout(context.timing.write, self.write.send(&out));
        Ok(sending.await.map_err(|_| WireError::TimedOut)??)
    }

    /// Answers a ping, or adds the frame's messages to `messages`.
    fn handle_frame(
        &mut self,
        frame: frame::Kind,
        context: &PeerContext,
        from: Admitted,
        messages: &mut Vec<Message>,
    ) -> Result<(), WireError> {
        match frame {
            frame::Kind::Messages(batch) => {
                for message in batch.messages {
                    let message =
                        convert::message_from_proto(message).ok_or(WireError::Unexpected("unknown message type"))?;
                    if !is_valid_route(&message, from.member(), context.gate.identity().member) {
                        return Err(WireError::Unexpected("wrong sender or recipient"));
                    }
                    messages.push(message);
                }
                Ok(())
            }
            frame::Kind::Ping(ping) if ping.number != NO_PING => {
                self.has_answered_ping = true;
                self.pong(ping.number)
            }
            _ => Err(WireError::Unexpected("wrong frame type for this connection")),
        }
    }

    /// Sends a pong, best effort: a full buffer means that the peer has not read the earlier ones. A partial write
    /// ends the connection, because the peer could not parse anything after half a frame.
    fn pong(&mut self, number: u64) -> Result<(), WireError> {
        let mut out = BytesMut::with_capacity(32);
        wire::put_kind(&mut out, frame::Kind::Pong(pb::Pong { number }));
        match self.write.try_write(&out) {
            Ok(written) if written == out.len() => Ok(()),
            Ok(_) => Err(WireError::Unexpected("the peer is not reading responses")),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
