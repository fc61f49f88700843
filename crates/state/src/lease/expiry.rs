//! Tracks lease deadlines on the leader's monotonic clock. The caller passes `now_ms`.
//!
//! Renewals do not use the log, so a new leader must give each lease its full TTL. To keep leader changes from
//! prolonging an abandoned lease for ever, the leader logs its remaining TTL as a *checkpoint*, from which a successor
//! counts. If the lease is renewed after all, the checkpoint is *cleared* through the log before the client is answered.
//!
//! For example, a lease of 60 s is not renewed for 30 s, so the leader checkpoints the remaining 30 s. The client then
//! renews it. If the leader answered at once and failed, the client would rely on 60 s, but the next leader would
//! expire the lease after 30 s.
//!
//! A *session* is a lease that its client holds through a stream. Streams are numbered from 1, and 0 means none.
//!
//! The leader calls [`Expiry::promote`] when it is elected, and then reports each applied grant, revocation and
//! checkpoint. It regularly proposes what [`Expiry::take_expired`] and [`Expiry::take_checkpoints`] return.

use std::collections::{BTreeMap, BTreeSet};

use conclave_storage::types::{LeaseId, LogIndex};

use super::{Grant, StoredLease};

/// An expiry is proposed again if the lease still exists after this long, since the proposal may have been lost. etcd
/// uses the same interval.
pub(super) const RETRY_MS: u64 = 3_000;

/// Maximum leases per expiry command. It is small because a client's write waits for the commands ahead of it.
pub const EXPIRY_BATCH: usize = 128;

/// The number of leases that counts as a mass expiry, before which the store is flushed. Expiring this many leases with
/// one key each fills a tenth of the default memtables.
pub(super) const MANY: usize = 20_000;
/// Lead time needed to detect a mass expiry and flush before it.
const LOOKAHEAD_MS: u64 = 3_000;

/// Bounds on the checkpoint interval.
///
/// A lease's remaining TTL is checkpointed each time half its TTL passes without a renewal. Live clients renew after a
/// third, so they cause no checkpoints. The minimum is the resolution of etcd's API, and the maximum is etcd's
/// interval.
const CHECKPOINT_INTERVAL_MS: std::ops::RangeInclusive<u64> = 1_000..=300_000;
/// Clocks of two members drift apart by less than 1 part in this many, ten times the worst case for quartz.
const DRIFT_DIVISOR: u64 = 1_000;

/// Stands for a lease that this leader has not seen renewed on any stream.
const NO_STREAM: u64 = 0;

/// The leader's lease deadlines. On other members it is empty and ignores updates.
///
/// Holds one entry per lease, regardless of the number of renewals.
#[derive(Debug, Default)]
pub struct Expiry(Option<Deadlines>);

#[derive(Debug, Default)]
struct Deadlines {
    /// Time added to the TTL, because a client counts from when it receives the grant or renewal response.
    grace_ms: u64,
    leases: BTreeMap<LeaseId, Lease>,
    /// Deadlines of the `leases` not yet taken for expiry.
    first_attempts: BTreeSet<(u64, LeaseId)>,
    /// Retry times of the leases already taken for expiry.
    retries: BTreeSet<(u64, LeaseId)>,
    /// When each of `leases` next needs a checkpoint, unless it has been renewed.
    checkpoint_times: BTreeSet<(u64, LeaseId)>,
    /// Renewed leases for which a clear is yet to be proposed. `take_checkpoints` removes a lease from here and marks
    /// it as `Clearing`. Its holder waits on until that clear is applied.
    clears: BTreeSet<LeaseId>,
    /// The last [`TtlCheckpoint::number`] that was assigned.
    last_number: u64,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// The log index of the grant, which distinguishes this lease from a later one with the same ID.
    granted: LogIndex,
    ttl_ms: u64,
    deadline: u64,
    /// When to propose the expiry: at the deadline, or later for a retry.
    /// The lease's key in `first_attempts` or `retries`.
    propose_at: u64,
    /// When to check whether the lease needs a checkpoint. The lease's key in `checkpoint_times`. A renewal does not
    /// move this time: the check finds the newer `last_activity_ms`, and reschedules itself.
    checkpoint_at: u64,
    /// Time of the last renewal or checkpoint.
    last_activity_ms: u64,
    checkpoint: CheckpointState,
    /// It was taken for expiry, so it is listed in `retries` instead of `first_attempts`.
    expiring: bool,
    /// For a session, the latest stream on which it was renewed. See [`Expiry::record_stream`].
    stream: u64,
    /// Until this time the holder may rely on a renewal by an earlier leader, on a stream unknown to this one.
    promised_until: u64,
    lapse: Lapse,
}

