//! Manages the snapshots open for followers, and receives incoming ones.
//!
//! A snapshot is opened from the published view when Raft requests it. It is closed when the follower has it, after
//! [`STALL_MS`] without progress, or when this member loses leadership.
//!
//! A snapshot waits only for moving transfers of its own or a higher [`Priority`]. Those of a lower one keep their
//! progress, but give up nearly all of their bandwidth.
//!
//! An open snapshot pins its view's history, which the view alone does not protect. Within limits, it also pins the log
//! after its index, or the follower would immediately need another snapshot. That log stays pinned until the follower
//! catches up, since the writes made during transfer and install may exceed normal log retention.
//!
//! The view is loaded under the same lock that the reclaim thread takes to learn how much history it may drop. It drops
//! only durably compacted history, which later views do not need. Earlier views stay registered here until their last
//! reader finishes.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_replica::{
    raft::{
        core::RaftStatus,
        driver::RecoveryTarget,
        message::{Message, MessageKind},
    },
    snapshot::staging::{Session, Staging, StagingFailed},
    throttle::WorkClass,
};
use conclave_state::{
    mvcc::Published,
    snapshot::{CHUNK_BYTES, Rejection, Sender, SnapshotMeta, SnapshotWriter, ToReceiver, ToSender, TransferState},
    state::Point,
};
use conclave_storage::{
    engine::View,
    fs::{LogIo, RealIo},
    sync::lock,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};

use super::{
    pipe::{ReceiverEnd, SenderEnd},
    priority::Priority,
};
use crate::{
    runtime::{queue::Queue, shared::Shared},
    stages::raft::Event,
};

/// A follower waits while this many transfers are ahead of it. Each consumes disk and network bandwidth, and a
/// five-member cluster tolerates two lagging followers.
const SLOTS: usize = 2;
/// A transfer loses its slot after this long without progress, and a snapshot that Raft has not sent is closed.
const IDLE_MS: u64 = 5_000;
/// While a transfer has progressed within this time, those of a lower priority pause this long after each chunk.
const YIELD_MS: u64 = 2_000;
/// Maximum snapshots being read for one follower: the open one, and a closed one whose sender has yet to notice.
const MAX_READERS: usize = 2;
/// Maximum concurrent backups: one scheduled and one manual. Each pins history and reads the whole store.
const MAX_BACKUPS: usize = 2;
/// A snapshot is closed after this long without an accepted chunk. Long enough for a follower to restart and resume.
const STALL_MS: u64 = 60_000;
/// Time for a newly opened snapshot to reach Raft. Until then, Raft may repeat its request.
const OFFER_MS: u64 = 1_000;

/// Receive timeout. A connected peer that is silent this long has a hung disk or thread, so the transfer releases its
/// pin.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(STALL_MS);

/// Delay before another snapshot for a follower that had no space. Each attempt fills its disk.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(5);

/// The registry of open snapshots. The lock is held only for lookups.
pub struct OpenSnapshots {
    inner: Mutex<Inner>,
    /// Set when the pinned log is so long that it may be truncated before the snapshot arrives, wasting the transfer.
    pressed: AtomicBool,
    chunk_bytes: usize,
}

impl Default for OpenSnapshots {
    fn default() -> Self {
        Self::in_chunks_of(CHUNK_BYTES)
    }
}

#[derive(Default)]
struct Inner {
    open: BTreeMap<MemberId, Open>,
    /// Followers that have received a snapshot but not yet the log after it. Contains only members.
    delivered: BTreeMap<MemberId, Delivered>,
    /// The commit index at the last poll.
    committed: LogIndex,
    /// Pins of all snapshots still being read, including closed ones.
    pins: Vec<(MemberId, Weak<Pin>)>,
    /// Pins of backups. They retain no log, since no follower resumes from them.
    backups: Vec<Weak<Pin>>,
    opened: u64,
}

/// Retains history and log while a snapshot is read from its view.
pub(crate) struct Pin {
    index: LogIndex,
    compacted: Revision,
}

/// A snapshot being sent to a follower.
pub struct Outgoing {
    pub to: MemberId,
    /// This member's term as leader.
    pub term: Term,
    sender: Sender,
    _pin: Arc<Pin>,
    number: u64,
}

/// The state of a transfer after a response from the follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferProgress {
    InProgress,
    /// The transfer succeeded (`true`) or failed. The snapshot is closed, and Raft must be notified.
    Finished(bool),
    /// The snapshot was already closed, and Raft was notified then.
    Closed,
}

