//! The member's interface for renewing and inspecting leases.
//!
//! A *query* renews, shortens or inspects a lease. Only the leader runs the lease timers, so a query normally takes a
//! slot in the mailbox, and waits there for the leader's answer or for its deadline.
//!
//! The *mailbox* holds the requests that wait for an outcome. The *lessor* owns the timers. Its methods `with` and
//! `with_deadlines_for` lend them to a closure, as `expiry`, and fail unless this member is the leader in the given term.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use conclave_replica::{
    lease::pending_queries,
    raft::message::{LeaseOp, LeaseQuery, LeaseTime},
};
use conclave_state::{error::Error, lease::Pace, session::SessionLoad};
use conclave_storage::{sync::lock, types::LeaseId};

use super::{
    Handle,
    mailbox::{Outcome, Waiting},
};
use crate::runtime::revocations::Revocations;

/// A lease query that proceeds without being polled. It yields `None` if the lease does not exist.
pub struct StartedQuery<'a> {
    handle: &'a Handle,
    progress: Progress,
}

enum Progress {
    Answered(Result<Option<LeaseTime>, Error>),
    Queued(Waiting),
}

impl StartedQuery<'_> {
    /// Returns whether this query had to be queued, and another would leave enough slots for other clients' requests.
    #[must_use]
    pub fn leaves_spare_slots(&self) -> bool {
        matches!(self.progress, Progress::Queued(_)) && self.handle.mailbox.has_spare_slots()
    }
}

impl Future for StartedQuery<'_> {
    type Output = Result<Option<LeaseTime>, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let shared = &self.handle.shared;
        match &mut self.progress {
            Progress::Answered(answer) => Poll::Ready(*answer),
            Progress::Queued(waiting) => Pin::new(waiting).poll(cx).map(|outcome| match outcome {
                Outcome::Lease(Err(Error::Timeout)) if !shared.has_leader() => Err(Error::NoLeader),
                Outcome::Lease(answer) => answer,
                Outcome::Response(_) | Outcome::Read(_) => unreachable!("a lease query slot receives a lease status"),
            }),
        }
    }
}

impl Handle {
    /// Subscribes to the revocations that this member applies from now on.
    #[must_use]
    pub fn revocations(&self) -> Revocations {
        self.shared.revocations.subscribe()
    }

    /// Calls `action` with the load of this member's sessions, and the current time in milliseconds.
    pub fn with_session_load<T>(&self, action: impl FnOnce(&mut SessionLoad, u64) -> T) -> T {
        action(&mut lock(&self.shared.stats.session_load), self.shared.now_ms())
    }

    /// Renews a lease and returns its TTL in milliseconds, or `None` if it does not exist.
    ///
    /// # Errors
    /// `NoLeader` or `Timeout` if no leader was confirmed in time, `RequestTooManyRequests` or `Stopped`.
    pub async fn lease_renew(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        // Stream 0 stands for a lease that is not a session.
        self.session_renew(id, 0, Pace::Urgent).await
    }

    /// As [`Handle::lease_renew`], for a session. A session's client streams are numbered from 1, and `stream` is the
    /// one on which the renewal arrived.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`].
    pub async fn session_renew(&self, id: LeaseId, stream: u64, pace: Pace) -> Result<Option<i64>, Error> {
        Ok(self.lease(id, LeaseOp::Renew { stream }, pace).await?.map(|lease| lease.granted_ms))
    }

    /// Reports that a session's stream broke. The holder has `remaining_ms` to renew on another stream.
    /// `silent` says that this member ended the stream for lack of heartbeats.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`]. The session then lasts until its lease expires.
    pub async fn session_broke(&self, id: LeaseId, stream: u64, remaining_ms: u64, silent: bool) -> Result<(), Error> {
        self.lease(id, LeaseOp::Shorten { stream, remaining_ms, silent: Some(silent) }, Pace::Urgent).await.map(|_| ())
    }

    /// Returns a lease's remaining and granted time, or `None` if it does not exist.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`].
    pub async fn lease_remaining(&self, id: LeaseId) -> Result<Option<LeaseTime>, Error> {
        self.lease(id, LeaseOp::Nothing, Pace::Urgent).await
    }

    /// Returns the leases ordered by remaining time, or `None` if this member is not the leader.
    #[must_use]
    #[inline]
    pub fn leases_by_time(&self) -> Option<Vec<LeaseId>> {
        self.shared.lessor.with(self.shared.term(), |expiry| expiry.list()).ok()
    }

    /// Starts a renewal, for a caller that keeps many in flight. It fails as [`Handle::lease_renew`] does.
    #[must_use]
    pub fn start_renewal(&self, id: LeaseId, pace: Pace) -> StartedQuery<'_> {
        self.lease(id, LeaseOp::Renew { stream: 0 }, pace)
    }

    pub(super) fn lease(&self, id: LeaseId, op: LeaseOp, pace: Pace) -> StartedQuery<'_> {
        let progress = self.start_query(id, op, pace).unwrap_or_else(|error| Progress::Answered(Err(error)));
        StartedQuery { handle: self, progress }
    }

    fn start_query(&self, id: LeaseId, op: LeaseOp, pace: Pace) -> Result<Progress, Error> {
        let shared = &self.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped);
        }

        // A sole member need not confirm its leadership, so it answers at once unless an unapplied entry affects the
        // lease. A shortened lease may be due before the Raft thread's rest ends, so that query goes to the thread.
        if shared.reads_are_local()
            && !matches!(op, LeaseOp::Shorten { .. })
            && shared.pending_queries.is_independent(&shared.lessor, op, id, shared.applied())
        {
            let now_ms = shared.now_ms();
            let renews = op.renews();
            let found = shared.lessor.with_deadlines_for(op, shared.term(), |expiry| {
                op.execute(expiry, id, now_ms);
                // A checkpoint stores the remaining time of a lease, and a later leader resumes from it. That would
                // undo this renewal, so the answer must wait until the lease is settled: it has no checkpoint.
                let may_answer = !renews || expiry.is_settled(id);
                may_answer.then(|| pending_queries::lease_times(expiry, id, renews, now_ms))
            });
            // The query is queued after all if the timers do not run in this term, or if the renewal must wait.
            if let Ok(Some(lease)) = found {
                return Ok(Progress::Answered(Ok(lease)));
            }
        }

        if pace == Pace::Shared {
            let (token, waiting) = self.mailbox.await_renewal(self.deadline_ms())?;
            shared.deferred_renewals.add(shared.now_ms(), LeaseQuery { token, id, op, waited_ms: 0 });
            return Ok(Progress::Queued(waiting));
        }
        self.mailbox.query_lease(id, op, self.deadline_ms()).map(Progress::Queued)
    }
}