/// Why a lease expires unless it is renewed again. It serves only the timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lapse {
    NotRenewed,
    /// No renewal has reached this leader. The client may have failed with the previous one.
    NotRenewedSinceElection,
    ConnectionClosed,
    /// A session's heartbeats stopped, and no member saw its connection close.
    FellSilent,
    /// A session's stream broke, and its member did not say why.
    Unknown,
}

/// Whether the log has a checkpoint of less than the lease's full TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointState {
    /// No checkpoint is stored or in flight.
    Absent,
    /// A checkpoint is stored or in flight.
    Present,
    /// The lease was renewed, and the [`TtlCheckpoint`] with this `number` is on its way to clear the checkpoint.
    Clearing { number: u64, proposed_at: u64 },
}

/// A checkpoint of a lease's remaining TTL, to be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlCheckpoint {
    pub id: LeaseId,
    /// The log index of the lease's grant.
    pub granted: LogIndex,
    /// `None` clears the checkpoint, restoring the full TTL.
    pub remaining_ms: Option<i64>,
    /// Counts this leader's checkpoints and clears, so that it can recognize each one when it is applied.
    pub number: u64,
}

impl Expiry {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Rebuilds all deadlines when this member becomes leader. A lease may gain time here, but never loses any.
    ///
    /// A lease without a checkpoint gets its full TTL, because the old leader may have just renewed it. A lease with a
    /// checkpoint gets only the checkpointed time. The old leader may have renewed that lease too, but it would have
    /// cleared the checkpoint before telling the client.
    ///
    /// Every lease also gets `extend_ms`, because clients could not renew without a leader. Later grants and renewals
    /// add `grace_ms` to the TTL.
    pub fn promote(
        &mut self,
        leases: impl Iterator<Item = (LeaseId, StoredLease)>,
        now_ms: u64,
        extend_ms: u64,
        grace_ms: u64,
    ) {
        let start_ms = now_ms.saturating_add(extend_ms);
        let mut deadlines = Deadlines { grace_ms, ..Deadlines::default() };
        for (id, StoredLease { grant, remaining_ms }) in leases {
            let ttl_ms = unsigned(grant.ttl_ms);
            let remaining = remaining_ms.map_or(ttl_ms, unsigned).min(ttl_ms);
            // The old leader measured the used part of the TTL on its own clock, which may have run fast. Add the
            // largest possible error.
            let deadline = start_ms.saturating_add(remaining).saturating_add((ttl_ms - remaining) / DRIFT_DIVISOR);
            let checkpoint = if remaining_ms.is_some() { CheckpointState::Present } else { CheckpointState::Absent };
            deadlines.track(id, grant, deadline, now_ms, checkpoint);
            deadlines.mark_inherited(id, now_ms);
        }
        self.0 = Some(deadlines);
    }

    /// Drops all deadlines when leadership is lost. Renewals are then rejected.
    pub fn demote(&mut self) {
        self.0 = None;
    }

    /// Returns whether this member tracks deadlines, that is, is the leader.
    #[must_use]
    pub fn tracks_deadlines(&self) -> bool {
        self.0.is_some()
    }

    pub fn granted(&mut self, id: LeaseId, grant: Grant, now_ms: u64) {
        if let Some(deadlines) = &mut self.0 {
            let deadline = now_ms.saturating_add(unsigned(grant.ttl_ms)).saturating_add(deadlines.grace_ms);
            deadlines.track(id, grant, deadline, now_ms, CheckpointState::Absent);
        }
    }

