//! Tracks the snapshots that a leader sends to followers, and keeps the data that they need from being deleted.
//!
//! # Life cycle
//!
//! 1. Raft requests a snapshot. [`OpenSnapshots::open`] takes the *published view*, the store as of the last applied
//!    batch.
//! 2. Raft emits its snapshot message. [`OpenSnapshots::take_outgoing`] hands an [`Outgoing`] to a transfer thread.
//! 3. The snapshot is closed when its transfer ends or stalls, or when this member loses leadership.
//!
//! A snapshot makes *progress* when it is opened, when a chunk is sent, and when the follower responds.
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

/// The number of active transfers that makes another follower wait. Each consumes disk and network bandwidth, and a
/// five-member cluster tolerates two lagging followers.
const SLOTS: usize = 2;
/// After this long without progress, a transfer no longer counts towards [`SLOTS`]. It stays open.
const SLOT_IDLE_MS: u64 = 5_000;
/// A snapshot is closed if Raft has not sent it this long after it was opened.
const UNSENT_TIMEOUT_MS: u64 = 5_000;
/// A transfer makes those of a lower priority yield for this long after its last progress.
const PRECEDENCE_MS: u64 = 2_000;
/// The pause of a yielding transfer after each chunk.
const YIELD_PAUSE: Duration = Duration::from_secs(2);
/// Maximum snapshots being read for one follower: the open one, and a closed one whose sender has yet to notice.
const MAX_READERS: usize = 2;
/// Maximum concurrent backups: one scheduled and one manual. Each pins history and reads the whole store.
const MAX_BACKUPS: usize = 2;
/// A transfer is closed after this long without progress. Long enough for a follower to restart and resume.
pub(super) const STALL_MS: u64 = 60_000;
/// After a delivery, the log stays pinned for a silent follower this long.
const SILENT_FOLLOWER_MS: u64 = STALL_MS;
/// Time for a newly opened snapshot to reach Raft. A request that Raft repeats within this time is ignored.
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
    /// The commit index at the last call of `release_delivered`.
    previous_commit: LogIndex,
    /// Pins of all snapshots still being read, including closed ones. A pin is owned first by `OpenSnapshot::unsent`
    /// and then by the `Outgoing`. So closing an unsent snapshot unpins it at once, but closing one that is being sent
    /// unpins it only when its transfer drops the `Outgoing`.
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

    /// Opens a snapshot of the published view for the follower `to`.
    ///
    /// First discards the follower's snapshot if it is still unsent after [`OFFER_MS`]. A request that comes so late
    /// suggests that Raft could not use that snapshot, for example because the log after it was truncated.
    ///
    /// Returns `None` if the follower still has an open snapshot, has [`MAX_READERS`], or must wait for a slot, or if
    /// the view holds a partly applied entry.
    pub fn open(&self, to: MemberId, cluster: ClusterId, published: &Published, now_ms: u64) -> Option<SnapshotMeta> {
        let mut inner = self.lock();
        let is_stale_offer = |open: &OpenSnapshot| open.unsent.is_some() && now_ms >= open.last_progress_ms + OFFER_MS;
        if inner.open.get(&to).is_some_and(is_stale_offer) {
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
        let Some(own) = inner.open.get(&outgoing.to) else { return Duration::ZERO };
        let has_precedence =
            |other: &OpenSnapshot| other.priority > own.priority && now_ms < other.last_progress_ms + PRECEDENCE_MS;
        if inner.open.values().any(has_precedence) { YIELD_PAUSE } else { Duration::ZERO }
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

        // `open` keeps an unsent snapshot that is younger than `OFFER_MS`, and otherwise tries to open a new one. Both
        // are recent enough, so send whichever is open afterwards.
        let _ = self.open(recovery.to, cluster, published, now_ms);
        let mut inner = self.lock();
        let Some(open) = inner.open.get_mut(&recovery.to) else {
            return RecoverySnapshot { outgoing: None, closed_older };
        };
        debug_assert!(open.meta.index >= recovery.min_index, "a recovering member gets a recent enough snapshot");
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
            TransferState::InProgress => {
                let is_open = self.record_progress(outgoing, now_ms);
                if is_open { TransferProgress::InProgress } else { TransferProgress::Closed }
            }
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

    /// Returns `false` if the snapshot was already closed. After a delivery, an entry in `Inner::delivered` takes over
    /// pinning the log. `outgoing` still holds its own pin at that moment, so the log is never unpinned in between.
    fn close(&self, outgoing: &Outgoing, delivered: bool, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let is_open = inner.open.get(&outgoing.to).is_some_and(|open| open.number == outgoing.number);
        if !is_open {
            return false;
        }

        if delivered {
            let progress = Delivered { matched: outgoing.meta().index, last_contact_ms: now_ms };
            inner.delivered.insert(outgoing.to, progress);
        }
        inner.open.remove(&outgoing.to).is_some()
    }

    /// The periodic cleanup, which has two steps:
    ///
    /// 1. Unpins the log of delivered snapshots whose followers no longer need it. `followers` lists the recently
    ///    active followers and their match indexes.
    /// 2. Closes stalled snapshots, or all snapshots if this member is not the leader. Returns their followers, to
    ///    report to Raft.
    #[must_use]
    pub fn close_stalled(&self, status: &RaftStatus, followers: &[(MemberId, LogIndex)], now_ms: u64) -> Vec<MemberId> {
        let mut inner = self.lock();
        inner.release_delivered(status, followers, now_ms);
        inner.close_where(|open| {
            let timeout_ms = if open.unsent.is_some() { UNSENT_TIMEOUT_MS } else { STALL_MS };
            !status.leading || now_ms >= open.last_progress_ms + timeout_ms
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
        let holds_slot =
            |open: &OpenSnapshot| open.priority >= priority && now_ms < open.last_progress_ms + SLOT_IDLE_MS;
        let holders = self.open.iter().filter(|(member, open)| **member != to && holds_slot(open));
        let holders: Vec<_> = holders.map(|(member, _)| *member).collect();
        if holders.len() < SLOTS { Vec::new() } else { holders }
    }

    /// Stops pinning the log for followers that have caught up or fallen silent, or for all if leadership was lost.
    ///
    /// A follower has caught up once it reaches the commit index of the previous call. Under constant writes, it might
    /// never be seen at the current one.
    fn release_delivered(&mut self, status: &RaftStatus, followers: &[(MemberId, LogIndex)], now_ms: u64) {
        let previous_commit = std::mem::replace(&mut self.previous_commit, status.commit);
        self.delivered.retain(|member, delivered| {
            if let Some((_, matched)) = followers.iter().find(|(follower, _)| follower == member) {
                *delivered = Delivered { matched: delivered.matched.max(*matched), last_contact_ms: now_ms };
            }
            status.leading
                && delivered.matched < previous_commit
                && now_ms < delivered.last_contact_ms + SILENT_FOLLOWER_MS
        });
    }

    fn close_where(&mut self, condition: impl Fn(&OpenSnapshot) -> bool) -> Vec<MemberId> {
        let closed: Vec<_> = self.open.iter().filter(|(_, open)| condition(open)).map(|(to, _)| *to).collect();
        self.open.retain(|to, _| !closed.contains(to));
        closed
    }
}

/// Builds the Raft message for a snapshot that a follower has fully received, as if sent by the leader of `term`.
#[must_use]
pub fn snapshot_message(from: MemberId, to: MemberId, term: Term, snapshot: &SnapshotMeta) -> Message {
    let message = Message::new(MessageKind::Snapshot, from, to, term);
    Message { snapshot: Some(snapshot.clone()), ..message }
}
