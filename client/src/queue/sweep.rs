//! *Sweeps* the queue, which makes jobs ready when their delay or claim expires. Only workers do this maintenance.
//!
//! A job's record is under `later/` while it is delayed, `ready/` while it waits, and `claimed/` while it runs. A worker
//! that has claimed jobs has a key under `worker/`, which is deleted when the worker's lease ends. A claim expires with
//! that key, or after its *visibility timeout*.
//!
//! `0` follows `/` in ASCII, so a range that ends at `later0` includes all of `later/`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_proto::{etcdserverpb::RequestOp, mvccpb::KeyValue};

use super::{
    Queue,
    line::{LINE, Place, Position},
    record::JobRecord,
};
use crate::{
    Error, Keys,
    store::{KeyPrefix, MAX_BATCH, decode, is_prefix_full},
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

/// The state of the queue at `revision`.
pub(super) struct View {
    pub(super) revision: i64,
    /// The sweep tried to move jobs, so the other fields are outdated.
    pub(super) has_moved_jobs: bool,
    /// The first ready jobs.
    pub(super) ready: Vec<KeyValue>,
    pub(super) position: Position,
    pub(super) first_waiter: Option<Bytes>,
    /// The time until the next delay ends.
    pub(super) due_in_ms: Option<u64>,
    /// The time until the first of the claims that this worker times expires.
    pub(super) expiry_in_ms: Option<u64>,
}

/// The state that a worker keeps between its sweeps.
#[derive(Default)]
pub(super) struct Sweeper {
    /// When each current claim was first seen, keyed by the `mod_revision` of its record.
    first_seen_ms: BTreeMap<i64, u64>,
    next_sweep_ms: u64,
}

impl Sweeper {
    pub(super) fn is_due(&self, queue: &Queue) -> bool {
        queue.prefix.store.steady_ms() >= self.next_sweep_ms
    }

    /// Makes due jobs ready, and revokes expired claims. Also updates the options of `queue`, and reads up to
    /// `max_ready` ready jobs.
    pub(super) async fn sweep(
        &mut self,
        queue: &mut Queue,
        max_ready: usize,
        place: Option<&Place>,
    ) -> Result<View, Error> {
        let prefix = &queue.prefix;
        let first_not_due = format!("later/{:016}", prefix.store.wall_ms() + 1);
        let read_workers = txn::read(prefix.between("worker/", LINE));
        let reads = [
            queue.read_options(),
            txn::first(prefix.between("later/", &first_not_due), PAGE_RECORDS),
            txn::first(prefix.between(&first_not_due, "later0"), 1),
            txn::first(prefix.all("ready/"), max_ready),
            txn::first(prefix.all("claimed/"), PAGE_RECORDS),
            read_workers.clone(),
            txn::first(prefix.all(LINE), if place.is_some() { 0 } else { 1 }),
        ];
        let ([about, due, next_delayed, ready, mut claimed, mut workers, line], revision) = prefix.read(reads).await?;
        queue.options = queue.options_in(&about)?;

        let due_ms = next_delayed.kvs.first().map(|kv| due_time_ms(prefix, kv)).transpose()?;
        let mut view = View {
            revision,
            has_moved_jobs: false,
            ready: ready.kvs,
            position: place.map_or(Position::Outside, |place| place.position(&line.kvs)),
            first_waiter: line.kvs.first().map(|kv| kv.key.clone()),
            due_in_ms: due_ms.map(|due_ms| due_ms.saturating_sub(prefix.store.wall_ms())),
            expiry_in_ms: None,
        };
        let mut moves = Vec::new();
        for kv in &due.kvs {
            moves.push(txn::replace_if_unchanged(kv, vec![decode::<JobRecord>(kv)?.enqueue(prefix, NO_DELAY_MS)]));
        }

        // Each page of claims is read together with the workers, so that a new worker is not taken for a dead one.
        let mut next_first_seen_ms = BTreeMap::new();
        loop {
            moves.extend(self.revocations(queue, &claimed.kvs, &workers.kvs, &mut next_first_seen_ms, &mut view)?);
            for batch in std::mem::take(&mut moves).chunks(MAX_BATCH) {
                move_jobs(prefix, batch).await?;
                view.has_moved_jobs = true;
            }

            let Some(last) = claimed.kvs.last().filter(|_| claimed.more) else { break };
            let after_last = [&last.key[..], &[0]].concat();
            let rest = Keys::between(after_last, prefix.key("claimed0"));
            let (next_page, _) = prefix.read([txn::first(rest, PAGE_RECORDS), read_workers.clone()]).await?;
            [claimed, workers] = next_page;
        }

        // If more jobs are due than one page held, the next claim sweeps again.
        self.next_sweep_ms = if due.more { 0 } else { prefix.store.steady_ms() + SWEEP_MS };
        self.first_seen_ms = next_first_seen_ms;
        Ok(view)
    }

    /// Returns the writes that revoke expired claims, and notes the next expiry in `view`.
    ///
    /// Adds each claim to `next_first_seen_ms`. That map replaces `self.first_seen_ms` after the sweep, so that
    /// finished claims are forgotten.
    fn revocations(
        &self,
        queue: &Queue,
        claims: &[KeyValue],
        workers: &[KeyValue],
        next_first_seen_ms: &mut BTreeMap<i64, u64>,
        view: &mut View,
    ) -> Result<Vec<RequestOp>, Error> {
        let Queue { prefix, options } = queue;
        let live_leases: BTreeSet<_> = workers.iter().map(|kv| kv.lease).collect();
        let now_ms = prefix.store.steady_ms();
        // The ends of the line time every claim. If the middle did too, one long job would keep waking all waiters.
        let start_of_new_ms = (!matches!(view.position, Position::Middle(_))).then_some(now_ms);

        let mut writes = Vec::new();
        for kv in claims {
            let record: JobRecord = decode(kv)?;
            let terms = record.claim.unwrap_or_default();
            // Clocks need not agree, so the timeout runs from when this worker first saw the claim at this revision.
            let Some(since_ms) = self.first_seen_ms.get(&kv.mod_revision).copied().or(start_of_new_ms) else {
                continue;
            };
            next_first_seen_ms.insert(kv.mod_revision, since_ms);

            let expires_ms = since_ms + with_clock_margin(u64::from(terms.visibility_ms));
            let reason = if !live_leases.contains(&terms.lease) {
                "its worker is gone"
            } else if now_ms >= expires_ms {
                "it was not done in time"
            } else {
                view.expiry_in_ms = Some(view.expiry_in_ms.unwrap_or(u64::MAX).min(expires_ms - now_ms));
                continue;
            };
            let requeue = record.after_failure(prefix, reason, NO_DELAY_MS, options.max_attempts);
            writes.push(txn::replace_if_unchanged(kv, vec![requeue]));
        }
        Ok(writes)
    }
}

/// A prefix quota counts all new keys of a transaction, so it may allow only one move at a time.
async fn move_jobs(prefix: &KeyPrefix, moves: &[RequestOp]) -> Result<(), Error> {
    match prefix.write_each(moves.to_vec()).await {
        Err(error) if moves.len() > 1 && is_prefix_full(&error) => {}
        outcome => return outcome.map(drop),
    }
    for one_move in moves {
        prefix.write_each(vec![one_move.clone()]).await?;
    }
    Ok(())
}

/// Frees the space that workers without a claim take under a prefix quota. They write their keys again when they need them.
pub(super) async fn delete_keys_of_idle_workers(prefix: &KeyPrefix) -> Result<(), Error> {
    let reads = [txn::first(prefix.all("claimed/"), PAGE_RECORDS), txn::read(prefix.between("worker/", LINE))];
    let ([claimed, workers], revision) = prefix.read(reads).await?;
    let mut busy = BTreeSet::new();
    for kv in &claimed.kvs {
        busy.insert(decode::<JobRecord>(kv)?.claim.unwrap_or_default().lease);
    }

    // A claim that this has not read would expire with its worker's key.
    let idle = workers.kvs.iter().filter(|kv| !claimed.more && !busy.contains(&kv.lease));
    let deletions = idle.take(MAX_BATCH).map(|kv| txn::delete(Keys::one(kv.key.clone()))).collect();
    let has_no_new_claim = txn::none_written_after(prefix.all("claimed/"), revision);
    prefix.write_each(vec![txn::when(vec![has_no_new_claim], deletions), txn::delete(prefix.all(LINE))]).await.map(drop)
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
