//! Serves inbound peer connections and passes their messages to Raft.

use std::{io, rc::Rc, time::Instant};

use bytes::BytesMut;
use conclave_net::connection_limits::Place;
use conclave_node::{
    peers::{
        admission::Admitted,
        handshake::{self, Purpose, Refusal},
    },
    runtime::stats::Stats,
    startup::join::JoinAnswer,
};
use conclave_proto::conclave::peer::v1::{self as pb, frame};
use conclave_replica::raft::message::{Message, PEER_PROTOCOL as PROTOCOL};
use tokio::{net::TcpStream, sync::mpsc, time::MissedTickBehavior};

use super::{
    convert::{self, may_come_from},
    join,
    listener::{Arrived, Wire},
    snapshot,
    start::{GREET_TIMEOUT, LOOK, Shell},
    stream::{self, ReadEnd, WriteEnd},
    wire::{self, MAGIC, Reader, WireError},
};

/// Serves connections from the listener until it closes.
pub(super) async fn serve_all(shell: Rc<Shell>, mut arrived: mpsc::Receiver<Arrived>) {
    while let Some(Arrived { wire, stranger }) = arrived.recv().await {
        let shell = Rc::clone(&shell);
        tokio::task::spawn_local(async move {
            let served = match Inbound::new(wire) {
                Ok(inbound) => serve(inbound, &shell, stranger).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = served {
                tracing::debug!(target: "conclave", %error, "incoming peer connection closed");
            }
        });
    }
}

async fn serve(mut inbound: Inbound, shell: &Shell, stranger: Place) -> Result<(), WireError> {
    let let_in = tokio::time::timeout(GREET_TIMEOUT, inbound.greet(shell));
    let Some((admitted, purpose)) = let_in.await.map_err(|_| WireError::Silence)?? else { return Ok(()) };
    // The connection is now bounded differently: only the newest per member and purpose is kept.
    drop(stranger);
    let outcome = {
        // A member may reconnect before this end has noticed that the old connection is dead.
        let turn = shell.turns.take(admitted.member(), purpose);
        tokio::select! {
            outcome = inbound.receive(shell, admitted, purpose) => outcome,
            () = turn.over() => Ok(()),
        }
    };
    let traffic = &shell.transport.outbox(admitted.member()).traffic;
    if !matches!(outcome, Ok(()) | Err(WireError::Closed | WireError::Io(_) | WireError::Silence)) {
        Stats::add(&traffic.receive_failures, 1);
        let member = format_args!("{:x}", admitted.member().0);
        tracing::warn!(target: "conclave", %member, error = ?outcome, "closed peer connection after invalid input");
    }
    outcome
}

/// A connection that another member opened.
struct Inbound {
    reader: Reader<ReadEnd>,
    write: WriteEnd,
}

impl Inbound {
    fn new(wire: Wire) -> io::Result<Self> {
        let (reader, write) = match wire {
            Wire::Plain(stream) => {
                let (read, write) = stream::plain(TcpStream::from_std(stream)?);
                (Reader::new(read), write)
            }
            Wire::Secure(mut stream, first) => {
                stream::adopt(stream.get_mut().0)?;
                let (read, write) = stream::secure(*stream);
                (Reader::begun(read, first), write)
            }
        };
        Ok(Self { reader, write })
    }

    /// Reads the hello and replies. Returns `None` if the connection was not admitted.
    async fn greet(&mut self, shell: &Shell) -> Result<Option<(Admitted, Purpose)>, WireError> {
        self.reader.magic().await?;
        let hello: pb::Hello = self.reader.hello().await?;
        if hello.purpose() == pb::Purpose::Join {
            self.answer_newcomer(shell, &hello).await?;
            return Ok(None);
        }
        let judged = match shell.gate.judge(&hello, shell.transport.last()) {
            Ok(judged) => judged,
            Err(error) => {
                tracing::error!(target: "conclave", %error, "rejected peer because its incarnation cannot be saved");
                return Ok(None);
            }
        };
        let mut out = BytesMut::from(&MAGIC[..]);
        wire::put(&mut out, &judged.reply);
        self.write.send(&out).await?;
        match judged.met {
            Ok((admitted, purpose, last)) => {
                shell.transport.offers(admitted.member(), last);
                if judged.moved {
                    shell.moved.notify_one();
                }
                // The member is up, so dial it without waiting for the backoff.
                shell.kick(admitted.member());
                Ok(Some((admitted, purpose)))
            }
            Err((member, refusal)) => {
                shell.say_refused(member, refusal);
                Ok(None)
            }
        }
    }

    /// Responds to a join request. The cluster decides on it, and no connection is admitted until the new member runs.
    async fn answer_newcomer(&mut self, shell: &Shell, hello: &pb::Hello) -> Result<(), WireError> {
        let judged = if hello.protocol == PROTOCOL { Ok(()) } else { Err(Refusal::Protocol) };
        let answer = match (judged, hello.join.clone().and_then(join::ask_in), shell.newcomers.get()) {
            (Ok(()), Some(ask), Some(answer)) => answer(ask).await,
            _ => JoinAnswer::Unavailable,
        };
        let me = shell.gate.me();
        let mut out = BytesMut::from(&MAGIC[..]);
        let reply = handshake::reply(me, shell.transport.last(), judged, None);
        wire::put(&mut out, &pb::HelloReply { join: Some(join::answer_out(answer)), ..reply });
        self.write.send(&out).await?;
        Ok(())
    }

    /// Forwards incoming messages until the connection ends.
    async fn receive(&mut self, shell: &Shell, from: Admitted, purpose: Purpose) -> Result<(), WireError> {
        if purpose == Purpose::Archive {
            return snapshot::take(shell, from, &mut self.reader, &mut self.write).await;
        }
        let outbox = shell.transport.outbox(from.member());
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard = Instant::now();
        let mut messages = Vec::new();
        loop {
            tokio::select! {
                frame = self.reader.frame() => {
                    if !shell.gate.is_current(from) {
                        return Ok(());
                    }
                    let mut next = Some(frame?);
                    while let Some(frame) = next {
                        self.take(frame, shell, from, &mut messages)?;
                        next = self.reader.ready_frame()?;
                    }
                    if !messages.is_empty() {
                        shell.transport.deliver(std::mem::take(&mut messages));
                    }
                }
                _ = looks.tick() => {
                    let received = self.reader.received();
                    if received > 0 {
                        heard = Instant::now();
                        Stats::add(&outbox.traffic.received_bytes, received);
                        // On a slow network a ping may queue behind megabytes, so treat any data as a ping.
                        self.pong(0)?;
                    } else if heard.elapsed() > shell.timing.receive_silence() {
                        return Err(WireError::Silence);
                    }
                }
            }
        }
    }

    fn take(
        &mut self,
        frame: frame::Kind,
        shell: &Shell,
        from: Admitted,
        messages: &mut Vec<Message>,
    ) -> Result<(), WireError> {
        match frame {
            frame::Kind::Messages(batch) => {
                for message in batch.messages {
                    let message = convert::message_in(message).ok_or(WireError::Unexpected("unknown message type"))?;
                    if !may_come_from(&message, from.member(), shell.gate.me().member) {
                        return Err(WireError::Unexpected("wrong sender or recipient"));
                    }
                    messages.push(message);
                }
                Ok(())
            }
            frame::Kind::Ping(ping) if ping.number > 0 => self.pong(ping.number),
            _ => Err(WireError::Unexpected("wrong frame type for this connection")),
        }
    }

    /// Sends a pong, best effort: a full buffer means that the peer has not read the earlier ones.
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