    /// Marks a newly applied grant as made by an earlier leader, which may have renewed it on any stream.
    pub fn inherited(&mut self, id: LeaseId, now_ms: u64) {
        if let Some(deadlines) = &mut self.0 {
            deadlines.mark_inherited(id, now_ms);
        }
    }

    pub fn revoked(&mut self, id: LeaseId) {
        if let Some(deadlines) = &mut self.0 {
            deadlines.remove(id);
        }
    }

    /// Records that an applied entry set (`checkpointed`) or cleared the lease's checkpoint. `number` is the
    /// [`TtlCheckpoint::number`] if this leader proposed the entry, and `None` if an earlier leader did.
    ///
    /// Three cases have an effect:
    ///
    /// - An earlier leader cleared the checkpoint. It may then have acknowledged a renewal that this leader missed,
    ///   because a leader is promoted before it has applied all older entries. The lease gets its full TTL from now.
    /// - A checkpoint was set that this leader did not know of. The next renewal must clear it.
    /// - This leader's latest clear was applied, so renewals may be acknowledged. Any other clear does not allow that,
    ///   because a newer checkpoint may follow it in the log.
    pub fn checkpoint_applied(&mut self, id: LeaseId, checkpointed: bool, number: Option<u64>, now_ms: u64) {
        let Some(deadlines) = &mut self.0 else { return };
        let Some(&lease) = deadlines.leases.get(&id) else { return };
        let is_cleared_by_earlier_leader = !checkpointed && number.is_none();
        if is_cleared_by_earlier_leader {
            let renewed = now_ms.saturating_add(lease.ttl_ms).saturating_add(deadlines.grace_ms);
            let deadline = lease.deadline.max(renewed);
            deadlines.set(id, Lease { deadline, propose_at: deadline, expiring: false, ..lease });
        }

        let Some(lease) = deadlines.leases.get_mut(&id) else { return };
        match lease.checkpoint {
            CheckpointState::Absent if checkpointed => lease.checkpoint = CheckpointState::Present,
            CheckpointState::Clearing { number: last, .. } if !checkpointed && number == Some(last) => {
                lease.checkpoint = CheckpointState::Absent
            }
            _ => {}
        }
    }

    /// Returns whether a renewal may be acknowledged: no later leader will count from an older checkpoint.
    #[must_use]
    pub fn is_settled(&self, id: LeaseId) -> bool {
        let lease = self.0.as_ref().and_then(|deadlines| deadlines.leases.get(&id));
        lease.is_none_or(|lease| lease.checkpoint == CheckpointState::Absent)
    }

    /// Renews a lease and returns its full TTL in milliseconds, or `None` if it is unknown or expired. The response
    /// must wait for [`Expiry::is_settled`].
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let deadlines = self.0.as_mut()?;
        let lease = *deadlines.leases.get(&id)?;
        if lease.deadline <= now_ms {
            // Its revocation may already be in the log, so an expired lease stays expired.
            return None;
        }

        let needs_clearing = match lease.checkpoint {
            CheckpointState::Absent => false,
            CheckpointState::Present => true,
            // The earlier proposal may have been lost.
            CheckpointState::Clearing { proposed_at, .. } => proposed_at.saturating_add(RETRY_MS) <= now_ms,
        };
        if needs_clearing {
            deadlines.clears.insert(id);
        }

