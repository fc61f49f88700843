//! Snapshot connections. Relays frames both ways between a socket and a `node` pipe until either closes.
//!
//! The transfer logic is at the other end of each pipe, so a thread that reads or syncs the disk there never delays
//! responses to pings.

use std::{rc::Rc, time::Instant};

use bytes::BytesMut;
use conclave_node::{
    peers::{admission::Admitted, handshake::Purpose, transport::Lane},
    runtime::stats::Stats,
    snapshot::pipe::Taking,
};
use conclave_proto::conclave::peer::v1::{self as pb, frame};
use tokio::{sync::mpsc, time::MissedTickBehavior};

use super::{
    convert,
    dial::{self, Target},
    start::{LOOK, Shell},
    stream::{ReadEnd, WriteEnd},
    wire::{self, Reader, WireError},
};

/// Connects the pipes that node opens, each in a task of its own.
pub(super) async fn connect_all(shell: Rc<Shell>, mut opened: mpsc::Receiver<Taking>) {
    while let Some(pipe) = opened.recv().await {
        let shell = Rc::clone(&shell);
        tokio::task::spawn_local(async move {
            let Some(target) = shell.target(pipe.member()) else { return };
            let member = format_args!("{:x}", target.member.0);
            // Dropping the pipe notifies `node`, which opens another if needed.
            if let Err(error) = give(&shell, &target, pipe).await {
                tracing::warn!(target: "conclave", %member, %error, "snapshot connection closed");
            }
        });
    }
}

/// Runs the sending side of a snapshot transfer.
async fn give(shell: &Shell, target: &Target, pipe: Taking) -> Result<(), dial::DialError> {
    let mut last = None;
    let urls = target.urls.borrow().clone();
    for url in urls {
        match dial::open(shell, target, &url, Purpose::Archive).await {
            Ok((_, reader, write)) => return Ok(send(shell, target, reader, write, pipe).await?),
            Err(error) => last = Some(error),
        }
    }
    last.map_or(Ok(()), Err)
}

async fn send(
    shell: &Shell,
    target: &Target,
    mut reader: Reader<ReadEnd>,
    mut write: WriteEnd,
    mut pipe: Taking,
) -> Result<(), WireError> {
    let outbox = shell.transport.outbox(target.member);
    let (answers, frames) = pipe.split();
    // Both loops end with the connection, and one of them with the pipe.
    let writing = async {
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut out = BytesMut::new();
        let mut number = 0;
        loop {
            tokio::select! {
                frame = frames.recv() => match frame {
                    Some(frame) => wire::put_kind(&mut out, convert::to_receiver_out(frame)),
                    None => return Ok(()),
                },
                _ = looks.tick() => {
                    number += 1;
                    wire::put_kind(&mut out, frame::Kind::Ping(pb::Ping { number }));
                }
            }
            write.send(&out).await?;
            Stats::add(&outbox.traffic.sent_bytes, out.len() as u64);
            out.clear();
        }
    };
    let reading = async {
        let silence = shell.timing.send_silence(Lane::Append);
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard = Instant::now();
        loop {
            tokio::select! {
                frame = reader.frame() => match frame? {
                    frame::Kind::Pong(_) => {}
                    frame::Kind::ArchiveAnswer(answer) => {
                        let answer = convert::to_sender_in(&answer).ok_or(WireError::Unexpected("unknown response"))?;
                        if answers.try_send(answer).is_err() {
                            return Err(WireError::Unexpected("more responses than chunks"));
                        }
                    }
                    _ => return Err(WireError::Unexpected("expected a response frame")),
                },
                _ = looks.tick() => {
                    if reader.received() > 0 {
                        heard = Instant::now();
                    } else if heard.elapsed() > silence {
                        return Err(WireError::Silence);
                    }
                }
            }
        }
    };
    tokio::select! {
        outcome = writing => outcome,
        outcome = reading => outcome,
    }
}

/// Runs the receiving side of a snapshot transfer on an admitted connection.
pub(super) async fn take(
    shell: &Shell,
    from: Admitted,
    reader: &mut Reader<ReadEnd>,
    write: &mut WriteEnd,
) -> Result<(), WireError> {
    // If `node` does not accept the pipe, close the connection. The sender retries later.
    let Some(mut pipe) = shell.transport.accept_pipe(from.member()) else { return Ok(()) };
    let outbox = shell.transport.outbox(from.member());
    let (frames, answers) = pipe.split();
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut heard = Instant::now();
    let mut out = BytesMut::new();
    loop {
        tokio::select! {
            frame = reader.frame() => match frame? {
                frame::Kind::Ping(ping) => wire::put_kind(&mut out, frame::Kind::Pong(pb::Pong { number: ping.number })),
                other => {
                    let frame = convert::to_receiver_in(other)
                        .ok_or(WireError::Unexpected("expected a snapshot frame"))?;
                    match frames.try_send(frame) {
                        Ok(()) => {}
                        Err(mpsc::error::TrySendError::Full(_)) => {
                            return Err(WireError::Unexpected("more chunks than requested"));
                        }
                        Err(mpsc::error::TrySendError::Closed(_)) => {
                            // `node` has closed the pipe. Send its remaining responses.
                            while let Ok(answer) = answers.try_recv() {
                                wire::put_kind(&mut out, convert::to_sender_out(answer));
                            }
                            write.send(&out).await?;
                            return Ok(());
                        }
                    }
                }
            },
            answer = answers.recv() => match answer {
                Some(answer) => wire::put_kind(&mut out, convert::to_sender_out(answer)),
                None => return Ok(()),
            },
            _ = looks.tick() => {
                let received = reader.received();
                if received > 0 {
                    heard = Instant::now();
                    Stats::add(&outbox.traffic.received_bytes, received);
                    wire::put_kind(&mut out, frame::Kind::Pong(pb::Pong { number: 0 }));
                } else if heard.elapsed() > shell.timing.receive_silence() {
                    return Err(WireError::Silence);
                }
            }
        }
        if !out.is_empty() {
            write.send(&out).await?;
            out.clear();
        }
    }
}
