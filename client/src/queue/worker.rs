//! Claims jobs in order, at a cost that does not grow with the number of workers.
//!
//! A claim reads the first ready jobs, and then writes to claim those [candidates](super::candidates) that no rival has
//! taken. A worker that gets none [pauses](super::contention) if the queue has a backlog, and otherwise waits in the
//! [line](super::line).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use conclave_proto::{etcdserverpb::TxnRequest, mvccpb::KeyValue};

use super::{
    Claim, Queue,
    candidates::{Candidates, Won},
    contention::Contention,
    line::{LINE, Place, Position, worker_key},
    record::JobRecord,
    sweep::{Sweeper, View, delete_keys_of_idle_workers},
};
use crate::{
    Error, Keys,
    store::{Attempts, Lease, cancel_on, is_prefix_full, until_protected},
    txn,
};

/// Bodies of this total size always fit in the response to a write. Larger ones would also delay other writes.
const SMALL_BODIES_BYTES: usize = 32 << 10;
/// How long the other waiters leave a task to the first one.
const TAKEOVER_MS: u64 = 500;

/// Claims jobs from a queue. Reuse it: it tracks the age of other workers' claims.
pub struct Worker {
    /// Its options are those of the latest read.
    queue: Queue,
    lease: Arc<dyn Lease>,
    sweeper: Sweeper,
    contention: Contention,
    /// The bodies of the previous claim were small, so the next write also reads its own.
    expects_small_bodies: bool,
}

debug_fields!(Worker { queue: queue });

impl Worker {
    pub(super) fn new(queue: Queue, lease: Arc<dyn Lease>) -> Self {
        Self {
            queue,
            lease,
            sweeper: Sweeper::default(),
            contention: Contention::default(),
            expects_small_bodies: false,
        }
    }