        // `promote` may have set the deadline more than one TTL ahead. A renewal never shortens the lease.
        let renewed = now_ms.saturating_add(lease.ttl_ms).saturating_add(deadlines.grace_ms);
        let deadline = lease.deadline.max(renewed);
        let lapse = Lapse::NotRenewed;
        deadlines.set(id, Lease { deadline, propose_at: deadline, last_activity_ms: now_ms, lapse, ..lease });
        Some(signed(lease.ttl_ms))
    }

    /// Records that a session was renewed on `stream`. Later streams have higher numbers.
    pub fn record_stream(&mut self, id: LeaseId, stream: u64) {
        if let Some(lease) = self.0.as_mut().and_then(|deadlines| deadlines.leases.get_mut(&id)) {
            lease.stream = lease.stream.max(stream);
        }
    }

    /// Returns whether the lease exists and has not been renewed on `stream` or a later one.
    #[must_use]
    pub fn has_missed(&self, id: LeaseId, stream: u64) -> bool {
        self.0.as_ref().and_then(|deadlines| deadlines.leases.get(&id)).is_some_and(|lease| lease.stream < stream)
    }

    /// Makes a session whose stream broke expire within `remaining_ms`. The holder can still renew on another stream.
    ///
    /// Has no effect unless `stream` is the latest one that this leader has seen.
    ///
    /// This leader may not know the latest stream. Suppose that the client moved from stream 1 to stream 2 and renewed
    /// at the previous leader, and that this leader hears only of stream 1 and its end. The client still relies on that
    /// renewal. So the deadline is never moved before `promised_until`, one TTL after this leader took over the lease.
    pub fn shorten(&mut self, id: LeaseId, stream: u64, remaining_ms: u64, now_ms: u64) {
        let Some(deadlines) = &mut self.0 else { return };
        let Some(&lease) = deadlines.leases.get(&id) else { return };
        let deadline = now_ms.saturating_add(remaining_ms).max(lease.promised_until);
        let is_latest_stream = stream != NO_STREAM && lease.stream == stream;
        if is_latest_stream && deadline < lease.deadline {
            deadlines.set(id, Lease { deadline, propose_at: deadline, ..lease });
        }
    }

    /// Remembers why a session's stream broke, unless the session has moved to a later stream or has expired already.
    pub fn record_break(&mut self, id: LeaseId, stream: u64, silent: Option<bool>, now_ms: u64) {
        let lease = self.0.as_mut().and_then(|deadlines| deadlines.leases.get_mut(&id));
        if let Some(lease) = lease.filter(|lease| stream >= lease.stream && now_ms < lease.deadline) {
            lease.lapse = match silent {
                Some(true) => Lapse::FellSilent,
                Some(false) => Lapse::ConnectionClosed,
                None => Lapse::Unknown,
            };
        }
    }

    #[must_use]
    pub fn lapse(&self, id: LeaseId) -> Option<Lapse> {
        let lease = self.0.as_ref()?.leases.get(&id)?;
        let is_session = lease.stream != NO_STREAM;
        Some(if is_session && lease.lapse == Lapse::NotRenewed { Lapse::FellSilent } else { lease.lapse })
    }

    /// Returns the remaining and granted TTL in milliseconds. An expired lease that is not yet revoked has 0 remaining.
    #[must_use]
    pub fn remaining(&self, id: LeaseId, now_ms: u64) -> Option<(i64, i64)> {
        let lease = self.0.as_ref()?.leases.get(&id)?;
        // Cap at the granted TTL, even if a new leader extended the lease.
        let remaining = lease.deadline.saturating_sub(now_ms).min(lease.ttl_ms);
        Some((signed(remaining), signed(lease.ttl_ms)))
    }

    /// Takes up to `max` expired leases, oldest first, each with the log index of its grant. The caller proposes their
    /// expiry. A lease that still exists after [`RETRY_MS`] is returned again.
    ///
    /// While more than one batch is in flight, only such retries are returned. Two batches are enough to sync one while
    /// the other is applied.
    pub fn take_expired(&mut self, now_ms: u64, max: usize) -> Vec<(LeaseId, LogIndex)> {
        let Some(deadlines) = &mut self.0 else { return Vec::new() };
        let mut taken = Vec::new();
        let may_take_new = deadlines.retries.len() <= EXPIRY_BATCH;
        while taken.len() < max
            && let Some((due, id)) = deadlines.next_to_propose(may_take_new)
            && due <= now_ms
        {
            let lease = deadlines.leases[&id];
            assert!(lease.deadline <= due, "a lease is checked before its deadline");
            deadlines.set(id, Lease { propose_at: now_ms + RETRY_MS, expiring: true, ..lease });
            taken.push((id, lease.granted));
        }
        taken
    }

    /// Returns whether any lease is due to be taken for expiry.
    #[must_use]
    pub fn has_due(&self, now_ms: u64) -> bool {
        self.next_due_ms().is_some_and(|due| due <= now_ms)
    }

    /// Returns whether [`MANY`] leases will probably expire within [`LOOKAHEAD_MS`].
    ///
    /// A near deadline is not enough, because a short lease always has one. The lease at position [`MANY`] in deadline
    /// order serves as a sample: if it has a checkpoint, it has gone half its TTL without a renewal.
    #[must_use]
    pub fn many_expire_soon(&self, now_ms: u64) -> bool {
        let Some(deadlines) = self.0.as_ref().filter(|deadlines| deadlines.first_attempts.len() >= MANY) else {
            return false;
        };
        let mut soon =
            deadlines.first_attempts.iter().take_while(|(due, _)| due.saturating_sub(now_ms) <= LOOKAHEAD_MS);
        soon.nth(MANY - 1)
            .is_some_and(|(due, id)| *due > now_ms && deadlines.leases[id].checkpoint == CheckpointState::Present)
    }

    /// Takes up to `max_clears` checkpoint clears that renewals wait for, and up to `max_due` checkpoints that are due.
    pub fn take_checkpoints(&mut self, now_ms: u64, max_clears: usize, max_due: usize) -> Vec<TtlCheckpoint> {
        let Some(deadlines) = &mut self.0 else { return Vec::new() };
        let mut checkpoints = Vec::new();
        while checkpoints.len() < max_clears
            && let Some(id) = deadlines.clears.pop_first()
        {
            checkpoints.extend(deadlines.clear_checkpoint(id, now_ms));
        }

        // Each iteration examines one lease and reschedules it, so `max_due` also bounds the work.
        for _ in 0..max_due {
            let Some(&(_, id)) = deadlines.checkpoint_times.first().filter(|(at, _)| *at <= now_ms) else { break };
            checkpoints.extend(deadlines.checkpoint_if_idle(id, now_ms));
        }
        checkpoints
    }

    /// Returns when the next lease is due, so that the caller can sleep until then.
    #[must_use]
    pub fn next_due_ms(&self) -> Option<u64> {
        let deadlines = self.0.as_ref()?;
        [&deadlines.first_attempts, &deadlines.retries]
            .into_iter()
            .filter_map(|set| set.first())
            .map(|(due, _)| *due)
            .min()
    }

    /// Returns by when [`Self::take_checkpoints`] must be called: at once if a renewal waits for a clear, and otherwise
    /// before more than `max_due` leases are due.
    #[must_use]
    pub fn next_checkpoints_ms(&self, max_due: usize) -> Option<u64> {
        let deadlines = self.0.as_ref()?;
        if !deadlines.clears.is_empty() {
            return Some(0);
        }
        deadlines.checkpoint_times.iter().nth(max_due).map(|(at, _)| *at)
    }

    /// Ids by remaining time, least first.
    #[must_use]
    pub fn list(&self) -> Vec<LeaseId> {
        let Some(deadlines) = &self.0 else { return Vec::new() };
        let mut ids: Vec<_> = deadlines.leases.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }
}

