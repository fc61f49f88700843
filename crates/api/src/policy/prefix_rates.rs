//! Limits the write rate of prefixes that have a write quota, with a token bucket for each (see [`super::user_rates`]).
//!
//! Each member counts separately. Quotas are reloaded once a second, so a change takes up to that long to apply.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use conclave_state::{error::Error, mvcc::ReadView, quotas, state::Request};
use conclave_wire::etcdserverpb::{TxnRequest, request_op};

use super::user_rates::Bucket;

const POLL_INTERVAL_MS: u64 = 1_000;

/// A member's per-prefix rate limiters.
#[derive(Debug)]
pub struct Rates {
    started: Instant,
    /// The time of the next reload, in milliseconds since `started`.
    next_poll_ms: AtomicU64,
    /// Whether any prefix has a write quota.
    has_limits: AtomicBool,
    /// By prefix: its limit in writes per second, and its bucket.
    buckets: Mutex<BTreeMap<Bytes, (u32, Bucket)>>,
}

impl Default for Rates {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            next_poll_ms: AtomicU64::new(0),
            has_limits: AtomicBool::new(false),
            buckets: Mutex::default(),
        }
    }
}

impl Rates {
    /// Charges a request's writes. A transaction is admitted as a whole, so it may overdraw a bucket.
    ///
    /// # Errors
    /// Returns `PrefixBusy` if a bucket is empty.
    pub(crate) fn take(
        &self,
        view: impl FnOnce() -> std::sync::Arc<ReadView>,
        request: &Request<'_>,
        now: Instant,
    ) -> Result<(), Error> {
        let now_ms = u64::try_from(now.saturating_duration_since(self.started).as_millis()).unwrap_or(u64::MAX);
        let due_ms = self.next_poll_ms.load(Relaxed);
        // Several threads may find the reload due. Only the thread that succeeds in moving `next_poll_ms` performs it.
        if now_ms >= due_ms
            && self.next_poll_ms.compare_exchange(due_ms, now_ms + POLL_INTERVAL_MS, Relaxed, Relaxed).is_ok()
        {
            self.reload(&view(), now);
        }
        if !self.has_limits.load(Relaxed) {
            return Ok(());
        }

        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let mut keys = Vec::new();
        collect_written_keys(request, &mut keys);

        // Check all buckets before charging any, so that a rejected request costs nothing.
        for (prefix, (per_second, bucket)) in buckets.iter_mut() {
            if keys.iter().any(|key| key.starts_with(prefix)) {
                *bucket = bucket.refilled(now, (*per_second).into());
                if !bucket.has_token() {
                    return Err(Error::PrefixBusy);
                }
            }
        }
        for (prefix, (_, bucket)) in buckets.iter_mut() {
            keys.iter().filter(|key| key.starts_with(prefix)).for_each(|_| bucket.take());
        }
        Ok(())
    }

    fn reload(&self, view: &ReadView, now: Instant) {
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let rated = quotas::all(&view.view).into_iter().filter(|(_, quota)| quota.limits.writes > 0);
        let reloaded = rated.map(|(prefix, quota)| {
            let writes = quota.limits.writes;
            let bucket = buckets.get(&prefix).map_or_else(|| Bucket::full(now, writes.into()), |(_, bucket)| *bucket);
            (prefix, (writes, bucket))
        });
        *buckets = reloaded.collect();
        self.has_limits.store(!buckets.is_empty(), Relaxed);
    }
}

/// Collects one key per write operation, from both branches of a transaction.
fn collect_written_keys<'r>(request: &Request<'r>, keys: &mut Vec<&'r [u8]>) {
    match request {
        Request::Put(r) | Request::PutBelow(r) => keys.push(&r.key),
        Request::DeleteRange(r) => keys.push(&r.key),
        Request::Txn(r) => collect_txn_keys(r, keys),
        _ => {}
    }
}

fn collect_txn_keys<'r>(txn: &'r TxnRequest, keys: &mut Vec<&'r [u8]>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(request_op::Request::RequestPut(r)) => keys.push(&r.key),
            Some(request_op::Request::RequestDeleteRange(r)) => keys.push(&r.key),
            Some(request_op::Request::RequestTxn(r)) => collect_txn_keys(r, keys),
            Some(request_op::Request::RequestRange(_)) | None => {}
        }
    }
}