impl Outgoing {
    /// Returns the first frame to send on each connection.
    pub fn begin(&mut self) -> ToReceiver {
        self.sender.begin(self.term)
    }

    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        self.sender.meta()
    }
}

/// A follower's progress after it received a snapshot.
struct Delivered {
    /// The follower has everything up to here.
    has: LogIndex,
    /// Time of the delivery, or when the follower was last seen alive.
    last_contact_ms: u64,
}

struct Open {
    meta: SnapshotMeta,
    priority: Priority,
    /// The history after this revision is pinned.
    compacted: Revision,
    moved_ms: u64,
    /// Distinguishes it from an earlier one for the same follower.
    number: u64,
    /// Present until Raft sends the snapshot.
    idle: Option<(Sender, Arc<Pin>)>,
}

impl OpenSnapshots {
    /// Overrides `snapshot::CHUNK_BYTES`, for the simulator. Receivers must use the same size.
    #[must_use]
    pub fn in_chunks_of(chunk_bytes: usize) -> Self {
        Self { inner: Mutex::default(), pressed: AtomicBool::new(false), chunk_bytes }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Opens a snapshot of the published view. Returns `None` if one is open for this follower, it has to wait, or
    /// the state cannot be exported.
    ///
    /// A snapshot that was never sent is replaced. Raft cannot use it once the log after it has been truncated.
    pub fn open(&self, to: MemberId, cluster: ClusterId, published: &Published, now_ms: u64) -> Option<SnapshotMeta> {
        let mut inner = self.lock();
        if inner.open.get(&to).is_some_and(|open| open.idle.is_some() && now_ms >= open.moved_ms + OFFER_MS) {
            inner.open.remove(&to);
        }
        inner.pins.retain(|(_, pin)| pin.strong_count() > 0);

        let view = published.load();
        let priority = Priority::of(to, &view.view);
        let readers = inner.pins.iter().filter(|(member, _)| *member == to).count();
        if inner.open.contains_key(&to) || readers >= MAX_READERS || !inner.ahead_of(to, priority, now_ms).is_empty() {
            return None;
        }

        let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view.view)?;
        let meta = SnapshotMeta { cluster, index, term, revision, conf_state };
        let sender =
            Sender::new(SnapshotWriter::new(view.view.clone(), meta.clone(), compacted).in_chunks_of(self.chunk_bytes));
        let pin = Arc::new(Pin { index, compacted });
        inner.pins.push((to, Arc::downgrade(&pin)));
        inner.opened += 1;
        let number = inner.opened;
        let open =
            Open { meta: meta.clone(), priority, compacted, moved_ms: now_ms, number, idle: Some((sender, pin)) };
        inner.open.insert(to, open);
        Some(meta)
    }

    /// Returns the followers whose snapshots make `to` wait for its own.
    pub(crate) fn ahead_of(&self, to: MemberId, published: &Published, now_ms: u64) -> Vec<MemberId> {
        self.lock().ahead_of(to, Priority::of(to, &published.load().view), now_ms)
    }

    /// Records that a chunk is sent. Returns the pause that leaves the bandwidth to a transfer of a higher priority.
    pub(crate) fn chunk_sent(&self, outgoing: &Outgoing, now_ms: u64) -> Duration {
        self.moved(outgoing, now_ms);
        let inner = self.lock();
        let yields = inner.open.get(&outgoing.to).is_some_and(|own| {
            inner.open.values().any(|other| other.priority > own.priority && now_ms < other.moved_ms + YIELD_MS)
        });
        if yields { Duration::from_millis(YIELD_MS) } else { Duration::ZERO }
    }

    /// Opens a snapshot for a recovering member, which is not running Raft, unless a recent enough one is in flight.
    ///
    /// Returns the snapshot to transfer, if any, and whether Raft must be notified that its own snapshot was closed.
    #[must_use]
    pub fn open_for_recovery(
        &self,
        recovery: RecoveryTarget,
        term: Term,
        cluster: ClusterId,
        published: &Published,
        now_ms: u64,
    ) -> (Option<Outgoing>, bool) {
        let mut closed = false;
        let due = {
            let mut inner = self.lock();
            match inner.open.get(&recovery.to) {
                Some(open) if open.meta.index >= recovery.min_index => open.idle.is_some(),
                // Keep any old snapshot until a recent enough state exists.
                _ if published.load().applied < recovery.min_index => false,
                Some(_) => {
                    inner.open.remove(&recovery.to);
                    closed = true;
                    true
                }
                None => true,
            }
        };
        if !due {
            return (None, closed);
        }
        let _ = self.open(recovery.to, cluster, published, now_ms);
        let mut inner = self.lock();
        let Some(open) = inner.open.get_mut(&recovery.to) else { return (None, closed) };
        let idle = open.idle.take();
        let outgoing =
            idle.map(|(sender, pin)| Outgoing { to: recovery.to, term, sender, _pin: pin, number: open.number });
        (outgoing, closed)
    }

