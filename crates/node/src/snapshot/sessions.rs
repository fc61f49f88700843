//! Tracks the snapshots that a leader sends to followers, and keeps the data that they need from being deleted.
//!
//! # Life cycle
//!
//! 1. Raft requests a snapshot. [`OpenSnapshots::open`] takes the *published view*, the store as of the last applied
//!    batch.
//! 2. Raft emits its snapshot message. [`OpenSnapshots::take_outgoing`] hands an [`Outgoing`] to a transfer thread.
//! 3. The snapshot is closed when the follower has it, after [`STALL_MS`] without progress, or when this member loses
//!    leadership.
//!
//! # Priorities
//!
//! Voters have the highest [`Priority`], then learners, then read replicas. A follower's snapshot is not opened while
//! [`SLOTS`] transfers of its own or a higher priority are making progress. A transfer of a lower priority does not
//! count. It stays open, but pauses after each chunk to free the bandwidth.
//!
//! # Pins
//!
//! The reclaim thread deletes compacted key history and old Raft log entries. A [`Pin`] makes it keep both:
//!
//! - The history that the snapshot contains. History is deleted in whole files, which holding a view does not prevent.
//! - Within limits, the log after the snapshot's index, until the follower has caught up. Without those entries, the
//!   follower would immediately need another snapshot.
//!
//! A view is loaded and pinned under the lock that the reclaim thread takes in [`OpenSnapshots::floor`]. Suppose that
//! the thread is about to drop the history below revision 100. If the snapshot takes the lock first, the thread sees
//! its pin. If the thread is first, the snapshot gets a view that is already compacted at 100, and needs no older
//! history.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_replica::raft::{
    core::RaftStatus,
    driver::RecoveryTarget,
    message::{Message, MessageKind},
};
use conclave_state::{
    mvcc::Published,
    snapshot::{CHUNK_BYTES, Sender, SnapshotMeta, SnapshotWriter, ToReceiver, ToSender, TransferState},
    state::Point,
};
use conclave_storage::{
    engine::View,
    sync::lock,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};

use super::priority::Priority;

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
pub(super) const STALL_MS: u64 = 60_000;
/// Time for a newly opened snapshot to reach Raft. Until then, Raft may repeat its request.
const OFFER_MS: u64 = 1_000;

/// The registry of open snapshots. The lock is held only for lookups.
pub struct OpenSnapshots {
    inner: Mutex<Inner>,
    /// Set when the pinned log is so long that it may be truncated before the snapshot arrives, wasting the transfer.
    /// Transfers then bypass the bandwidth throttle.
    urgent: AtomicBool,
    chunk_bytes: usize,
}

impl Default for OpenSnapshots {
    fn default() -> Self {
        Self::in_chunks_of(CHUNK_BYTES)
    }
}

#[derive(Default)]
struct Inner {
    open: BTreeMap<MemberId, OpenSnapshot>,
    /// Followers that have received a snapshot but not yet the log after it.
    /// Only members receive snapshots, which bounds the map.
    delivered: BTreeMap<MemberId, Delivered>,
    /// The commit index at the last poll.
    committed: LogIndex,
    /// Pins of all snapshots still being read, including closed ones.
    pins: Vec<(MemberId, Weak<Pin>)>,
    /// Pins of backups. They retain no log, since no follower resumes from them.
    backups: Vec<Weak<Pin>>,
    /// The `number` of the snapshot that was opened last.
    last_number: u64,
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
    pub(super) sender: Sender,
    _pin: Arc<Pin>,
    number: u64,
}

/// The result of [`OpenSnapshots::open_for_recovery`].
pub struct RecoverySnapshot {
    /// The snapshot to transfer now, if any.
    pub outgoing: Option<Outgoing>,
    /// An older snapshot for the member was closed, and Raft must be notified.
    pub closed_older: bool,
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
    matched: LogIndex,
    /// Time of the delivery, or when the follower was last seen alive.
    last_contact_ms: u64,
}

struct OpenSnapshot {
    meta: SnapshotMeta,
    priority: Priority,
    /// The history after this revision is pinned.
    compacted: Revision,
    last_progress_ms: u64,
    /// Distinguishes it from an earlier one for the same follower.
    number: u64,
    /// Present until Raft sends the snapshot.
    unsent: Option<(Sender, Arc<Pin>)>,
}

