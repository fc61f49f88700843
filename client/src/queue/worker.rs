//! Claims jobs, and *sweeps* the queue to make jobs ready when their delay or claim expires. Only workers do this
//! maintenance.
//!
//! A job's record is under `later/` while it is delayed, `ready/` while it waits, and `claimed/` while it runs. A worker
//! that has claimed jobs has a key under `worker/`, which is deleted when the worker's lease ends. A claim expires with
//! that key, or after its *visibility timeout*.
//!
//! `0` follows `/` in ASCII, so a range that ends at `later0` includes all of `later/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use conclave_proto::{etcdserverpb::RequestOp, mvccpb::KeyValue};

use super::{
    Claim, Queue,
    record::{ClaimTerms, JobRecord},
};
use crate::{
    Error, Keys,
    store::{Attempts, KeyPrefix, Lease, MAX_BATCH, decode, encode, until_protected},
    txn,
};

/// Sweep interval of a busy worker.
const SWEEP_MS: u64 = 250;
/// Makes a requeued job ready at once.
const NO_DELAY_MS: u64 = 0;
/// Job records per page of a sweep.
const PAGE_RECORDS: usize = 1_024;
/// Each of two clocks may be off by a millisecond through rounding.
const CLOCK_ROUNDING_MS: u64 = 2;

/// Claims jobs from a queue. Reuse it: it tracks the age of other workers' claims.
pub struct Worker {
    queue: Queue,
    lease: Arc<dyn Lease>,
    /// When each current claim was first seen, keyed by the `mod_revision` of its record.
    first_seen_ms: BTreeMap<i64, u64>,
    next_sweep_ms: u64,
}

debug_fields!(Worker { queue: queue });

/// The worker can sleep for `for_ms` (forever if `None`), unless keys change after `revision`.
struct IdlePeriod {
    revision: i64,
    for_ms: Option<u64>,
}

impl IdlePeriod {
    fn shorten_to(&mut self, ms: u64) {
        self.for_ms = Some(self.for_ms.unwrap_or(ms).min(ms));
    }
}

impl Worker {
    pub(super) fn new(queue: Queue, lease: Arc<dyn Lease>) -> Self {
        Self { queue, lease, first_seen_ms: BTreeMap::new(), next_sweep_ms: 0 }
    }

