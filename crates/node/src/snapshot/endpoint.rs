//! Sends and receives the frames of a snapshot connection, and reports the result to the Raft stage.
//!
//! The sender starts each connection with `Begin`, and then sends chunks. The receiver answers every frame: with `Have`
//! to report its progress and ask for more, with `Staged` once the whole snapshot is on its disk, or with `Rejected`.

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use conclave_replica::{
    snapshot::staging::{Session, Staging, StagingFailed},
    throttle::WorkClass,
};
use conclave_state::snapshot::{Rejection, SnapshotMeta, ToReceiver, ToSender};
use conclave_storage::{
    fs::{LogIo, RealIo},
    sync::lock,
    types::{MemberId, Term},
};

use super::{
    pipe::{ReceiverEnd, SenderEnd},
    sessions::{Outgoing, STALL_MS, TransferProgress, snapshot_message},
};
use crate::runtime::{event::Event, queue::Queue, shared::Shared};

/// How long either side waits for a frame. A connected peer that is silent this long has a hung disk or thread. Waiting
/// longer would keep the leader from deleting the data and log entries that the snapshot needs.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(STALL_MS);

/// Delay before another snapshot for a follower that had no space. Each attempt fills its disk.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(5);

/// The entry point for outgoing and incoming snapshot connections.
pub struct SnapshotEndpoint<I: LogIo = RealIo> {
    staging: Arc<Mutex<Staging<I>>>,
    shared: Arc<Shared>,
    events: Arc<Queue<Event>>,
}

impl<I: LogIo> fmt::Debug for SnapshotEndpoint<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotEndpoint").finish_non_exhaustive()
    }
}

impl<I: LogIo> SnapshotEndpoint<I> {
    pub(crate) fn new(staging: Arc<Mutex<Staging<I>>>, shared: Arc<Shared>, events: Arc<Queue<Event>>) -> Self {
        Self { staging, shared, events }
    }

    /// Sends a snapshot over one connection. Returns `true` if the transfer is over, or `false` if the connection broke
    /// and the caller should reconnect.
    pub fn send(&self, outgoing: &mut Outgoing, pipe: &mut SenderEnd) -> bool {
        let snapshots = &self.shared.snapshots;
        if !pipe.send(outgoing.begin()) {
            return !snapshots.is_open(outgoing);
        }
        while let Some(response) = pipe.receive(RECEIVE_TIMEOUT) {
            if response == ToSender::Rejected(Rejection::NoSpace) {
                self.shared.throttle.pause(NO_SPACE_BACKOFF);
            }
            if self.handle_response(outgoing, response) != TransferProgress::InProgress {
                return true;
            }
            while let Some((chunk, delay)) = self.next_chunk(outgoing) {
                if !pipe.send(chunk) {
                    return !snapshots.is_open(outgoing);
                }
                self.shared.throttle.pause(delay);
            }
        }
        !snapshots.is_open(outgoing)
    }

    /// Returns the next chunk and the delay to observe after it, or `None` until the next response.
    ///
    /// The throttle is bypassed when the log after the snapshot is close to being truncated.
    pub fn next_chunk(&self, outgoing: &mut Outgoing) -> Option<(ToReceiver, Duration)> {
        let chunk = outgoing.sender.next_chunk()?;
        let cost = if self.shared.snapshots.is_urgent() { 0 } else { chunk.bytes.len() as u64 };
        let throttle_delay = self.shared.throttle.charge(WorkClass::Recovery, cost);
        // This delay leaves the bandwidth to a transfer of a higher priority, if one is running.
        let priority_delay = self.shared.snapshots.chunk_sent(outgoing, self.shared.now_ms());
        Some((ToReceiver::Chunk(chunk), throttle_delay.max(priority_delay)))
    }

    /// Handles a response of the follower, and notifies Raft when the transfer ends.
    pub fn handle_response(&self, outgoing: &mut Outgoing, response: ToSender) -> TransferProgress {
        let progress = self.shared.snapshots.handle_response(outgoing, response, self.shared.now_ms());
        if let TransferProgress::Finished(ok) = progress {
            self.events.push(Event::SnapshotSent { to: outgoing.to, ok });
        }
        progress
    }