impl Deadlines {
    fn track(&mut self, id: LeaseId, grant: Grant, deadline: u64, now_ms: u64, checkpoint: CheckpointState) {
        let ttl_ms = unsigned(grant.ttl_ms);
        let checkpoint_at = now_ms.saturating_add(checkpoint_interval_ms(ttl_ms));
        let lease = Lease {
            granted: grant.index,
            ttl_ms,
            deadline,
            propose_at: deadline,
            checkpoint_at,
            last_activity_ms: now_ms,
            checkpoint,
            expiring: false,
            stream: NO_STREAM,
            promised_until: 0,
            lapse: Lapse::NotRenewed,
        };
        self.remove(id);
        self.set(id, lease);
    }

    fn mark_inherited(&mut self, id: LeaseId, now_ms: u64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.promised_until = now_ms.saturating_add(lease.ttl_ms).saturating_add(lease.ttl_ms / DRIFT_DIVISOR);
            lease.lapse = Lapse::NotRenewedSinceElection;
        }
    }

    /// Returns the next lease to take. A retry already counts as in flight, so it is exempt from the in-flight limit.
    fn next_to_propose(&self, may_take_new: bool) -> Option<(u64, LeaseId)> {
        let new = if may_take_new { self.first_attempts.first() } else { None };
        [new, self.retries.first()].into_iter().flatten().min().copied()
    }

    /// Stores a lease, and moves its entries in `first_attempts`, `retries` and `checkpoint_times` to match.
    fn set(&mut self, id: LeaseId, lease: Lease) {
        let before = self.leases.insert(id, lease);
        if let Some(before) = before {
            self.expiry_queue(before).remove(&(before.propose_at, id));
        }
        if before.is_none_or(|before| before.checkpoint_at != lease.checkpoint_at) {
            if let Some(before) = before {
                self.checkpoint_times.remove(&(before.checkpoint_at, id));
            }
            self.checkpoint_times.insert((lease.checkpoint_at, id));
        }

        self.expiry_queue(lease).insert((lease.propose_at, id));
        debug_assert!(
            self.lists_each_lease_once(),
            "storing a lease leaves it one expiry time and one checkpoint time"
        );
    }

    /// Returns the set that lists this lease's `propose_at`.
    fn expiry_queue(&mut self, lease: Lease) -> &mut BTreeSet<(u64, LeaseId)> {
        if lease.expiring { &mut self.retries } else { &mut self.first_attempts }
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(before) = self.leases.remove(&id) {
            self.expiry_queue(before).remove(&(before.propose_at, id));
            self.checkpoint_times.remove(&(before.checkpoint_at, id));
            self.clears.remove(&id);
        }
        debug_assert!(self.lists_each_lease_once(), "a removed lease leaves no expiry time or checkpoint time");
    }

    /// Returns whether the sets of times have as many entries as there are leases.
    fn lists_each_lease_once(&self) -> bool {
        let leases = self.leases.len();
        self.first_attempts.len() + self.retries.len() == leases && self.checkpoint_times.len() == leases
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns the proposal that clears a renewed lease's checkpoint.
    fn clear_checkpoint(&mut self, id: LeaseId, now_ms: u64) -> Option<TtlCheckpoint> {
        let lease = *self.leases.get(&id)?;
        let number = self.next_number();
        self.set(id, Lease { checkpoint: CheckpointState::Clearing { number, proposed_at: now_ms }, ..lease });
        Some(TtlCheckpoint { id, granted: lease.granted, remaining_ms: None, number })
    }

    /// Schedules the lease's next check, and returns a checkpoint if it has gone a whole interval without a renewal.
    ///
    /// There is no checkpoint for a lease that has expired, still has its full TTL, or waits for a clear.
    fn checkpoint_if_idle(&mut self, id: LeaseId, now_ms: u64) -> Option<TtlCheckpoint> {
        let lease = self.leases[&id];
        let interval_ms = checkpoint_interval_ms(lease.ttl_ms);
        let idle_at = lease.last_activity_ms.saturating_add(interval_ms);
        let remaining = lease.deadline.saturating_sub(now_ms);
        let is_clearing = self.clears.contains(&id) || matches!(lease.checkpoint, CheckpointState::Clearing { .. });
        let was_renewed = idle_at > now_ms;
        let is_partly_used = remaining > 0 && remaining < lease.ttl_ms;
        if was_renewed || !is_partly_used || is_clearing {
            let checkpoint_at = if was_renewed { idle_at } else { now_ms.saturating_add(interval_ms) };
            self.set(id, Lease { checkpoint_at, ..lease });
            return None;
        }

        let number = self.next_number();
        // The checkpoint counts as `Present` before it is even proposed. It may commit at any time from now on, so a
        // renewal must already wait for a clear.
        let checkpoint_at = now_ms.saturating_add(interval_ms);
        self.set(id, Lease { checkpoint_at, last_activity_ms: now_ms, checkpoint: CheckpointState::Present, ..lease });
        Some(TtlCheckpoint { id, granted: lease.granted, remaining_ms: Some(signed(remaining)), number })
    }
}

fn checkpoint_interval_ms(ttl_ms: u64) -> u64 {
    (ttl_ms / 2).clamp(*CHECKPOINT_INTERVAL_MS.start(), *CHECKPOINT_INTERVAL_MS.end())
}

fn unsigned(ttl_ms: i64) -> u64 {
    u64::try_from(ttl_ms).unwrap_or(0)
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
