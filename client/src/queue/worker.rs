//! Claims jobs, and *sweeps* the queue to make jobs ready when their delay or claim expires. Only workers do this
//! maintenance.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_proto::{etcdserverpb::RequestOp, mvccpb::KeyValue};

use super::{
    Claim, Queue,
    record::{JobRecord, Terms},
};
use crate::{
    Error, Keys,
    store::{Attempts, Lease, MAX_BATCH, decode, encode},
    txn,
};

/// Sweep interval of a busy worker.
const SWEEP_MS: u64 = 250;
/// Job records per page of a sweep.
const PAGE: usize = 1_024;

/// Claims jobs from a queue. Reuse it: it tracks the age of other workers' claims.
pub struct Worker {
    queue: Queue,
    lease: Arc<dyn Lease>,
    /// When each current claim was first seen, keyed by its revision.
    seen_ms: BTreeMap<i64, u64>,
    sweep_at_ms: u64,
}

/// The worker can sleep for `for_ms` (forever if `None`), unless keys change after `revision`.
struct Quiet {
    revision: i64,
    for_ms: Option<u64>,
}

impl Quiet {
    fn at_most(&mut self, ms: u64) {
        self.for_ms = Some(self.for_ms.unwrap_or(ms).min(ms));
    }
}

impl Worker {
    pub(super) fn new(queue: Queue, lease: Arc<dyn Lease>) -> Self {
        Self { queue, lease, seen_ms: BTreeMap::new(), sweep_at_ms: 0 }
    }