    /// Waits for jobs without polling, and claims the first `max` (up to [`MAX_BATCH`](crate::store::MAX_BATCH)). Jobs
    /// claimed by a cancelled or failed call are requeued like dropped claims.
    ///
    /// # Errors
    /// [`Error::SessionLost`], [`Error::Foreign`], or any request error.
    pub async fn claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        txn::check_batch(max)?;
        match self.wait_and_claim(max).await {
            Err(error) if is_prefix_full(&error) => {}
            outcome => return outcome,
        }
        // A full prefix quota leaves space for only one claim.
        delete_keys_of_idle_workers(&self.queue.prefix).await?;
        self.wait_and_claim(1).await
    }

    async fn wait_and_claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        loop {
            // An unprotected claim would only cost the job an attempt.
            until_protected(&*self.queue.prefix.store, &*self.lease).await?;
            let began_ms = self.queue.prefix.store.steady_ms();
            let (ready, revision) = self.read_ready(max).await?;
            let has_backlog = ready.len() == self.contention.candidates(max);

            let mut claims = self.claim_jobs(&ready, max, None).await?;
            if claims.is_empty() && !has_backlog {
                claims = self.claim_in_line(max, revision).await?;
            }
            if !claims.is_empty() {
                return Ok(claims);
            }

            let can_name_more_jobs = ready.len() < self.contention.candidates(max);
            if has_backlog && !can_name_more_jobs {
                let store = &self.queue.prefix.store;
                let attempt_ms = store.steady_ms().saturating_sub(began_ms);
                store.pause(self.contention.next_pause_ms(attempt_ms, store.random())).await;
            }
        }
    }

    /// Claims ready jobs without waiting. The result may be empty.
    ///
    /// # Errors
    /// Same as [`Worker::claim`], or [`Error::Contended`].
    pub async fn try_claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        txn::check_batch(max)?;
        match self.claim_ready(max).await {
            Err(error) if is_prefix_full(&error) => {}
            outcome => return outcome,
        }
        delete_keys_of_idle_workers(&self.queue.prefix).await?;
        self.claim_ready(1).await
    }

    async fn claim_ready(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        let mut retries = Attempts::default();
        loop {
            let (ready, _) = self.read_ready(max).await?;
            let claims = self.claim_jobs(&ready, max, None).await?;
            if ready.is_empty() || !claims.is_empty() {
                return Ok(claims);
            }
            retries.back_off(&*self.queue.prefix.store).await?;
        }
    }

    /// Returns the first ready jobs and the revision of the read. Sweeps first if that is due.
    async fn read_ready(&mut self, max: usize) -> Result<(Vec<KeyValue>, i64), Error> {
        let candidates = self.contention.candidates(max);
        if self.sweeper.is_due(&self.queue) {
            let view = self.sweeper.sweep(&mut self.queue, candidates, None).await?;
            if !view.has_moved_jobs {
                return Ok((view.ready, view.revision));
            }
        }

        let prefix = &self.queue.prefix;
        let ([about, ready], revision) =
            prefix.read([self.queue.read_options(), txn::first(prefix.all("ready/"), candidates)]).await?;
        self.queue.options = self.queue.options_in(&about)?;
        Ok((ready.kvs, revision))
    }

    /// Joins the line, and claims jobs when it is this worker's turn. The result is empty if the worker has no place.
    async fn claim_in_line(&mut self, max: usize, revision: i64) -> Result<Vec<Claim>, Error> {
        match Place::enter(&self.queue.prefix, self.lease.id(), revision).await {
            Ok(Some(mut place)) => {
                let turn = cancel_on(place.leave_when_blocked(), self.claim_in_turn(max, &place)).await;
                let claims = turn.transpose()?.unwrap_or_default();
                place.forget();
                Ok(claims)
            }
            Ok(None) => Ok(Vec::new()),
            // A store that has no space for the key must not stop a worker that only waits, even if it refuses a retry.
            Err(Error::Refused { .. } | Error::Unknown(_)) => {
                let view = self.sweeper.sweep(&mut self.queue, 1, None).await?;
                if view.ready.is_empty() && !view.has_moved_jobs {
                    self.sleep(&view).await?;
                }
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns once the key of `place` is deleted: with the claims, or with none if another write deleted it.
    async fn claim_in_turn(&mut self, max: usize, place: &Place) -> Result<Vec<Claim>, Error> {
        // The first waiter, and since when this worker has seen it leave jobs ready.
        let mut suspect: Option<(Option<Bytes>, u64)> = None;
        loop {
            until_protected(&*self.queue.prefix.store, &*self.lease).await?;
            let candidates = self.contention.candidates(max);
            let view = self.sweeper.sweep(&mut self.queue, candidates, Some(place)).await?;
            if view.has_moved_jobs {
                continue;
            }

            let now_ms = self.queue.prefix.store.steady_ms();
            let known_suspect = suspect.take().filter(|(waiter, _)| *waiter == view.first_waiter);
            let since_ms = known_suspect.map_or(now_ms, |(_, since_ms)| since_ms);
            let leaving = match view.position {
                Position::Outside => return Ok(Vec::new()),
                _ if view.ready.is_empty() => None,
                Position::First(_) => Some(place.keys()),
                _ if now_ms >= since_ms + TAKEOVER_MS => Some(self.queue.prefix.all(LINE)),
                _ => {
                    suspect = Some((view.first_waiter.clone(), since_ms));
                    None
                }
            };
            if leaving.is_none() {
                self.sleep(&view).await?;
                continue;
            }

            let claims = self.claim_jobs(&view.ready, max, leaving).await?;
            if !claims.is_empty() {
                return Ok(claims);
            }
        }
    }

    /// Waits until a worker at this position may have something to do.
    async fn sleep(&self, view: &View) -> Result<(), Error> {
        let prefix = &self.queue.prefix;
        let wait = |keys: Keys, for_ms: Option<u64>| prefix.wait(&*self.lease, keys, view.revision, for_ms);
        // `later/`, `ready/` and `worker/` sort in this order, so one range covers them.
        let jobs_and_workers = prefix.between("later/", LINE);
        let next_sweep_in_ms = view.due_in_ms.into_iter().chain(view.expiry_in_ms).min();

        match &view.position {
            Position::Outside => wait(jobs_and_workers, next_sweep_in_ms).await,
            Position::First(up_to_own_key) => wait(up_to_own_key.clone(), next_sweep_in_ms).await,
            Position::Middle(neighbours) => {
                let for_ms = view.expiry_in_ms.map(|ms| ms + TAKEOVER_MS);
                wait(neighbours.clone(), for_ms).await
            }
            Position::Last(neighbours) => {
                let first_had_its_time = async {
                    if view.ready.is_empty() {
                        wait(jobs_and_workers, next_sweep_in_ms).await?;
                    }
                    prefix.store.pause(TAKEOVER_MS).await;
                    Ok(())
                };
                tokio::select! {
                    biased;
                    outcome = wait(neighbours.clone(), None) => outcome,
                    outcome = first_had_its_time => outcome,
                }
            }
        }
    }

    /// Claims the first `max` jobs of `ready` that no rival claims first. If there are any, it also deletes `leaving`.
    async fn claim_jobs(&mut self, ready: &[KeyValue], max: usize, leaving: Option<Keys>) -> Result<Vec<Claim>, Error> {
        if ready.is_empty() {
            return Ok(Vec::new());
        }
        let prefix = &self.queue.prefix;
        let lease = self.lease.id();
        let candidates = Candidates::new(&self.queue, lease, ready, max, &self.contention)?;

        // A write that fails may have had too large a response, so the next one must not ask for bodies.
        let reads_bodies = std::mem::take(&mut self.expects_small_bodies);
        let mut success = candidates.operations(reads_bodies, leaving.as_ref());
        // Each write of this key wakes a waiter, so it is written only once.
        let key = worker_key(prefix, lease);
        success.push(txn::when(vec![txn::written_at(key.clone(), 0)], vec![txn::put_on(lease, key, "")]));
        let sent_ms = prefix.store.steady_ms();
        let response = prefix.send(TxnRequest { success, ..Default::default() }).await?;
        // The revision of the write is the fencing token of all these claims.
        let token = response.header.unwrap_or_default().revision;

        let won = candidates.into_won(response.responses);
        let Some(first) = won.first() else {
            self.contention.record_loss();
            self.expects_small_bodies = reads_bodies;
            return Ok(Vec::new());
        };
        self.contention.record_win(first.index.div_ceil(max));

        let jobs = self.with_bodies(won).await?;
        self.expects_small_bodies = jobs.iter().map(|(_, body)| body.len()).sum::<usize>() <= SMALL_BODIES_BYTES;
        let claim = |(record, body)| Claim {
            body,
            record,
            token,
            since_ms: sent_ms.into(),
            is_lost: Arc::default(),
            monitor: OnceLock::new(),
            queue: self.queue.clone(),
            lease: Arc::clone(&self.lease),
        };
        Ok(jobs.into_iter().map(claim).collect())
    }

    /// Reads the bodies, unless the write has returned them.
    async fn with_bodies(&self, won: Vec<Won>) -> Result<Vec<(JobRecord, Bytes)>, Error> {
        let (records, bodies): (Vec<_>, Vec<_>) = won.into_iter().map(|job| (job.record, job.body)).unzip();
        match bodies.into_iter().collect::<Option<Vec<_>>>() {
            Some(bodies) => Ok(records.into_iter().zip(bodies).collect()),
            None => self.queue.with_bodies(records).await,
        }
    }
}
