//! Carries a snapshot from one member to another, on a connection of its own.
//!
//! The `node` crate reads and installs snapshots on its own threads, so that disk waits never delay responses to pings.
//! It talks to this module through a *pipe*: a pair of channels, for snapshot frames and for the responses to them.
//! This module relays both between the pipe and the socket, until either closes.
//!
//! - On the sending member, `node` opens a pipe, and [`connect_all`] dials the recipient. This module stands in for the
//!   remote receiver, so it holds the pipe's `ReceiverEnd`.
//! - On the receiving member, [`receive`] gets the connection after its handshake, and opens a pipe to `node`.
//!
//! The peer's `outbox` is used here only for its traffic counters.

use std::{rc::Rc, time::Instant};

use bytes::BytesMut;
use conclave_node::{
    peers::{admission::Admitted, handshake::Purpose, transport::Lane},
    runtime::stats::Stats,
    snapshot::pipe::ReceiverEnd,
};
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use tokio::sync::mpsc;

use super::{
    convert,
    dial::{self, Target},
    start::{PeerContext, poll_ticker},
    stream::{ReadEnd, WriteEnd},
    wire::{self, NO_PING, Reader, WireError},
};

/// Connects the snapshot pipes that `node` opens, each in a task of its own.
pub(super) async fn connect_all(context: Rc<PeerContext>, mut opened: mpsc::Receiver<ReceiverEnd>) {
    while let Some(pipe) = opened.recv().await {
        let context = Rc::clone(&context);
        tokio::task::spawn_local(async move {
            // There is no target if the recipient is not a known member.
            let Some(target) = context.target(pipe.member()) else { return };
            let member = format_args!("{:x}", target.member.0);
            // Dropping the pipe notifies `node`, which opens another if needed.
            if let Err(error) = run_sender(&context, &target, pipe).await {
                tracing::warn!(target: "conclave", %member, %error, "snapshot connection closed");
            }
        });
    }
}

/// Runs the sending side of a snapshot transfer, on the first of the member's addresses that completes a handshake.
async fn run_sender(context: &PeerContext, target: &Target, pipe: ReceiverEnd) -> Result<(), dial::DialError> {
    let mut last_error = None;
    let urls = target.urls.borrow().clone();
    for url in urls {
        let connecting = dial::connect_and_handshake(context, target, &url, Purpose::Snapshot);
        match dial::while_allowed(context, target, &url, connecting).await {
            Ok((_, reader, write)) => {
                let sending = async { Ok(send(context, target, reader, write, pipe).await?) };
                return dial::while_allowed(context, target, &url, sending).await;
            }
            Err(error) => last_error = Some(error),
        }
    }
    last_error.map_or(Ok(()), Err)
}

/// Writes the pipe's frames and periodic pings to the socket, and passes the receiver's responses back to the pipe.
async fn send(
    context: &PeerContext,
    target: &Target,
    mut reader: Reader<ReadEnd>,
    mut write: WriteEnd,
    mut pipe: ReceiverEnd,
) -> Result<(), WireError> {
    let outbox = context.transport.outbox(target.member);
    let (responses, frames) = pipe.split();

    // Either loop ends the transfer if the connection fails. `writing` also ends it when `node` closes the pipe.
    let writing = async {
        let mut ticker = poll_ticker();
        let mut out = BytesMut::new();
        let mut ping_number = 0;
        loop {
            tokio::select! {
                frame = frames.recv() => match frame {
                    Some(frame) => wire::put_kind(&mut out, convert::snapshot_part_to_proto(frame)),
                    None => return Ok(()),
                },
                _ = ticker.tick() => {
                    ping_number += 1;
                    wire::put_kind(&mut out, frame::Kind::Ping(pb::Ping { number: ping_number }));
                }
            }
            write.send(&out).await?;
            Stats::add(&outbox.traffic.sent_bytes, out.len() as u64);
            out.clear();
        }
    };

    let reading = async {
        let idle_timeout = context.timing.send_idle_timeout(Lane::Append);
        let mut ticker = poll_ticker();
        let mut last_received = Instant::now();
        loop {
            tokio::select! {
                frame = reader.frame() => match frame? {
                    frame::Kind::Pong(_) => {}
                    frame::Kind::ArchiveAnswer(response) => {
                        let response = convert::snapshot_response_from_proto(&response)
                            .ok_or(WireError::Unexpected("unknown response"))?;
                        if responses.try_send(response).is_err() {
                            return Err(WireError::Unexpected("more responses than chunks"));
                        }
                    }
                    _ => return Err(WireError::Unexpected("expected a response frame")),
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
    };
    tokio::select! {
        outcome = writing => outcome,
        outcome = reading => outcome,
    }
}

/// Runs the receiving side of a snapshot transfer on an admitted connection.
pub(super) async fn receive(
    context: &PeerContext,
    from: Admitted,
    reader: &mut Reader<ReadEnd>,
    write: &mut WriteEnd,
) -> Result<(), WireError> {
    // If `node` does not accept the pipe, close the connection. The sender retries later.
    let Some(mut pipe) = context.transport.accept_pipe(from.member()) else { return Ok(()) };
    let outbox = context.transport.outbox(from.member());
    let (frames, responses) = pipe.split();
    let mut ticker = poll_ticker();
    let mut last_received = Instant::now();
    let mut out = BytesMut::new();
    loop {
        tokio::select! {
            frame = reader.frame() => match frame? {
                frame::Kind::Ping(ping) => wire::put_kind(&mut out, frame::Kind::Pong(pb::Pong { number: ping.number })),
                other => {
                    let frame = convert::snapshot_part_from_proto(other)
                        .ok_or(WireError::Unexpected("expected a snapshot frame"))?;
                    match frames.try_send(frame) {
                        Ok(()) => {}
                        Err(mpsc::error::TrySendError::Full(_)) => {
                            return Err(WireError::Unexpected("more chunks than requested"));
                        }
                        Err(mpsc::error::TrySendError::Closed(_)) => {
                            // `node` has closed the pipe. Send its remaining responses.
                            while let Ok(response) = responses.try_recv() {
                                wire::put_kind(&mut out, convert::snapshot_response_to_proto(response));
                            }
                            write.send(&out).await?;
                            return Ok(());
                        }
                    }
                }
            },
            response = responses.recv() => match response {
                Some(response) => wire::put_kind(&mut out, convert::snapshot_response_to_proto(response)),
                None => return Ok(()),
            },
            _ = ticker.tick() => {
                let received = reader.take_received_bytes();
                if received > 0 {
                    last_received = Instant::now();
                    Stats::add(&outbox.traffic.received_bytes, received);
                    // A ping may queue behind large chunks, so acknowledge any data.
                    wire::put_kind(&mut out, frame::Kind::Pong(pb::Pong { number: NO_PING }));
                } else if last_received.elapsed() > context.timing.receive_idle_timeout() {
                    return Err(WireError::TimedOut);
                }
            }
        }
        if !out.is_empty() {
            write.send(&out).await?;
            out.clear();
        }
    }
}
