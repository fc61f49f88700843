//! Holds the leader's pending lease queries, from local handlers and from peers.
//!
//! The [`Lessor`] holds the deadlines, and knows of a grant or revocation only once it is applied. It is *active* only
//! on the leader, for one term. A renewal takes these steps, in order:
//!
//! 1. [`PendingLeaseQueries::start`] extends the deadline, if the lessor is active for this term.
//! 2. A ReadIndex round *started afterwards* confirms leadership. If an unapplied entry *concerns* the lease (it may
//!    grant or end it), the round's index must also be applied.
//! 3. [`PendingLeaseQueries::confirmed`] checks that the lessor is still active for that term and whether the lease
//!    still exists, then responds.
//! 4. If the lease has a checkpoint (its remaining time, recorded in the log), the renewal is *unsettled*: the response
//!    waits until an entry that clears the checkpoint commits. Otherwise the next leader would count from before the
//!    renewal.
//!
//! A *session* is a lease that its client renews on a numbered stream, and that is shortened when its latest stream
//! breaks. A follower may apply the grant and forward the first renewal before the leader has applied it. Step 1 then
//! finds no lease, so step 3 repeats it. Otherwise the leader could take an older stream for the latest one.
//!
//! [`Lessor::with_deadlines_for`] runs a closure on the deadlines that an operation addresses: those of leases, or those of
//! ZooKeeper sessions. It fails unless the lessor is active for the given term.
//!
//! # Safety argument
//!
//! A leader change cannot shorten a renewed lease. The round in step 2 shows that no later leader had been elected when
//! step 1 extended the deadline. A later leader therefore starts counting after the renewal. It counts either the full
//! TTL, or the time in a checkpoint that was taken after the renewal, since step 4 has cleared any older checkpoint.
//!
//! A revoked lease cannot be renewed. If the revocation committed before the query arrived, its entry is at or below
//! the round's index. The entry concerns the lease, so step 2 waits until it is applied, and step 3 finds the lease
//! gone.
//!
//! If the sender of a query and the leader are a quorum, step 2 needs no round, and uses the commit index. A later
//! leader would need the sender's vote, and the sender accepts a response only while it still follows the leader and
//! term that it asked (`forward`). So no later leader had been elected at step 1 of an accepted response.
//!
//! # Limits
//!
//! Queries that cannot be answered or exceed [`MAX_PENDING`] are dropped, and the requester retries (`forward`).
//! Renewals in step 4 are rechecked whenever a checkpoint entry is committed or applied, and dropped if the term has
//! ended.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use conclave_storage::{
    sync::lock,
    types::{LeaseId, LogIndex, MemberId, Term},
};

use super::{lessor::Lessor, unapplied::UnappliedEntries};
use crate::raft::{
    driver::Effects,
    message::{LeaseOp, LeaseQuery, LeaseQueryResponse, LeaseTime},
    request::RequestToken,
};

/// Maximum pending queries from all members: four times the requests that one mailbox (`node::handle`) can hold.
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
    received: ReceivedQuery,
    term: Term,
}

#[derive(Debug, Default)]
struct Inner {
    /// Queries by the token of their ReadIndex round.
    rounds: BTreeMap<RequestToken, Pending>,
    /// Confirmed renewals waiting for a checkpoint to be cleared.
    unsettled: Vec<Pending>,
    /// The leases that logged but unapplied entries may grant or end. Set while this member leads.
    unapplied: Option<UnappliedEntries>,
}

impl Inner {
    /// Returns whether the answer to a query is independent of the entries after `applied`, so that the lessor can give
    /// it without waiting for apply.
    fn is_independent(&self, lessor: &Lessor, op: LeaseOp, id: LeaseId, applied: LogIndex) -> bool {
        let Some(unapplied) = &self.unapplied else { return false };
        // The entry that opens a ZooKeeper session does not contain its ID, so `unapplied` cannot tell which session it
        // concerns. A session that the lessor does not track may thus be about to open, and its renewal must wait for
        // apply. `remaining` only tests for existence here, so the time passed to it does not matter.
        let is_tracked =
            || lessor.with_deadlines_for(op, unapplied.term, |expiry| expiry.remaining(id, 0).is_some()) == Ok(true);
        !unapplied.concern(op, id, applied) && (op != LeaseOp::RenewZooKeeper || is_tracked())
    }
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