    /// Waits for jobs without polling, and claims the first `max` (up to [`MAX_BATCH`]). Jobs claimed by a cancelled
    /// or failed call are requeued like dropped claims.
    ///
    /// # Errors
    /// [`Error::SessionLost`], [`Error::Foreign`], or any request error.
    pub async fn claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        loop {
            // An unprotected claim would only cost the job an attempt.
            until_protected(&*self.queue.prefix.store, &*self.lease).await?;
            match self.try_claim(max).await {
                Ok(claims) if claims.is_empty() => {}
                Err(Error::Contended) => {}
                claimed => return claimed,
            }

            // Sleep until a job is ready. `later/`, `ready/` and `worker/` sort in this order, so one range covers
            // them.
            loop {
                let idle = self.sweep().await?;
                if idle.for_ms == Some(0) {
                    break;
                }
                let prefix = &self.queue.prefix;
                prefix.wait(&*self.lease, prefix.between("later/", "worker0"), idle.revision, idle.for_ms).await?;
            }
        }
    }

    /// Claims ready jobs without waiting. The result may be empty.
    ///
    /// # Errors
    /// Same as [`Worker::claim`], or [`Error::Contended`].
    pub async fn try_claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        txn::check_batch(max)?;
        if self.queue.prefix.store.steady_ms() >= self.next_sweep_ms {
            self.sweep().await?;
        }

        let prefix = &self.queue.prefix;
        let mut retries = Attempts::default();
        loop {
            let ([ready], _) = prefix.read([txn::first(prefix.all("ready/"), max)]).await?;
            if ready.kvs.is_empty() {
                return Ok(Vec::new());
            }
            let claims = self.claim_jobs(&ready.kvs).await?;
            if !claims.is_empty() {
                return Ok(claims);
            }
            retries.back_off(&*prefix.store).await?;
        }
    }

    /// Claims the jobs in `ready` that no other worker claims first.
    async fn claim_jobs(&self, ready: &[KeyValue]) -> Result<Vec<Claim>, Error> {
        let Queue { prefix, options } = &self.queue;
        let lease = self.lease.id();
        let mut records = ready.iter().map(decode).collect::<Result<Vec<JobRecord>, _>>()?;
        records.truncate(batch_len(&records, options.max_attempts));

        let mut writes = Vec::new();
        for (record, kv) in records.iter_mut().zip(ready) {
            record.attempts = record.attempts.saturating_add(1);
            record.claim = Some(ClaimTerms { lease, visibility_ms: options.visibility_ms });
            writes.push(txn::replace_if_unchanged(kv, vec![txn::put(record.claimed_key(prefix), encode(record))]));
        }
        writes.push(txn::put_on(lease, prefix.key(format_args!("worker/{lease:x}")), ""));
        let sent_ms = prefix.store.steady_ms();
        // The revision of the write is the fencing token of all these claims.
        let (succeeded, token) = prefix.write_each(writes).await?;

        let won = records.into_iter().zip(succeeded).filter_map(|(record, is_won)| is_won.then_some(record)).collect();
        let claim = |(record, body)| {
            let queue = self.queue.clone();
            let lease = Arc::clone(&self.lease);
            Claim {
                body,
                record,
                token,
                since_ms: sent_ms.into(),
                is_lost: Arc::default(),
                monitor: OnceLock::new(),
                queue,
                lease,
            }
        };
        Ok(self.queue.with_bodies(won).await?.into_iter().map(claim).collect())
    }

    /// Makes due jobs ready, and revokes expired claims. Returns how long there will be nothing more to do.
    async fn sweep(&mut self) -> Result<IdlePeriod, Error> {
        let prefix = &self.queue.prefix;
        let first_not_due = format!("later/{:016}", prefix.store.wall_ms() + 1);
        let reads = [
            txn::first(prefix.between("later/", &first_not_due), PAGE_RECORDS),
            txn::first(prefix.between(&first_not_due, "later0"), 1),
            txn::first(prefix.all("ready/"), 1),
            txn::first(prefix.all("claimed/"), PAGE_RECORDS),
            txn::read(prefix.all("worker/")),
        ];
        let ([due, next_delayed, ready, mut claimed, mut workers], revision) = prefix.read(reads).await?;

        // The worker may sleep until the next delay or claim expires, but not at all if a job is ready or gets moved.
        let mut idle = IdlePeriod { revision, for_ms: None };
        if !ready.kvs.is_empty() {
            idle.shorten_to(0);
        }
        if let Some(kv) = next_delayed.kvs.first() {
            idle.shorten_to(due_time_ms(prefix, kv)?.saturating_sub(prefix.store.wall_ms()));
        }
        let mut moves = Vec::new();
        for kv in &due.kvs {
            moves.push(txn::replace_if_unchanged(kv, vec![decode::<JobRecord>(kv)?.enqueue(prefix, NO_DELAY_MS)]));
        }

        // Each page of claims is read together with the workers, so that a new worker is not taken for a dead one.
        let mut next_first_seen_ms = BTreeMap::new();
        loop {
            moves.extend(self.revocations(&claimed.kvs, &workers.kvs, &mut next_first_seen_ms, &mut idle)?);
            for batch in std::mem::take(&mut moves).chunks(MAX_BATCH) {
                prefix.write_each(batch.to_vec()).await?;
                idle.shorten_to(0);
            }

            if !claimed.more {
                break;
            }
            let Some(last) = claimed.kvs.last() else { break };
            let after_last = [&last.key[..], &[0]].concat();
            let rest = Keys::between(after_last, prefix.key("claimed0"));
            let (next_page, _) =
                prefix.read([txn::first(rest, PAGE_RECORDS), txn::read(prefix.all("worker/"))]).await?;
            [claimed, workers] = next_page;
        }

        // If more jobs are due than one page held, the next claim sweeps again.
        self.next_sweep_ms = if due.more { 0 } else { prefix.store.steady_ms() + SWEEP_MS };
        self.first_seen_ms = next_first_seen_ms;
        Ok(idle)
    }

    /// Returns the writes that revoke expired claims. Shortens `idle` to the next expiry.
    ///
    /// Adds each claim to `next_first_seen_ms`. That map replaces `self.first_seen_ms` after the sweep, so that
    /// finished claims are forgotten.
    fn revocations(
        &self,
        claims: &[KeyValue],
        workers: &[KeyValue],
        next_first_seen_ms: &mut BTreeMap<i64, u64>,
        idle: &mut IdlePeriod,
    ) -> Result<Vec<RequestOp>, Error> {
        let Queue { prefix, options } = &self.queue;
        let live_leases: BTreeSet<_> = workers.iter().map(|kv| kv.lease).collect();
        let now_ms = prefix.store.steady_ms();

        let mut writes = Vec::new();
        for kv in claims {
            let record: JobRecord = decode(kv)?;
            let terms = record.claim.unwrap_or_default();
            // Clocks need not agree, so the timeout runs from when this worker first saw the claim at this revision.
            let since_ms = *self.first_seen_ms.get(&kv.mod_revision).unwrap_or(&now_ms);
            next_first_seen_ms.insert(kv.mod_revision, since_ms);

            let expires_ms = since_ms + with_clock_margin(u64::from(terms.visibility_ms));
            let reason = if !live_leases.contains(&terms.lease) {
                "its worker is gone"
            } else if now_ms >= expires_ms {
                "it was not done in time"
            } else {
                idle.shorten_to(expires_ms - now_ms);
                continue;
            };
            let requeue = record.after_failure(prefix, reason, NO_DELAY_MS, options.max_attempts);
            writes.push(txn::replace_if_unchanged(kv, vec![requeue]));
        }
        Ok(writes)
    }
}

/// Returns how many of the leading `records` may be claimed together.
///
/// A job that crashes its worker costs every job in the batch an attempt. So that no job loses its last attempt through
/// another's fault, a last attempt runs alone. First attempts are exempt, or a queue with `max_attempts` of 1 could
/// never batch.
fn batch_len(records: &[JobRecord], max_attempts: u32) -> usize {
    let must_run_alone = |record: &JobRecord| record.attempts > 0 && record.attempts.saturating_add(1) >= max_attempts;
    match records.iter().position(must_run_alone) {
        Some(0) => 1,
        Some(jobs_before) => jobs_before,
        None => records.len(),
    }
}

/// Lengthens a timeout so that it ends here no earlier than on the clock of the claim's holder, which may be 0.1%
/// slower.
fn with_clock_margin(timeout_ms: u64) -> u64 {
    let drift_ms = timeout_ms / 1_000;
    timeout_ms + drift_ms + CLOCK_ROUNDING_MS
}

/// Reads the time from a key `later/TIME/ID`.
fn due_time_ms(prefix: &KeyPrefix, kv: &KeyValue) -> Result<u64, Error> {
    let time = prefix.suffix(kv).split('/').next().and_then(|ms| ms.parse().ok());
    time.ok_or_else(|| Error::foreign(kv, "the key has no due time"))
}