    /// Pins the published view for a backup. Returns `None` if too many are running or the state cannot be exported.
    pub(crate) fn backup(&self, published: &Published) -> Option<(View, Point, Arc<Pin>)> {
        let mut inner = self.lock();
        inner.backups.retain(|pin| pin.strong_count() > 0);
        if inner.backups.len() >= MAX_BACKUPS {
            return None;
        }
        let view = published.load();
        let point = Point::of_view(&view.view)?;
        let pin = Arc::new(Pin { index: point.index, compacted: point.compacted });
        inner.backups.push(Arc::downgrade(&pin));
        Some((view.view.clone(), point, pin))
    }

    /// Takes the snapshot named by Raft's message, for the caller to transfer. Returns `None` if it is no longer open.
    #[must_use]
    pub fn send(&self, message: &Message) -> Option<Outgoing> {
        let mut inner = self.lock();
        let named = |open: &&mut Open| Some(&open.meta) == message.snapshot.as_ref();
        let open = inner.open.get_mut(&message.to).filter(named)?;
        let (sender, pin) = open.idle.take()?;
        Some(Outgoing { to: message.to, term: message.term, sender, _pin: pin, number: open.number })
    }

    /// Records progress. Returns `false` if the snapshot has been closed.
    fn moved(&self, outgoing: &Outgoing, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let same = inner.open.get_mut(&outgoing.to).filter(|open| open.number == outgoing.number);
        same.map(|open| open.moved_ms = now_ms).is_some()
    }

    /// Handles a response from the follower.
    #[must_use]
    pub fn handle_response(&self, outgoing: &mut Outgoing, response: ToSender, now_ms: u64) -> TransferProgress {
        match outgoing.sender.handle_response(response) {
            TransferState::InProgress if self.moved(outgoing, now_ms) => TransferProgress::InProgress,
            TransferState::InProgress => TransferProgress::Closed,
            over if self.close(outgoing, over == TransferState::Done, now_ms) => {
                TransferProgress::Finished(over == TransferState::Done)
            }
            _ => TransferProgress::Closed,
        }
    }

    /// Returns whether the snapshot is still open, and so worth reconnecting for.
    #[must_use]
    pub fn is_open(&self, outgoing: &Outgoing) -> bool {
        self.lock().open.get(&outgoing.to).is_some_and(|open| open.number == outgoing.number)
    }

    /// Returns `false` if the snapshot was already closed.
    fn close(&self, outgoing: &Outgoing, delivered: bool, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let same = inner.open.get(&outgoing.to).is_some_and(|open| open.number == outgoing.number);
        if same && delivered {
            let delivered = Delivered { has: outgoing.meta().index, last_contact_ms: now_ms };
            inner.delivered.insert(outgoing.to, delivered);
        }
        same && inner.open.remove(&outgoing.to).is_some()
    }

    /// Closes stalled snapshots, or all of them if this member is not the leader. Returns their followers, to report to
    /// Raft.
    ///
    /// `followers` lists the recently active followers and their match indexes. Call this periodically: a follower has
    /// caught up once it reaches the commit index of the previous call.
    #[must_use]
    pub fn close_stalled(&self, status: &RaftStatus, followers: &[(MemberId, LogIndex)], now_ms: u64) -> Vec<MemberId> {
        let mut inner = self.lock();
        let (leading, level) = (status.leading, std::mem::replace(&mut inner.committed, status.commit));
        inner.delivered.retain(|member, delivered| {
            if let Some((_, matched)) = followers.iter().find(|(follower, _)| follower == member) {
                *delivered = Delivered { has: delivered.has.max(*matched), last_contact_ms: now_ms };
            }
            leading && delivered.has < level && now_ms < delivered.last_contact_ms + STALL_MS
        });
        inner.close_where(|open| {
            !leading || now_ms >= open.moved_ms + if open.idle.is_some() { IDLE_MS } else { STALL_MS }
        })
    }

