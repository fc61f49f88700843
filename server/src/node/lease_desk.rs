//! The leader's desk for questions about leases, its own handlers' and other members'.
//!
//! A renewal is answered in three steps, in this order (design.md, section 6):
//! 1. [`LeaseDesk::take`] moves the deadline, if this member's keeper keeps the time of the term;
//! 2. a ReadIndex round *that begins after it* proves that this member led at some time after that, and everything up to
//!    the round's index is applied;
//! 3. [`LeaseDesk::confirmed`] looks whether the keeper still keeps the time of the same term, and whether the lease is
//!    still there, and only then there is an answer.
//!
//! A lease of which the log says that less than all is left has a fourth step: that must be taken back first, or the next
//! leader would count from before the renewal. Its renewal waits here until the note that takes it back is applied
//! ([`LeaseDesk::settled`]).
//!
//! A session may be granted, and renewed, by a member that applies sooner than its leader. Then step 1 finds no lease, and step 3
//! makes up for it: otherwise the leader would not know the stream that it answers, and end the session when an older one breaks.
//!
//! *Why.* A later leader was elected after step 1, so it gave the lease its full time, and more, from later on than the
//! renewal did; what it may find noted was noted after the renewal, and counts it in. And who asks after a revocation was acknowledged is told of it, because the revocation is below the
//! round's index. What finds no answer is dropped: who asked asks again (`asks`).
//!
//! The round's reads carry tickets of a runtime that no mailbox has, so that they come back here.
//!
//! *Bounds.* [`MAX_PENDING`]; above it questions are dropped. What waits for a note is looked through with each that is
//! applied, and goes with the term.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use super::{
    keeper::Keeper,
    mailbox::Ticket,
    message::{LeaseAnswer, LeaseAsk, LeaseTime, LeaseWish},
    thread::lock,
};
use crate::types::{LeaseId, MemberId, Term};

/// Questions under way, of all members: four times what the handlers of one runtime can ask.
const MAX_PENDING: usize = 1 << 16;

/// A question that has come to the leader of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asked {
    pub by: MemberId,
    pub ask: LeaseAsk,
}

/// An answer for whoever asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Told {
    pub to: MemberId,
    pub answer: LeaseAnswer,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    asked: Asked,
    term: Term,
}

#[derive(Debug, Default)]
struct Inner {
    /// By the ticket of their round.
    rounds: BTreeMap<Ticket, Pending>,
    /// Renewals whose round is done and whose lease is not settled.
    unsettled: Vec<Pending>,
}

/// See the top of this file.
#[derive(Debug, Default)]
pub struct LeaseDesk {
    inner: Mutex<Inner>,
}

impl LeaseDesk {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Moves deadlines. Questions that came before this member's keeper keeps the time of the term are dropped.
    pub fn take(&self, keeper: &Keeper, term: Term, now_ms: u64, asked: Vec<(Ticket, Asked)>) {
        let mut inner = self.lock();
        for (ticket, asked) in asked {
            let taken = keeper.with(term, |expiry| {
                asked.ask.wish.carry_out(expiry, asked.ask.id, now_ms);
            });
            if taken.is_ok() && inner.rounds.len() < MAX_PENDING {
                inner.rounds.insert(ticket, Pending { asked, term });
            }
        }
    }

    /// These rounds are done, and what they cover is applied.
    pub fn confirmed(&self, keeper: &Keeper, now_ms: u64, tickets: impl IntoIterator<Item = Ticket>) -> Vec<Told> {
        let mut inner = self.lock();
        let mut told = Vec::new();
        for ticket in tickets {
            let Some(pending) = inner.rounds.remove(&ticket) else { continue };
            if !answer(keeper, now_ms, pending, &mut told) && inner.unsettled.len() < MAX_PENDING {
                inner.unsettled.push(pending);
            }
        }
        told
    }

    /// Notes were applied: some leases may be settled now.
    pub fn settled(&self, keeper: &Keeper, now_ms: u64) -> Vec<Told> {
        let mut told = Vec::new();
        self.lock().unsettled.retain(|pending| !answer(keeper, now_ms, *pending, &mut told));
        told
    }

    /// Their rounds came to nothing.
    pub fn forget(&self, tickets: impl IntoIterator<Item = Ticket>) {
        let mut inner = self.lock();
        for ticket in tickets {
            inner.rounds.remove(&ticket);
        }
    }
}

/// False: not yet. Who does not keep the time any more has no answer, and will not have one.
fn answer(keeper: &Keeper, now_ms: u64, pending: Pending, told: &mut Vec<Told>) -> bool {
    let LeaseAsk { ticket, id, wish } = pending.asked.ask;
    let renew = wish.renews();
    let found = keeper.with(pending.term, |expiry| {
        if matches!(wish, LeaseWish::Renew { stream } if expiry.has_missed(id, stream)) {
            wish.carry_out(expiry, id, now_ms);
        }
        (!renew || expiry.is_settled(id)).then(|| look(expiry, id, renew, now_ms))
    });
    match found {
        Ok(Some(lease)) => told.push(Told { to: pending.asked.by, answer: LeaseAnswer { ticket, lease } }),
        Ok(None) => return false,
        Err(_) => {}
    }
    true
}

/// A lease that ran out is there no more for who renews it, and has no time left for who asks.
pub(super) fn look(expiry: &crate::lease::Expiry, id: LeaseId, renew: bool, now_ms: u64) -> Option<LeaseTime> {
    let (remaining_ms, granted_ms) = expiry.remaining(id, now_ms)?;
    (!renew || remaining_ms > 0).then_some(LeaseTime { remaining_ms, granted_ms })
}