    /// Returns whether the snapshot is still worth sending. It is closed once the follower has it, the transfer has
    /// stalled, or this member has lost leadership.
    #[must_use]
    pub fn is_open(&self, outgoing: &Outgoing) -> bool {
        self.shared.snapshots.is_open(outgoing)
    }

    /// Receives a snapshot until the connection ends or no more data is needed.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn receive(&self, pipe: &mut ReceiverEnd) -> Result<(), StagingFailed> {
        let from = pipe.member();
        receive(pipe, |incoming, frame| self.handle_frame(from, incoming, frame), || self.shared.is_stopping())
    }

    /// Handles a frame as [`Incoming::handle_frame`] does, and notifies Raft once the snapshot is staged.
    ///
    /// # Errors
    /// The member has to stop.
    pub fn handle_frame(
        &self,
        from: MemberId,
        incoming: &mut Incoming,
        frame: ToReceiver,
    ) -> Result<Option<ToSender>, StagingFailed> {
        let begin =
            |staging: &mut Staging<I>, meta: &SnapshotMeta, term| staging.begin(meta, term, self.shared.applied());
        let response = incoming.handle_frame(&mut lock(&self.staging), frame, begin)?;
        if response == Some(ToSender::Staged)
            && let Some((meta, term)) = incoming.snapshot()
        {
            self.events.push(Event::SnapshotStaged(snapshot_message(from, self.shared.identity.member, term, &meta)));
        }
        Ok(response)
    }
}

/// Responds to the frames of one connection until it ends, or until the snapshot is staged or rejected.
pub(crate) fn receive(
    pipe: &mut ReceiverEnd,
    handle_frame: impl Fn(&mut Incoming, ToReceiver) -> Result<Option<ToSender>, StagingFailed>,
    stopping: impl Fn() -> bool,
) -> Result<(), StagingFailed> {
    let mut incoming = Incoming::default();
    while !stopping() {
        let Some(frame) = pipe.receive(RECEIVE_TIMEOUT) else { break };
        let Some(response) = handle_frame(&mut incoming, frame)? else { break };
        let wants_more = matches!(response, ToSender::Have(_));
        let was_sent = pipe.send(response);
        if !was_sent || !wants_more {
            break;
        }
    }
    Ok(())
}

/// The state of one incoming snapshot connection.
#[derive(Default)]
pub struct Incoming {
    /// Set by `Begin`. The term is that of the sending leader.
    started: Option<(Session, Term, SnapshotMeta)>,
}

impl Incoming {
    /// Handles a frame and returns the response. `begin` decides whether to accept the snapshot.
    ///
    /// Returns `None` for an out-of-order frame, after which the connection is unusable. On [`ToSender::Staged`], the
    /// caller must act on [`Incoming::snapshot`] before responding.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn handle_frame<I: LogIo>(
        &mut self,
        staging: &mut Staging<I>,
        frame: ToReceiver,
        begin: impl FnOnce(&mut Staging<I>, &SnapshotMeta, Term) -> Result<(Session, ToSender), StagingFailed>,
    ) -> Result<Option<ToSender>, StagingFailed> {
        Ok(match (frame, &self.started) {
            (ToReceiver::Begin { meta, term }, None) => {
                let (session, response) = begin(staging, &meta, term)?;
                self.started = Some((session, term, meta));
                Some(response)
            }
            (ToReceiver::Chunk(chunk), Some((session, ..))) => Some(staging.chunk(session, &chunk)?),
            (ToReceiver::Begin { .. }, Some(_)) | (ToReceiver::Chunk(_), None) => None,
        })
    }

    /// Returns the incoming snapshot's metadata and the sending leader's term.
    #[must_use]
    pub fn snapshot(&self) -> Option<(SnapshotMeta, Term)> {
        self.started.as_ref().map(|(_, term, meta)| (meta.clone(), *term))
    }
}
