//! Holds the leader's pending lease queries, from local handlers and from peers.
//!
//! A renewal takes these steps, in order:
//!
//! 1. [`LeaseDesk::take`] extends the deadline, if the lessor is active for this term.
//! 2. A ReadIndex round *started afterwards* confirms leadership, and its index is applied. Its tokens belong to no
//!    mailbox, so they are routed back here.
//! 3. [`LeaseDesk::confirmed`] checks that the lessor is still active for that term and whether the lease still exists,
//!    then responds.
//! 4. If the lease has a checkpoint, the response waits until that is cleared ([`LeaseDesk::settled`]). Otherwise the
//!    next leader would count from before the renewal.
//!
//! A member that applies sooner than the leader may grant and renew a session before the leader tracks it. Step 1 then
//! finds no lease, so step 3 repeats it. Otherwise the leader would not know the current stream, and would end the
//! session when an older one breaks.
//!
//! # Safety argument
//!
//! Any later leader is elected after step 1, so it counts at least the full TTL from a later time, or finds a
//! checkpoint that includes the renewal. A query made after an acknowledged revocation sees it, because the revocation
//! is below the round's index.
//!
//! # Limits
//!
//! Queries that cannot be answered or exceed [`MAX_PENDING`] are dropped, and the requester retries (`forward`). Renewals
//! in step 4 are rechecked whenever a checkpoint entry is applied, and dropped if the term has ended.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use conclave_storage::{
    sync::lock,
    types::{LeaseId, MemberId, Term},
};

use super::lessor::Keeper;
use crate::raft::{
    message::{LeaseAnswer, LeaseAsk, LeaseTime, LeaseWish},
    request::Ticket,
};

/// Maximum pending queries from all members: four times one runtime's limit.
const MAX_PENDING: usize = 1 << 16;

/// A lease query received by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asked {
    pub by: MemberId,
    pub ask: LeaseAsk,
}

/// A response addressed to the requesting member.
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
    /// Queries by the token of their ReadIndex round.
    rounds: BTreeMap<Ticket, Pending>,
    /// Confirmed renewals waiting for a checkpoint to be cleared.
    unsettled: Vec<Pending>,
}

/// The leader's pending lease queries.
#[derive(Debug, Default)]
pub struct LeaseDesk {
    inner: Mutex<Inner>,
}

impl LeaseDesk {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Updates deadlines and queues the queries. Drops them if the lessor is not yet active for `term`.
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

    /// Responds to the queries whose rounds are confirmed and applied.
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

    /// Responds to the renewals whose checkpoints are now cleared.
    pub fn settled(&self, keeper: &Keeper, now_ms: u64) -> Vec<Told> {
        let mut told = Vec::new();
        self.lock().unsettled.retain(|pending| !answer(keeper, now_ms, *pending, &mut told));
        told
    }

    /// Drops the queries whose rounds failed.
    pub fn forget(&self, tickets: impl IntoIterator<Item = Ticket>) {
        let mut inner = self.lock();
        for ticket in tickets {
            inner.rounds.remove(&ticket);
        }
    }
}

/// Adds the response to `told`, or returns `false` if it must wait. Drops the query if leadership was lost.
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

/// Returns a lease's times. An expired lease is missing for a renewal, and has zero time left for other queries.
pub fn look(expiry: &conclave_state::lease::Expiry, id: LeaseId, renew: bool, now_ms: u64) -> Option<LeaseTime> {
    let (remaining_ms, granted_ms) = expiry.remaining(id, now_ms)?;
    (!renew || remaining_ms > 0).then_some(LeaseTime { remaining_ms, granted_ms })
}
