//! Holds the leader's pending lease queries, from local handlers and from peers.
//!
//! A renewal takes these steps, in order:
//!
//! 1. [`PendingLeaseQueries::take`] extends the deadline, if the lessor is active for this term.
//! 2. A ReadIndex round *started afterwards* confirms leadership, and its index is applied. Its tokens belong to no
//!    mailbox, so they are routed back here.
//! 3. [`PendingLeaseQueries::confirmed`] checks that the lessor is still active for that term and whether the lease still exists,
//!    then responds.
//! 4. If the lease has a checkpoint, the response waits until that is cleared ([`PendingLeaseQueries::settled`]). Otherwise the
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

use super::lessor::Lessor;
use crate::raft::{
    message::{LeaseOp, LeaseQuery, LeaseQueryResponse, LeaseTime},
    request::RequestToken,
};

/// Maximum pending queries from all members: four times one runtime's limit.
const MAX_PENDING: usize = 1 << 16;

/// A lease query received by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedQuery {
    pub by: MemberId,
    pub query: LeaseQuery,
}

/// A response addressed to the requesting member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressedResponse {
    pub to: MemberId,
    pub response: LeaseQueryResponse,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    query: ReceivedQuery,
    term: Term,
}

#[derive(Debug, Default)]
struct Inner {
    /// Queries by the token of their ReadIndex round.
    rounds: BTreeMap<RequestToken, Pending>,
    /// Confirmed renewals waiting for a checkpoint to be cleared.
    unsettled: Vec<Pending>,
}

/// The leader's pending lease queries.
#[derive(Debug, Default)]
pub struct PendingLeaseQueries {
    inner: Mutex<Inner>,
}

impl PendingLeaseQueries {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Updates deadlines and queues the queries. Drops them if the lessor is not yet active for `term`.
    pub fn take(&self, lessor: &Lessor, term: Term, now_ms: u64, query: Vec<(RequestToken, ReceivedQuery)>) {
        let mut inner = self.lock();
        for (token, query) in query {
            let taken = lessor.with_target(query.query.op, term, |expiry| {
                query.query.op.execute(expiry, query.query.id, now_ms);
            });
            if taken.is_ok() && inner.rounds.len() < MAX_PENDING {
                inner.rounds.insert(token, Pending { query, term });
            }
        }
    }

    /// Responds to the queries whose rounds are confirmed and applied.
    pub fn confirmed(
        &self,
        lessor: &Lessor,
        now_ms: u64,
        tokens: impl IntoIterator<Item = RequestToken>,
    ) -> Vec<AddressedResponse> {
        let mut inner = self.lock();
        let mut responses = Vec::new();
        for token in tokens {
            let Some(pending) = inner.rounds.remove(&token) else { continue };
            if !respond(lessor, now_ms, pending, &mut responses) && inner.unsettled.len() < MAX_PENDING {
                inner.unsettled.push(pending);
            }
        }
        responses
    }

    /// Responds to the renewals whose checkpoints are now cleared.
    pub fn settled(&self, lessor: &Lessor, now_ms: u64) -> Vec<AddressedResponse> {
        let mut responses = Vec::new();
        self.lock().unsettled.retain(|pending| !respond(lessor, now_ms, *pending, &mut responses));
        responses
    }

    /// Drops the queries whose rounds failed.
    pub fn forget(&self, tokens: impl IntoIterator<Item = RequestToken>) {
        let mut inner = self.lock();
        for token in tokens {
            inner.rounds.remove(&token);
        }
    }
}

/// Adds the response to `responses`, or returns `false` if it must wait. Drops the query if leadership was lost.
fn respond(lessor: &Lessor, now_ms: u64, pending: Pending, responses: &mut Vec<AddressedResponse>) -> bool {
    let LeaseQuery { token, id, op } = pending.query.query;
    let renew = op.renews();
    let found = lessor.with_target(op, pending.term, |expiry| {
        if matches!(op, LeaseOp::Renew { stream } if expiry.has_missed(id, stream)) {
            op.execute(expiry, id, now_ms);
        }
        (!renew || expiry.is_settled(id)).then(|| lease_times(expiry, id, renew, now_ms))
    });
    match found {
        Ok(Some(lease)) => {
            responses.push(AddressedResponse { to: pending.query.by, response: LeaseQueryResponse { token, lease } })
        }
        Ok(None) => return false,
        Err(_) => {}
    }
    true
}

/// Returns a lease's times. An expired lease is missing for a renewal, and has zero time left for other queries.
pub fn lease_times(expiry: &conclave_state::lease::Expiry, id: LeaseId, renew: bool, now_ms: u64) -> Option<LeaseTime> {
    let (remaining_ms, granted_ms) = expiry.remaining(id, now_ms)?;
    (!renew || remaining_ms > 0).then_some(LeaseTime { remaining_ms, granted_ms })
}