    /// Processes the effects of one Raft step. Must run before the step's entries are sent or persisted.
    ///
    /// A confirmed query normally waits like a read, until its round's index is applied. If no unapplied entry concerns
    /// its lease, this removes its token from `effects.reads` and responds at once.
    pub fn step(
        &self,
        lessor: &Lessor,
        now_ms: u64,
        applied: LogIndex,
        effects: &mut Effects,
    ) -> Vec<AddressedResponse> {
        let status = effects.raft_status;
        self.start(lessor, status.term, now_ms, std::mem::take(&mut effects.lease_queries));

        // Track the entries that this member logs as the leader of the current term.
        let mut inner = self.lock();
        let is_same_leadership =
            status.leading && inner.unapplied.as_ref().is_some_and(|unapplied| unapplied.term == status.term);
        if !is_same_leadership {
            inner.unapplied = None;
        }
        let logged = effects.persist.iter().flat_map(|persist| &persist.batch.entries);
        for entry in logged.filter(|entry| status.leading && entry.term == status.term) {
            inner.unapplied.get_or_insert_with(|| UnappliedEntries::starting_at(entry)).add(entry);
        }
        // Only a leader has queries to answer.
        let Some(unapplied) = &mut inner.unapplied else { return Vec::new() };
        let committed_clears = unapplied.advance(status.commit, applied);

        // Take the confirmed queries that no unapplied entry concerns. A query that only asks for the remaining time
        // (`LeaseOp::Nothing`) always waits for apply.
        let skips_apply = |token: &mut RequestToken| {
            let query = inner.rounds.get(token).map(|pending| pending.received.query);
            query.is_some_and(|LeaseQuery { id, op, .. }| {
                op != LeaseOp::Nothing && inner.is_independent(lessor, op, id, applied)
            })
        };
        let independent_tokens: Vec<_> = match &mut effects.reads {
            Some(reads) => reads.tokens.extract_if(.., skips_apply).collect(),
            None => Vec::new(),
        };
        drop(inner);

        // An entry that clears a checkpoint need only be committed for step 4, because any later leader applies it
        // before it expires a lease. So tell the lessor now, and respond to the renewals that waited for it.
        let mut responses = Vec::new();
        if !committed_clears.is_empty() {
            lessor.follow(committed_clears.into_iter(), now_ms);
            responses = self.settled(lessor, now_ms);
        }
        responses.extend(self.confirmed(lessor, now_ms, independent_tokens));
        responses
    }

    /// Returns whether no entry after `applied` can change the answer to a query.
    pub fn is_independent(&self, lessor: &Lessor, op: LeaseOp, id: LeaseId, applied: LogIndex) -> bool {
        self.lock().is_independent(lessor, op, id, applied)
    }

    /// Updates deadlines and queues the queries. Drops them if the lessor is not yet active for `term`.
    pub(crate) fn start(&self, lessor: &Lessor, term: Term, now_ms: u64, queries: Vec<(RequestToken, ReceivedQuery)>) {
        let mut inner = self.lock();
        for (token, received) in queries {
            let query = received.query;
            let executed = lessor.with_deadlines_for(query.op, term, |expiry| query.execute(expiry, now_ms));
            if executed.is_ok() && inner.rounds.len() < MAX_PENDING {
                inner.rounds.insert(token, Pending { received, term });
            }
        }
    }

    /// Responds to the queries whose rounds are confirmed, once no unapplied entry of the round concerns their leases.
    /// A renewal whose lease still has a checkpoint is kept for [`Self::settled`] instead.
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
            if !try_respond(lessor, now_ms, pending, &mut responses) && inner.unsettled.len() < MAX_PENDING {
                inner.unsettled.push(pending);
            }
        }
        responses
    }

    /// Responds to the renewals whose checkpoints are now cleared.
    pub fn settled(&self, lessor: &Lessor, now_ms: u64) -> Vec<AddressedResponse> {
        let mut responses = Vec::new();
        self.lock().unsettled.retain(|pending| !try_respond(lessor, now_ms, *pending, &mut responses));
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

/// Returns `false` if the query must keep waiting for its lease's checkpoint to be cleared. Otherwise the query is
/// finished: its response was added to `responses`, or it was dropped because leadership was lost.
fn try_respond(lessor: &Lessor, now_ms: u64, pending: Pending, responses: &mut Vec<AddressedResponse>) -> bool {
    let LeaseQuery { token, id, op, .. } = pending.received.query;
    let renew = op.renews();
    let found = lessor.with_deadlines_for(op, pending.term, |expiry| {
        // If the session exists but has seen no renewal on this stream or a later one, then step 1 ran before the grant
        // was applied. Repeat that step.
        if matches!(op, LeaseOp::Renew { stream } if expiry.has_missed(id, stream)) {
            op.execute(expiry, id, now_ms);
        }
        let must_wait = renew && !expiry.is_settled(id);
        if must_wait { None } else { Some(lease_times(expiry, id, renew, now_ms)) }
    });
    match found {
        Ok(Some(lease)) => {
            responses.push(AddressedResponse { to: pending.received.by, response: LeaseQueryResponse { token, lease } })
        }
        // The lease's checkpoint is not cleared yet.
        Ok(None) => return false,
        // Leadership was lost. The requester asks the next leader.
        Err(_) => {}
    }
    true
}

/// Returns a lease's times. An expired lease is missing for a renewal, and has zero time left for other queries.
pub fn lease_times(expiry: &conclave_state::lease::Expiry, id: LeaseId, renew: bool, now_ms: u64) -> Option<LeaseTime> {
    let (remaining_ms, granted_ms) = expiry.remaining(id, now_ms)?;
    (!renew || remaining_ms > 0).then_some(LeaseTime { remaining_ms, granted_ms })
}