impl OpenSnapshots {
    /// Overrides `snapshot::CHUNK_BYTES`, for the simulator. Receivers must use the same size.
    #[must_use]
    pub fn in_chunks_of(chunk_bytes: usize) -> Self {
        Self { inner: Mutex::default(), urgent: AtomicBool::new(false), chunk_bytes }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Opens a snapshot of the published view. Returns `None` if one is open for this follower, it has to wait, or
    /// an entry is partly applied.
    ///
    /// A snapshot that was never sent is replaced. Raft cannot use it once the log after it has been truncated.
    pub fn open(&self, to: MemberId, cluster: ClusterId, published: &Published, now_ms: u64) -> Option<SnapshotMeta> {
        let mut inner = self.lock();
        if inner.open.get(&to).is_some_and(|open| open.unsent.is_some() && now_ms >= open.last_progress_ms + OFFER_MS) {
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
        inner.last_number += 1;
        let number = inner.last_number;
        let open = OpenSnapshot {
            meta: meta.clone(),
            priority,
            compacted,
            last_progress_ms: now_ms,
            number,
            unsent: Some((sender, pin)),
        };
        inner.open.insert(to, open);
        Some(meta)
    }

    /// Returns the followers whose snapshots make `to` wait for its own.
    pub(crate) fn ahead_of(&self, to: MemberId, published: &Published, now_ms: u64) -> Vec<MemberId> {
        self.lock().ahead_of(to, Priority::of(to, &published.load().view), now_ms)
    }

    /// Records that a chunk is sent. Returns the pause that leaves the bandwidth to a transfer of a higher priority.
    pub(crate) fn chunk_sent(&self, outgoing: &Outgoing, now_ms: u64) -> Duration {
        self.record_progress(outgoing, now_ms);
        let inner = self.lock();
        let yields = inner.open.get(&outgoing.to).is_some_and(|own| {
            inner.open.values().any(|other| other.priority > own.priority && now_ms < other.last_progress_ms + YIELD_MS)
        });
        if yields { Duration::from_millis(YIELD_MS) } else { Duration::ZERO }
    }

    /// Opens a snapshot for a recovering member, which is not running Raft, unless a recent enough one is in flight.
    #[must_use]
    pub fn open_for_recovery(
        &self,
        recovery: RecoveryTarget,
        term: Term,
        cluster: ClusterId,
        published: &Published,
        now_ms: u64,
    ) -> RecoverySnapshot {
        let mut closed_older = false;
        let must_send = {
            let mut inner = self.lock();
            match inner.open.get(&recovery.to) {
                // The open snapshot is recent enough. Send it, unless its transfer has begun.
                Some(open) if open.meta.index >= recovery.min_index => open.unsent.is_some(),
                // Keep any old snapshot until a recent enough state exists.
                _ if published.load().applied < recovery.min_index => false,
                // The open snapshot is too old, and the published view can replace it.
                Some(_) => {
                    inner.open.remove(&recovery.to);
                    closed_older = true;
                    true
                }
                None => true,
            }
        };

        if !must_send {
            return RecoverySnapshot { outgoing: None, closed_older };
        }

        // This opens nothing if a recent snapshot waits to be sent, and that one is taken below.
        let _ = self.open(recovery.to, cluster, published, now_ms);
        let mut inner = self.lock();
        let Some(open) = inner.open.get_mut(&recovery.to) else {
            return RecoverySnapshot { outgoing: None, closed_older };
        };
        let unsent = open.unsent.take();
        let outgoing =
            unsent.map(|(sender, pin)| Outgoing { to: recovery.to, term, sender, _pin: pin, number: open.number });
        RecoverySnapshot { outgoing, closed_older }
    }

    /// Pins the published view for a backup. Returns `None` if too many are running or an entry is partly applied.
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
    pub fn take_outgoing(&self, message: &Message) -> Option<Outgoing> {
        let mut inner = self.lock();
        let named = |open: &&mut OpenSnapshot| Some(&open.meta) == message.snapshot.as_ref();
        let open = inner.open.get_mut(&message.to).filter(named)?;
        let (sender, pin) = open.unsent.take()?;
        Some(Outgoing { to: message.to, term: message.term, sender, _pin: pin, number: open.number })
    }

    /// Records progress. Returns `false` if the snapshot has been closed.
    fn record_progress(&self, outgoing: &Outgoing, now_ms: u64) -> bool {
        let mut inner = self.lock();
        match inner.open.get_mut(&outgoing.to) {
            Some(open) if open.number == outgoing.number => {
                open.last_progress_ms = now_ms;
                true
            }
            _ => false,
        }
    }

    /// Handles a response from the follower.
    #[must_use]
    pub fn handle_response(&self, outgoing: &mut Outgoing, response: ToSender, now_ms: u64) -> TransferProgress {
        match outgoing.sender.handle_response(response) {
            TransferState::InProgress if self.record_progress(outgoing, now_ms) => TransferProgress::InProgress,
            TransferState::InProgress => TransferProgress::Closed,
            end_state => {
                let delivered = end_state == TransferState::Done;
                let was_open = self.close(outgoing, delivered, now_ms);
                if was_open { TransferProgress::Finished(delivered) } else { TransferProgress::Closed }
            }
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
        let is_open = inner.open.get(&outgoing.to).is_some_and(|open| open.number == outgoing.number);
        if is_open && delivered {
            let delivered = Delivered { matched: outgoing.meta().index, last_contact_ms: now_ms };
            inner.delivered.insert(outgoing.to, delivered);
        }
        is_open && inner.open.remove(&outgoing.to).is_some()
    }

    /// Closes stalled snapshots, or all of them if this member is not the leader. Returns their followers, to report to
    /// Raft.
    ///
    /// `followers` lists the recently active followers and their match indexes. Call this periodically: a follower has
    /// caught up once it reaches the commit index of the previous call.
    #[must_use]
    pub fn close_stalled(&self, status: &RaftStatus, followers: &[(MemberId, LogIndex)], now_ms: u64) -> Vec<MemberId> {
        let mut inner = self.lock();
        let leading = status.leading;
        let previous_commit = std::mem::replace(&mut inner.committed, status.commit);

        // Unpin the log of the followers that have caught up or fallen silent.
        inner.delivered.retain(|member, delivered| {
            if let Some((_, matched)) = followers.iter().find(|(follower, _)| follower == member) {
                *delivered = Delivered { matched: delivered.matched.max(*matched), last_contact_ms: now_ms };
            }
            leading && delivered.matched < previous_commit && now_ms < delivered.last_contact_ms + STALL_MS
        });

        inner.close_where(|open| {
            let timeout_ms = if open.unsent.is_some() { IDLE_MS } else { STALL_MS };
            !leading || now_ms >= open.last_progress_ms + timeout_ms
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
        inner.live_pins().chain(backups).map(|pin| pin.compacted).fold(compacted, Revision::min)
    }

    /// Sets whether the pinned log is near its limit. Called periodically by the reclaim thread.
    pub(crate) fn set_urgent(&self, urgent: bool) {
        self.urgent.store(urgent, Relaxed);
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.urgent.load(Relaxed)
    }

    /// Returns the lowest index after which the log is pinned.
    #[must_use]
    pub fn lowest_pinned_index(&self) -> Option<LogIndex> {
        let inner = self.lock();
        let delivered = inner.delivered.values().map(|delivered| delivered.matched);
        inner.live_pins().map(|pin| pin.index).chain(delivered).min()
    }
}

impl Inner {
    fn live_pins(&self) -> impl Iterator<Item = Arc<Pin>> + '_ {
        self.pins.iter().filter_map(|(_, pin)| pin.upgrade())
    }

    /// Returns the holders of the slots that `to` could use, or nothing if one is free.
    fn ahead_of(&self, to: MemberId, priority: Priority, now_ms: u64) -> Vec<MemberId> {
        let holds_slot = |open: &OpenSnapshot| open.priority >= priority && now_ms < open.last_progress_ms + IDLE_MS;
        let holders = self.open.iter().filter(|(member, open)| **member != to && holds_slot(open));
        let holders: Vec<_> = holders.map(|(member, _)| *member).collect();
        if holders.len() < SLOTS { Vec::new() } else { holders }
    }

    fn close_where(&mut self, condition: impl Fn(&OpenSnapshot) -> bool) -> Vec<MemberId> {
        let closed: Vec<_> = self.open.iter().filter(|(_, open)| condition(open)).map(|(to, _)| *to).collect();
        self.open.retain(|to, _| !closed.contains(to));
        closed
    }
}

/// Builds the Raft message for a staged snapshot, as if sent by the leader of `term`.
#[must_use]
pub fn snapshot_message(from: MemberId, to: MemberId, term: Term, snapshot: &SnapshotMeta) -> Message {
    let message = Message::new(MessageKind::Snapshot, from, to, term);
    Message { snapshot: Some(snapshot.clone()), ..message }
}