    /// Waits for jobs without polling, and claims the first `max` (up to [`MAX_BATCH`]). Jobs claimed by a cancelled
    /// or failed call are requeued like dropped claims.
    ///
    /// # Errors
    /// [`Error::SessionLost`], [`Error::Foreign`], or any request error.
    pub async fn claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        loop {
            match self.try_claim(max).await {
                Ok(claims) if claims.is_empty() => {}
                Err(Error::Contended) => {}
                claimed => return claimed,
            }
            loop {
                let (quiet, prefix) = (self.sweep().await?, &self.queue.prefix);
                if quiet.for_ms == Some(0) {
                    break;
                }
                prefix.wait(&*self.lease, prefix.between("later/", "worker0"), quiet.revision, quiet.for_ms).await?;
            }
        }
    }

    /// Claims ready jobs without waiting. The result may be empty.
    ///
    /// # Errors
    /// Same as [`Worker::claim`], or [`Error::Contended`].
    pub async fn try_claim(&mut self, max: usize) -> Result<Vec<Claim>, Error> {
        txn::check_batch(max)?;
        if self.queue.prefix.store.steady_ms() >= self.sweep_at_ms {
            self.sweep().await?;
        }
        let (prefix, mut attempts) = (&self.queue.prefix, Attempts::default());
        loop {
            let ([ready], _) = prefix.read([txn::first(prefix.all("ready/"), max)]).await?;
            if ready.kvs.is_empty() {
                return Ok(Vec::new());
            }
            let claims = self.take(&ready.kvs).await?;
            if !claims.is_empty() {
                return Ok(claims);
            }
            attempts.back_off(&*prefix.store).await?;
        }
    }

    /// Claims the jobs in `ready` that no other worker claims first.
    async fn take(&self, ready: &[KeyValue]) -> Result<Vec<Claim>, Error> {
        let (Queue { prefix, options }, lease) = (&self.queue, self.lease.id());
        let mut records = ready.iter().map(decode).collect::<Result<Vec<JobRecord>, _>>()?;
        // A job that crashes its worker fails the whole batch, so last attempts run alone.
        if let Some(last) = records.iter().position(|record| record.attempts >= options.max_attempts.max(2) - 1) {
            records.truncate(last.max(1));
        }
        let mut writes = Vec::new();
        for (record, kv) in records.iter_mut().zip(ready) {
            record.attempts = record.attempts.saturating_add(1);
            record.claim = Some(Terms { lease, visibility_ms: options.visibility_ms });
            writes.push(txn::replace_if_unchanged(kv, vec![txn::put(record.claimed_key(prefix), encode(record))]));
        }
        writes.push(txn::put_on(lease, prefix.key(format_args!("worker/{lease:x}")), ""));
        let sent_ms = prefix.store.steady_ms();
        let (won, token) = prefix.write_each(writes).await?;
        let won = records.into_iter().zip(won).filter_map(|(record, is_won)| is_won.then_some(record)).collect();
        let claim = |(record, body)| {
            let (queue, lease) = (self.queue.clone(), Arc::clone(&self.lease));
            Claim { body, record, token, since_ms: sent_ms.into(), is_lost: false.into(), queue, lease }
        };
        Ok(self.queue.with_bodies(won).await?.into_iter().map(claim).collect())
    }

    async fn sweep(&mut self) -> Result<Quiet, Error> {
        let prefix = &self.queue.prefix;
        let due = format!("later/{:016}", prefix.store.wall_ms() + 1);
        let claims = |keys| [txn::first(keys, PAGE), txn::read(prefix.all("worker/"))];
        let [claimed, workers] = claims(prefix.all("claimed/"));
        let (later, ready) = (txn::first(prefix.between(&due, "later0"), 1), txn::first(prefix.all("ready/"), 1));
        let reads = [txn::first(prefix.between("later/", &due), PAGE), later, ready, claimed, workers];
        let ([due, later, ready, mut claimed, mut workers], revision) = prefix.read(reads).await?;

        let mut quiet = Quiet { revision, for_ms: (!ready.kvs.is_empty()).then_some(0) };
        if let Some(kv) = later.kvs.first() {
            let at_ms = prefix.suffix(kv).split('/').next().and_then(|ms| ms.parse::<u64>().ok());
            quiet.at_most(
                at_ms
                    .ok_or_else(|| Error::foreign(kv, "the key has no due time"))?
                    .saturating_sub(prefix.store.wall_ms()),
            );
        }
        let due_jobs =
            due.kvs.iter().map(|kv| Ok(txn::replace_if_unchanged(kv, vec![decode::<JobRecord>(kv)?.waits(prefix, 0)])));
        let (mut moves, mut seen_ms) = (due_jobs.collect::<Result<Vec<RequestOp>, Error>>()?, BTreeMap::new());
        loop {
            let (alive, now_ms) =
                (workers.kvs.iter().map(|kv| kv.lease).collect::<BTreeSet<_>>(), prefix.store.steady_ms());
            for kv in &claimed.kvs {
                let record: JobRecord = decode(kv)?;
                let (terms, since_ms) =
                    (record.claim.unwrap_or_default(), *self.seen_ms.get(&kv.mod_revision).unwrap_or(&now_ms));
                seen_ms.insert(kv.mod_revision, since_ms);
                // Allow for 0.1% clock drift, and for rounding on both clocks.
                let remaining_ms =
                    (since_ms + u64::from(terms.visibility_ms) * 1_001 / 1_000 + 2).saturating_sub(now_ms);
                let reason = match (alive.contains(&terms.lease), remaining_ms) {
                    (false, _) => "its worker is gone",
                    (true, 0) => "it was not done in time",
                    (true, _) => {
                        quiet.at_most(remaining_ms);
                        continue;
                    }
                };
                moves.push(txn::replace_if_unchanged(
                    kv,
                    vec![record.failed(prefix, reason, 0, self.queue.options.max_attempts)],
                ));
            }
            for batch in std::mem::take(&mut moves).chunks(MAX_BATCH) {
                prefix.write_each(batch.to_vec()).await?;
                quiet.at_most(0);
            }
            let Some(last) = claimed.kvs.last().filter(|_| claimed.more) else { break };
            let rest = Keys::between([&last.key[..], &[0]].concat(), prefix.key("claimed0"));
            [claimed, workers] = prefix.read(claims(rest)).await?.0;
        }
        self.sweep_at_ms = if due.more { 0 } else { prefix.store.steady_ms() + SWEEP_MS };
        self.seen_ms = seen_ms;
        Ok(quiet)
    }
}
