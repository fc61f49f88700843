//! Claims jobs in order, at a cost that does not grow with the number of workers.
//!
//! *Rivals* may take the first jobs between a worker's read and its write. The write therefore also names the jobs
//! after them, and claims the first ones that are still ready. A worker that gets none waits in the
//! [line](super::line).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use conclave_proto::{etcdserverpb::RequestOp, mvccpb::KeyValue};

use super::{
    Claim, Queue,
    line::{LINE, Place, Position, worker_key},
    record::{ClaimTerms, JobRecord},
    sweep::{Sweeper, View},
};
use crate::{
    Error, Keys,
    store::{Attempts, Lease, cancel_on, decode, encode, until_protected},
    txn,
};

/// Limit on the rivals that a claim allows for. Each one makes the write larger.
const MAX_RIVALS: usize = 16;
/// Limit on the jobs that a claim names. Servers allow 128 operations in a transaction and a nested one together.
const MAX_CANDIDATES: usize = 120;
/// How long the other waiters leave a task to the first one.
const TAKEOVER_MS: u64 = 500;

/// Claims jobs from a queue. Reuse it: it tracks the age of other workers' claims.
pub struct Worker {
    /// Its options are those of the latest read.
    queue: Queue,
    lease: Arc<dyn Lease>,
    sweeper: Sweeper,
    /// The rivals that the next claim allows for. It falls to 0 while there are none.
    rivals: usize,
}

debug_fields!(Worker { queue: queue });

impl Worker {
    pub(super) fn new(queue: Queue, lease: Arc<dyn Lease>) -> Self {
        Self { queue, lease, sweeper: Sweeper::default(), rivals: MAX_RIVALS }
    }

    /// Waits for jobs without polling, and claims the first `max` (up to [`MAX_BATCH`](crate::store::MAX_BATCH)). Jobs
    /// claimed by a cancelled or failed call are requeued like dropped claims.
    ///
    /// # Errors
    /// [`Error::SessionLost`], [`Error::Foreign`], or any request error.
    pub async fn claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        txn::check_batch(max)?;
        loop {
            // An unprotected claim would only cost the job an attempt.
            until_protected(&*self.queue.prefix.store, &*self.lease).await?;
            let (ready, revision) = self.read_ready(max).await?;
            let can_try_more_jobs = ready.len() == self.candidates(max) && self.rivals < MAX_RIVALS;

            let mut claims = self.claim_jobs(&ready, max, None).await?;
            if claims.is_empty() && !can_try_more_jobs {
                claims = self.claim_in_line(max, revision).await?;
            }
            if !claims.is_empty() {
                return Ok(claims);
            }
        }
    }

    /// Claims ready jobs without waiting. The result may be empty.
    ///
    /// # Errors
    /// Same as [`Worker::claim`], or [`Error::Contended`].
    pub async fn try_claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        txn::check_batch(max)?;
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

    /// Returns how many ready jobs to read for a claim of `max`.
    fn candidates(&self, max: usize) -> usize {
        (max * (self.rivals + 1)).min(MAX_CANDIDATES)
    }

    /// Returns the first ready jobs and the revision of the read. Sweeps first if that is due.
    async fn read_ready(&mut self, max: usize) -> Result<(Vec<KeyValue>, i64), Error> {
        let candidates = self.candidates(max);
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
            // A store that has no space for the key must not stop a worker that only waits.
            Err(Error::Refused { .. }) => {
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
            let candidates = self.candidates(max);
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
        let Queue { prefix, options } = &self.queue;
        let lease = self.lease.id();
        let mut records = ready.iter().map(decode).collect::<Result<Vec<JobRecord>, _>>()?;
        let max = isolate_last_attempts(&mut records, max, options.max_attempts);

        let mut writes = Vec::new();
        for (index, record) in records.iter_mut().enumerate() {
            record.attempts = record.attempts.saturating_add(1);
            record.claim = Some(ClaimTerms { lease, visibility_ms: options.visibility_ms });
            let mut job_writes = vec![txn::put(record.claimed_key(prefix), encode(record))];
            job_writes.extend(leaving.clone().map(txn::delete));
            writes.push(replace_if_among_first(ready, index, max, job_writes));
        }
        // Each write of this key wakes a waiter, so it is written only once.
        let key = worker_key(prefix, lease);
        writes.push(txn::when(vec![txn::written_at(key.clone(), 0)], vec![txn::put_on(lease, key, "")]));
        let sent_ms = prefix.store.steady_ms();
        // The revision of the write is the fencing token of all these claims.
        let (succeeded, token) = prefix.write_each(writes).await?;

        self.rivals = match succeeded.iter().take(records.len()).position(|is_won| *is_won) {
            Some(skipped) => (2 * skipped.div_ceil(max)).max(self.rivals * 3 / 4).min(MAX_RIVALS),
            None => MAX_RIVALS,
        };
        let won = records.into_iter().zip(succeeded).filter_map(|(record, is_won)| is_won.then_some(record)).collect();
        let jobs = self.queue.with_bodies(won).await?;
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
}

/// Deletes `ready[index]` and applies `writes`, if that key is unchanged and all but the `max - 1` keys just before it
/// are gone. Servers evaluate all conditions of a transaction before its first write, so at most `max` of these apply.
fn replace_if_among_first(ready: &[KeyValue], index: usize, max: usize, mut writes: Vec<RequestOp>) -> RequestOp {
    let kv = &ready[index];
    let mut conditions = vec![txn::written_at(kv.key.clone(), kv.mod_revision)];
    if let Some(last_gone) = index.checked_sub(max) {
        // The single key decides most cases, and spares the server a scan of the range.
        conditions.push(txn::written_at(ready[last_gone].key.clone(), 0));
        let earlier = Keys::between(ready[0].key.clone(), ready[last_gone + 1].key.clone());
        conditions.push(txn::none_written_after(earlier, 0));
    }
    writes.push(txn::delete(Keys::one(kv.key.clone())));
    txn::when(conditions, writes)
}

/// Drops the `records` that a batch must not reach, and returns the size of the batch.
///
/// A job that crashes its worker costs every job in the batch an attempt. So that no job loses its last attempt through
/// another's fault, a last attempt runs alone. First attempts are exempt, or a queue with `max_attempts` of 1 could
/// never batch.
fn isolate_last_attempts(records: &mut Vec<JobRecord>, max: usize, max_attempts: u32) -> usize {
    let must_run_alone = |record: &JobRecord| record.attempts > 0 && record.attempts.saturating_add(1) >= max_attempts;
    match records.iter().position(must_run_alone) {
        Some(0) => 1,
        Some(jobs_before) if max > 1 => {
            records.truncate(jobs_before);
            max
        }
        _ => max,
    }
}
