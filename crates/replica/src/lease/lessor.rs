//! The *lessor* holds the deadlines of leases and ZooKeeper sessions while this member leads. The apply thread updates
//! it, and the Raft thread polls it for commands to propose.
//!
//! Only apply starts the lessor and adds or removes leases, so it mirrors the lease table at the applied index. A lease
//! is thus tracked before its grant is acknowledged, and none is missed between a new leader's table scan and its first
//! grant. An expiry is valid only in the term in which it was proposed.
//!
//! A *checkpoint* records a lease's remaining time in the log, so that the next leader does not restart its full TTL.
//! A renewal must *clear* the checkpoint with another entry before it is acknowledged.

use std::sync::{
    Mutex, MutexGuard,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use conclave_state::{
    error::Error,
    lease::{self, EXPIRY_BATCH, Expiry, TtlCheckpoint},
    mvcc::ReadView,
    state::LeaseEffect,
    znode::{self, SessionChange},
};
use conclave_storage::{
    sync::lock,
    types::{LeaseId, LogIndex, Term},
};
use conclave_wire::conclave::raft::v1::{LeaseCheckpoint, LeaseEnd, LeaseExpire, LeaseLeft, command};

use super::{forward::fresh_ms, zookeeper};
use crate::{
    raft::message::LeaseOp,
    throttle::{Throttle, WorkClass},
};

/// Maximum checkpoints cleared per poll. It is high because renewals wait for them. They fill an entry of about 10 KiB.
const MAX_CLEARS_PER_POLL: usize = 500;
/// Maximum new checkpoints per poll (5,000 per second). More would delay writes, and a late checkpoint only extends
/// the lease under the next leader.
const MAX_CHECKPOINTS_PER_POLL: usize = 50;

/// A clear has no remaining time, and is encoded with `left_ms` 0.
fn encode_checkpoint(checkpoint: TtlCheckpoint) -> LeaseLeft {
    let TtlCheckpoint { id, granted, remaining_ms, number } = checkpoint;
    LeaseLeft { id: id.0, left_ms: remaining_ms.unwrap_or(0), granted_index: granted.0, number }
}

#[derive(Debug, Default)]
struct Inner {
    leases: Expiry,
    zookeeper_sessions: Expiry,
    /// The term in which this member leads, if it does.
    term: Option<Term>,
    /// The throttle allows no further expiry before this time.
    throttled_until_ms: u64,
}

/// Tracks lease deadlines while this member leads.
#[derive(Debug)]
pub struct Lessor {
    inner: Mutex<Inner>,
    /// Time that a new leader adds to each lease, since clients could not renew without a leader.
    extend_ms: u64,
    /// Time added to every TTL. The response to a renewal may be this old when the client starts counting the TTL, and
    /// the lease must not expire before the client expects.
    grace_ms: u64,
    /// See [`Lessor::has_backlog`].
    backlog: AtomicBool,
}

impl Lessor {
    /// Creates a lessor that extends each lease by `election_ms` on promotion.
    #[must_use]
    pub fn new(election_ms: u64) -> Self {
        let backlog = AtomicBool::new(false);
        Self { inner: Mutex::default(), extend_ms: election_ms, grace_ms: fresh_ms(election_ms), backlog }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    fn lock_as_leader(&self, term: Term) -> Result<MutexGuard<'_, Inner>, Error> {
        let inner = self.lock();
        if inner.term == Some(term) { Ok(inner) } else { Err(Error::NotLeader) }
    }

    /// Starts tracking the leases in `view`, as leader of `term`.
    pub fn promote(&self, term: Term, view: &ReadView, now_ms: u64) {
        let leases = lease::all_stored(&view.view);
        let sessions: Vec<_> = znode::all_sessions(&view.view).map(zookeeper::as_lease).collect();
        let mut inner = self.lock();
        inner.leases.promote(leases.into_iter(), now_ms, self.extend_ms, self.grace_ms);
        inner.zookeeper_sessions.promote(sessions.into_iter(), now_ms, self.extend_ms, self.grace_ms);
        inner.term = Some(term);
    }

    /// Stops tracking leases after leadership is lost.
    pub fn demote(&self) {
        let mut inner = self.lock();
        inner.leases.demote();
        inner.zookeeper_sessions.demote();
        inner.term = None;
    }

    /// Processes lease effects in apply order. Returns `true` if some leases were revoked and more have expired.
    pub fn follow(&self, effects: impl Iterator<Item = LeaseEffect>, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let leader_term = inner.term;
        let mut revoked = false;
        for effect in effects {
            match effect {
                // `checkpointed` is true for a checkpoint, and false for a clear. This leader noted its own checkpoint
                // when it proposed the entry. A renewal may have cleared it since, so it must not be noted again.
                LeaseEffect::Checkpointed { checkpointed: true, term, .. } if leader_term == Some(term) => {}
                LeaseEffect::Checkpointed { id, checkpointed, term, number } => {
                    // Each leader numbers its own checkpoints.
                    let own_number = (leader_term == Some(term)).then_some(number);
                    inner.leases.checkpoint_applied(id, checkpointed, own_number, now_ms);
                }
                LeaseEffect::Granted { id, grant, term } => {
                    inner.leases.granted(id, grant, now_ms);
                    // An earlier leader made this grant, and may have renewed the lease too.
                    if leader_term != Some(term) {
                        inner.leases.inherited(id, now_ms);
                    }
                }
                LeaseEffect::Revoked { id } => {
                    inner.leases.revoked(id);
                    revoked = true;
                }
            }
        }
        revoked && inner.leases.has_due(now_ms)
    }

    /// Processes changes of ZooKeeper sessions in apply order.
    pub fn follow_sessions(&self, changes: &[SessionChange], now_ms: u64) {
        let mut inner = self.lock();
        changes.iter().for_each(|change| zookeeper::follow(&mut inner.zookeeper_sessions, *change, now_ms));
    }

    /// Calls `action` with the leases' deadlines, if this member is the leader of `term`.
    ///
    /// # Errors
    /// `NotLeader`.
    pub fn with<R>(&self, term: Term, action: impl FnOnce(&mut Expiry) -> R) -> Result<R, Error> {
        let mut inner = self.lock_as_leader(term)?;
        Ok(action(&mut inner.leases))
    }

    /// Like [`Lessor::with`], but passes the deadlines of ZooKeeper sessions if `op` is `RenewZooKeeper`.
    ///
    /// # Errors
    /// `NotLeader`.
    pub fn with_deadlines_for<R>(
        &self,
        op: LeaseOp,
        term: Term,
        action: impl FnOnce(&mut Expiry) -> R,
    ) -> Result<R, Error> {
        let mut inner = self.lock_as_leader(term)?;
        Ok(action(if op == LeaseOp::RenewZooKeeper { &mut inner.zookeeper_sessions } else { &mut inner.leases }))
    }

    /// Returns the expiry and checkpoint commands due at this tick. Both are bounded, and the rest waits for the next
    /// tick.
    pub fn due(&self, term: Term, throttle: &Throttle, now_ms: u64) -> Vec<command::Kind> {
        let expired = self.due_expiry(term, throttle, now_ms);

        let checkpoints =
            self.with(term, |expiry| expiry.take_checkpoints(now_ms, MAX_CLEARS_PER_POLL, MAX_CHECKPOINTS_PER_POLL));
        let leases: Vec<_> = checkpoints.unwrap_or_default().into_iter().map(encode_checkpoint).collect();
        let checkpoints = (!leases.is_empty()).then_some(command::Kind::LeaseCheckpoint(LeaseCheckpoint { leases }));

        let expired_sessions =
            self.with_deadlines_for(LeaseOp::RenewZooKeeper, term, |expiry| zookeeper::take_expired(expiry, now_ms));
        expired.into_iter().chain(checkpoints).chain(expired_sessions.unwrap_or_default()).collect()
    }

    /// Like [`Lessor::due`], but returns only the command that expires leases. One batch of expiries can thus follow
    /// another without waiting for a tick.
    pub fn due_expiry(&self, term: Term, throttle: &Throttle, now_ms: u64) -> Option<command::Kind> {
        let mut inner = self.lock();
        let mut expired = Vec::new();
        let is_leader = inner.term == Some(term);
        if is_leader && now_ms >= inner.throttled_until_ms {
            let batch = throttle.rate(WorkClass::LeaseExpiry).unwrap_or(u64::MAX).min(EXPIRY_BATCH as u64);
            expired = inner.leases.take_expired(now_ms, batch as usize);
            let delay = throttle.charge(WorkClass::LeaseExpiry, expired.len() as u64);
            inner.throttled_until_ms = now_ms + delay.as_millis() as u64;
        }
        self.backlog.store(is_leader && inner.leases.has_due(now_ms), Relaxed);

        let end = |(LeaseId(id), LogIndex(granted_index))| LeaseEnd { id, granted_index };
        let leases: Vec<_> = expired.into_iter().map(end).collect();
        (!leases.is_empty()).then_some(command::Kind::LeaseExpire(LeaseExpire { leases }))
    }

    /// Returns the time beyond which a resting leader must not postpone [`Lessor::due`], if there is one.
    ///
    /// # Errors
    /// `NotLeader`.
    pub fn next_poll_ms(&self, term: Term) -> Result<Option<u64>, Error> {
        let inner = self.lock_as_leader(term)?;
        let checkpoints_ms = inner.leases.next_checkpoints_ms(MAX_CHECKPOINTS_PER_POLL);
        let times_ms = [inner.leases.next_due_ms(), inner.zookeeper_sessions.next_due_ms(), checkpoints_ms];
        Ok(times_ms.into_iter().flatten().min())
    }

    /// Returns whether expired leases were left waiting at the last poll. Takes no lock.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.backlog.load(Relaxed)
    }

    /// See [`Expiry::many_expire_soon`].
    #[must_use]
    pub fn many_expire_soon(&self, now_ms: u64) -> bool {
        self.lock().leases.many_expire_soon(now_ms)
    }
}
