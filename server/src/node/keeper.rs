//! The leader's lease keeper: the pure clockwork of `lease` under a lock, fed by apply, looked at by the raft thread.
//!
//! It is promoted and fed by the apply thread only, in the order of the log: what it holds is the table as of the applied
//! index, so a lease is known before its grant is answered, and none is forgotten between the table that a new leader
//! reads and the first grant of its term. Expiry is proposed in the leader's own term and counts in no other.

use std::{
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_proto::conclave::raft::v1::{LeaseCheckpoint, LeaseEnd, LeaseExpire, LeaseLeft, command};

use super::{asks::fresh_ms, thread::lock};
use crate::{
    error::Error,
    lease::{self, Expiry, Note},
    mvcc::ReadView,
    state::LeaseEffect,
    types::{LeaseId, LogIndex, Term},
};

/// Notes of one look for which clients wait: one entry of about 10 KiB.
const MAX_AWAITED_A_LOOK: usize = 500;
/// Those that nobody waits for, 5,000 a second: writes would wait behind more, and a lease that is noted later only lives longer under the
/// next leader.
const MAX_NOTES_A_LOOK: usize = 50;

fn left(note: Note) -> LeaseLeft {
    let Note { id, granted, left_ms, number } = note;
    LeaseLeft { id: id.0, left_ms: left_ms.unwrap_or(0), granted_index: granted.0, number }
}

#[derive(Debug, Default)]
struct Inner {
    expiry: Expiry,
    term: Option<Term>,
}

#[derive(Debug)]
/// See the top of this file.
pub struct Keeper {
    inner: Mutex<Inner>,
    /// What a new leader adds to each lease: clients could not renew while there was none.
    extend_ms: u64,
    /// What every lease gets beyond its TTL: an answer may be so old when its client hears it and begins to count.
    grace_ms: u64,
    /// See [`Keeper::has_backlog`].
    backlog: AtomicBool,
}

impl Keeper {
    /// `election_ms` is what a new leader adds to each lease.
    #[must_use]
    pub fn new(election_ms: u64) -> Self {
        let backlog = AtomicBool::new(false);
        Self { inner: Mutex::default(), extend_ms: election_ms, grace_ms: fresh_ms(election_ms), backlog }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// This member leads, as of the view.
    pub fn promote(&self, term: Term, view: &ReadView, now_ms: u64) {
        let leases = lease::standings(&view.view);
        let mut inner = self.lock();
        inner.expiry.promote(leases.into_iter(), now_ms, self.extend_ms, self.grace_ms);
        inner.term = Some(term);
    }

    /// This member does not lead.
    pub fn demote(&self) {
        let mut inner = self.lock();
        inner.expiry.demote();
        inner.term = None;
    }

    /// From apply, in order. True: some were revoked, and more have run out.
    pub fn follow(&self, effects: impl Iterator<Item = LeaseEffect>, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let own = inner.term;
        let mut revoked = false;
        for effect in effects {
            match effect {
                LeaseEffect::Noted { id, noted, term, number } => {
                    inner.expiry.noted(id, noted, (own == Some(term)).then_some(number), now_ms);
                }
                LeaseEffect::Granted { id, grant, term } => {
                    inner.expiry.granted(id, grant, now_ms);
                    if own != Some(term) {
                        inner.expiry.inherited(id, now_ms);
                    }
                }
                LeaseEffect::Revoked { id } => {
                    inner.expiry.revoked(id);
                    revoked = true;
                }
            }
        }
        revoked && inner.expiry.has_due(now_ms)
    }

    /// Runs on the clockwork of the leader in `term`; anybody else has none.
    ///
    /// # Errors
    /// `NotLeader`.
    pub fn with<R>(&self, term: Term, look: impl FnOnce(&mut Expiry) -> R) -> Result<R, Error> {
        let mut inner = self.lock();
        if inner.term != Some(term) {
            return Err(Error::NotLeader);
        }
        Ok(look(&mut inner.expiry))
    }

    /// With each tick: a command that ends what ran out, and one that notes what is left of leases; bounded, the rest comes with the
    /// next look.
    pub fn due(&self, term: Term, now_ms: u64) -> Vec<command::Kind> {
        let ends = self.ends(term, now_ms);
        let notes = self.with(term, |expiry| expiry.take_notes(now_ms, MAX_AWAITED_A_LOOK, MAX_NOTES_A_LOOK));
        let leases: Vec<_> = notes.unwrap_or_default().into_iter().map(left).collect();
        let notes = (!leases.is_empty()).then_some(command::Kind::LeaseCheckpoint(LeaseCheckpoint { leases }));
        ends.into_iter().chain(notes).collect()
    }

    /// The first of these two alone: it does not wait for a tick when the one before it is applied.
    pub fn ends(&self, term: Term, now_ms: u64) -> Option<command::Kind> {
        let taken = self.with(term, |expiry| (expiry.take_piece(now_ms), expiry.has_due(now_ms)));
        let (expired, more_wait) = taken.unwrap_or_default();
        self.backlog.store(more_wait, Relaxed);
        let end = |(LeaseId(id), LogIndex(granted_index))| LeaseEnd { id, granted_index };
        let leases: Vec<_> = expired.into_iter().map(end).collect();
        (!leases.is_empty()).then_some(command::Kind::LeaseExpire(LeaseExpire { leases }))
    }

    /// See [`Expiry::ending_took`].
    pub fn ending_took(&self, leases: usize, time: Duration) {
        self.lock().expiry.ending_took(leases, time);
    }

    /// Whether leases waited for their turn at the last look. Takes no lock.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.backlog.load(Relaxed)
    }

    /// See [`Expiry::many_end_soon`].
    #[must_use]
    pub fn many_end_soon(&self, now_ms: u64) -> bool {
        self.lock().expiry.many_end_soon(now_ms)
    }
}