    /// Closes the snapshots of read replicas that keep history below `compacted` from being reclaimed. Returns those
    /// replicas, to report to Raft.
    #[must_use]
    pub(crate) fn release_history(&self, compacted: Revision) -> Vec<MemberId> {
        self.lock().close_where(|open| open.priority == Priority::ReadReplica && open.compacted < compacted)
    }

    /// Returns the revision up to which history may be dropped, given the durably compacted one.
    #[must_use]
    pub fn floor(&self, compacted: Revision) -> Revision {
        let inner = self.lock();
        let backups = inner.backups.iter().filter_map(Weak::upgrade);
        inner.live().chain(backups).map(|pin| pin.compacted).fold(compacted, Revision::min)
    }

    /// Sets whether the pinned log is near its limit. Called periodically by the reclaim thread.
    pub(crate) fn press(&self, pressed: bool) {
        self.pressed.store(pressed, Relaxed);
    }

    fn is_pressed(&self) -> bool {
        self.pressed.load(Relaxed)
    }

    /// Returns the lowest index after which the log is pinned.
    #[must_use]
    pub fn lowest(&self) -> Option<LogIndex> {
        let inner = self.lock();
        let delivered = inner.delivered.values().map(|delivered| delivered.has);
        inner.live().map(|pin| pin.index).chain(delivered).min()
    }
}

impl Inner {
    fn live(&self) -> impl Iterator<Item = Arc<Pin>> + '_ {
        self.pins.iter().filter_map(|(_, pin)| pin.upgrade())
    }

    /// Returns the holders of the slots that `to` could use, or nothing if one is free.
    fn ahead_of(&self, to: MemberId, priority: Priority, now_ms: u64) -> Vec<MemberId> {
        let holds_slot = |open: &Open| open.priority >= priority && now_ms < open.moved_ms + IDLE_MS;
        let holders = self.open.iter().filter(|(member, open)| **member != to && holds_slot(open));
        let holders: Vec<_> = holders.map(|(member, _)| *member).collect();
        if holders.len() < SLOTS { Vec::new() } else { holders }
    }

    fn close_where(&mut self, condition: impl Fn(&Open) -> bool) -> Vec<MemberId> {
        let closed: Vec<_> = self.open.iter().filter(|(_, open)| condition(open)).map(|(to, _)| *to).collect();
        self.open.retain(|to, _| !closed.contains(to));
        closed
    }
}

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
        let cost = if self.shared.snapshots.is_pressed() { 0 } else { chunk.bytes.len() as u64 };
        let throttled = self.shared.throttle.charge(WorkClass::Recovery, cost);
        let yielded = self.shared.snapshots.chunk_sent(outgoing, self.shared.now_ms());
        Some((ToReceiver::Chunk(chunk), throttled.max(yielded)))
    }

    /// Handles a response of the follower, and notifies Raft when the transfer ends.
    pub fn handle_response(&self, outgoing: &mut Outgoing, response: ToSender) -> TransferProgress {
        let progress = self.shared.snapshots.handle_response(outgoing, response, self.shared.now_ms());
        if let TransferProgress::Finished(ok) = progress {
            self.events.push(Event::SnapshotSent { to: outgoing.to, ok });
        }
        progress
    }

    #[must_use]
    pub fn is_open(&self, outgoing: &Outgoing) -> bool {
        self.shared.snapshots.is_open(outgoing)
    }

    /// Receives a snapshot until the connection ends or no more data is needed.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn take(&self, pipe: &mut ReceiverEnd) -> Result<(), StagingFailed> {
        let from = pipe.member();
        receive(pipe, |incoming, frame| self.handle_frame(from, incoming, frame), || self.shared.is_stopping())
    }

    /// Handles a frame as [`Incoming::take`] does, and notifies Raft once the snapshot is staged.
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
        let response = incoming.take(&mut lock(&self.staging), frame, begin)?;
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
        match handle_frame(&mut incoming, frame)? {
            Some(response) if pipe.send(response) && matches!(response, ToSender::Have(_)) => {}
            _ => break,
        }
    }
    Ok(())
}

/// The state of one incoming snapshot connection.
#[derive(Default)]
pub struct Incoming {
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
    pub fn take<I: LogIo>(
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

/// Builds the Raft message for a staged snapshot, as if sent by the leader of `term`.
#[must_use]
pub fn snapshot_message(from: MemberId, to: MemberId, term: Term, snapshot: &SnapshotMeta) -> Message {
    let message = Message::new(MessageKind::Snapshot, from, to, term);
    Message { snapshot: Some(snapshot.clone()), ..message }
}
