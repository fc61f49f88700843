//! Creates, reads and releases the waiter keys of a wait queue.
//!
//! The layout is that of etcd's `client/v3/concurrency`: one key per lease under `name/`, oldest first. Callers of the
//! services therefore share a queue with users of that library.
//!
//! The key is `NAME/LEASE`. Conclave's own lock services append a *suffix* with a number, so that one session can have
//! several keys in a queue. A client may send the same acquisition more than once, and these *attempts* share one key.

use std::{slice, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    mvcc::{self, KeyRange, ReadView},
    session::requests::{Enter, created_at, delete_if, leave, ops},
    state,
};
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::{
        raft::v1::{Caller, command},
        v1::ReleaseRequest,
    },
    etcdserverpb::{
        self as pb,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
    v3electionpb::LeaderKey,
};
use prost::Message as _;

use super::{
    acquire::{AcquireKind, AcquireOptions},
    registry::MAX_KEYS,
};
use crate::{
    Api,
    pipeline::{metadata::Metadata, status::Status},
    services::{kv::response_with_header, lease},
};

/// TTL in seconds of a lease granted for a client that supplied none (etcd's `defaultSessionTTL`).
const OWN_LEASE_TTL: i64 = 60;

/// Retry delay after a transient error.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A waiter's key in a queue.
#[derive(Clone, Debug)]
pub(crate) struct WaiterKey {
    /// The prefix of all keys in the queue.
    pub(crate) prefix: Bytes,
    pub(crate) key: Bytes,
    /// Its create revision: older ones come first.
    pub(crate) revision: Revision,
    pub(crate) lease: i64,
    /// The revision at which this attempt wrote the key, if it did.
    pub(crate) written: Option<Revision>,
    /// Whether this attempt created the key.
    pub(crate) is_creator: bool,
}

/// A waiter key that was just created or found.
pub(crate) struct Entered {
    pub(crate) waiter: WaiterKey,
    pub(crate) header: pb::ResponseHeader,
    /// The queue had no other key. If false, the holder is not known yet.
    pub(crate) queue_was_empty: bool,
    /// The key's value, if it already existed.
    pub(crate) found: Option<Bytes>,
}

/// An idempotent request that appends a key to the queue, unless the key exists.
pub(crate) struct Entry {
    prefix: Bytes,
    key: Bytes,
    lease: i64,
    /// The key is one of a session's numbered keys. The transaction writes such a key again if it already exists.
    has_suffix: bool,
    txn: pb::TxnRequest,
    /// The keys that the request releases.
    releases: Vec<ReleaseRequest>,
    idempotency_key: Bytes,
}

impl Entry {
    /// Builds this transaction:
    ///
    /// ```text
    /// if the key does not exist:
    ///     create it; with `check_empty`, also report whether the queue had no other key
    /// else:
    ///     if it has a suffix, write it again, so that an earlier attempt's clean-up spares it
    ///     read it
    /// delete the keys in `options.releases`
    /// ```
    pub(crate) fn new(options: &AcquireOptions, lease: i64, check_empty: bool) -> Self {
        let prefix = queue_prefix(&options.name);
        let key = options.key(lease);
        let put = pb::PutRequest { key: key.clone(), value: options.value.clone(), lease, ..Default::default() };
        let has_suffix = matches!(options.kind, AcquireKind::WaiterKey { .. });
        let txn =
            Enter { prefix: &prefix, put, rewrite_if_exists: has_suffix, check_empty, releases: &options.releases }
                .request();
        let idempotency_key = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
        Self { prefix, key, lease, has_suffix, txn, releases: options.releases.clone(), idempotency_key }
    }

    pub(crate) async fn try_enter(&self, api: &Api, metadata: &Metadata) -> Result<Entered, Error> {
        self.try_enter_until(std::future::pending(), api, metadata).await
    }

    /// Fails with `Canceled` if `call_ended` completes before a leader has the request.
    pub(crate) async fn try_enter_until(
        &self,
        call_ended: impl Future<Output = ()>,
        api: &Api,
        metadata: &Metadata,
    ) -> Result<Entered, Error> {
        let caller = authorize_and_announce(api, metadata, &self.txn, &self.releases).await?;
        // A client that releases a lock and rejoins its long queue is delayed briefly, so that such requests share one
        // write of the Raft log. That does not delay the next holder if the releases are `answered`, because
        // `authorize_and_announce` has then already let it proceed.
        let rejoins_queue = !self.releases.is_empty()
            && self.releases.iter().all(|release| release.answered && release.key.starts_with(&self.prefix));
        if rejoins_queue {
            api.wait_queues.batch_delay(&self.prefix).await;
        }

        let response = api
            .handle
            .propose_until(call_ended, caller, command::Kind::Txn(self.txn.clone()), self.idempotency_key.clone())
            .await?;

        let reply = response_with_header!(api, response, Txn);
        let header = reply.header.unwrap_or_default();
        let queue_was_empty = Enter::was_alone(&reply);
        // The transaction succeeds if it creates the key. Otherwise it reads the existing one.
        let found = reply.responses.into_iter().find_map(range_response).and_then(|range| range.kvs.into_iter().next());
        let revision = Revision(found.as_ref().map_or(header.revision, |kv| kv.create_revision));
        let is_creator = reply.succeeded;
        let written = (is_creator || self.has_suffix).then_some(Revision(header.revision));
        let prefix = self.prefix.clone();
        let key = self.key.clone();
        let waiter = WaiterKey { prefix, key, revision, lease: self.lease, written, is_creator };
        Ok(Entered { waiter, header, queue_was_empty, found: found.map(|kv| kv.value) })
    }

    /// Removes the key that a request with an unknown outcome may have written. It first repeats the request under the
    /// same idempotency key, to learn the revision of that write.
    pub(crate) async fn take_back(&self, api: &Api, metadata: &Metadata, options: &AcquireOptions) {
        // A permanent error means that nothing was written, so there is nothing to remove. Only `waiter` is used: a
        // deduplicated response has the revision of the original write, but no read results.
        if let Ok(Entered { waiter, .. }) = retry_transient(async || self.try_enter(api, metadata).await).await {
            waiter.clean_up(api, metadata, options).await;
        }
    }
}

impl WaiterKey {
    /// Builds the waiter key that a client claims to hold.
    pub(crate) async fn resumed(api: &Api, metadata: &Metadata, leader: LeaderKey) -> Result<Self, Status> {
        let lease = lease_or_new(api, metadata, leader.lease).await?;
        let prefix = queue_prefix(&leader.name);
        let revision = Revision(leader.rev);
        Ok(Self { prefix, key: leader.key, revision, lease, written: None, is_creator: false })
    }

    /// Returns whether the key still exists, and is not a later one of the same name.
    pub(crate) fn exists_in(&self, view: &ReadView) -> bool {
        mvcc::get(&view.view, &self.key).is_some_and(|kv| kv.create_revision == self.revision.0)
    }

    /// Checks that the caller may still read the queue.
    pub(crate) fn check_permissions(&self, api: &Api, metadata: &Metadata, view: &ReadView) -> Result<(), Error> {
        let queue = prefix_range(&self.prefix);
        api.authorize_in_view(view, metadata, &state::Request::Range { key: &queue.key, range_end: &queue.range_end })
            .map(|_| ())
    }

    /// Updates the key's value, if it is still held.
    pub(crate) async fn proclaim(
        &self,
        api: &Api,
        metadata: &Metadata,
        value: Bytes,
    ) -> Result<pb::ResponseHeader, Error> {
        let put = pb::PutRequest { key: self.key.clone(), value, lease: self.lease, ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![created_at(&self.key, self.revision)],
            success: ops([Request::RequestPut(put)]),
            failure: Vec::new(),
        };
        let reply = commit(api, metadata, txn, &[]).await?;
        if reply.succeeded { Ok(reply.header.unwrap_or_default()) } else { Err(Error::ElectionNotLeader) }
    }
}

/// Deletes the key if its create revision is still `revision`, and returns the response header.
pub(crate) async fn resign(
    api: &Api,
    metadata: &Metadata,
    key: &Bytes,
    revision: Revision,
) -> Result<pb::ResponseHeader, Error> {
    let txn = delete_if(key, vec![created_at(key, revision)]);
    Ok(commit(api, metadata, txn, &[]).await?.header.unwrap_or_default())
}

/// Releases a waiter key. The response's `succeeded` is true if the key still existed.
pub(crate) async fn release(
    api: &Api,
    metadata: &Metadata,
    release: &ReleaseRequest,
) -> Result<pb::TxnResponse, Error> {
    commit(api, metadata, leave(release), slice::from_ref(release)).await
}

/// Returns the oldest key in the queue of `name`.
pub(crate) async fn head(
    api: &Api,
    metadata: &Metadata,
    view: Arc<ReadView>,
    name: &[u8],
) -> Result<Option<KeyValue>, Error> {
    let oldest = oldest(&queue_prefix(name));
    api.authorize_in_view(&view, metadata, &state::Request::Range { key: &oldest.key, range_end: &oldest.range_end })?;
    Ok(read(api, view, oldest).await?.kvs.into_iter().next())
}

/// Returns a queue's keys in `view`, with their create revisions.
///
/// # Errors
/// Returns `RequestTooManyRequests` if there are more than `max`.
pub(crate) async fn keys(
    api: &Api,
    view: Arc<ReadView>,
    prefix: &Bytes,
    max: usize,
) -> Result<Vec<(Bytes, Revision)>, Error> {
    let limit = i64::try_from(max).unwrap_or(i64::MAX);
    let found = read(api, view, pb::RangeRequest { limit, keys_only: true, ..prefix_range(prefix) }).await?;
    if found.more {
        return Err(Error::RequestTooManyRequests);
    }
    Ok(found.kvs.into_iter().map(|kv| (kv.key, Revision(kv.create_revision))).collect())
}

/// The keys of a queue that were created before `created`, newest first, as of revision `at` (0: now).
pub(crate) async fn older_keys(
    api: &Api,
    prefix: &Bytes,
    created: Revision,
    at: Revision,
) -> Result<Vec<(Bytes, Revision)>, Error> {
    let request = pb::RangeRequest { revision: at.0, limit: MAX_KEYS as i64, keys_only: true, ..prefix_range(prefix) };
    let found =
        retry_transient(async || read(api, api.handle.read_view(), request.clone()).await).await?.kvs.into_iter();
    let mut older: Vec<_> =
        found.map(|kv| (kv.key, Revision(kv.create_revision))).filter(|(_, revision)| *revision < created).collect();
    older.sort_unstable_by_key(|(_, revision)| std::cmp::Reverse(*revision));
    Ok(older)
}

/// Identifies the caller and checks that it may read the queue of `name`.
pub(crate) async fn authorize_queue(api: &Api, metadata: Metadata, name: &[u8]) -> Result<Metadata, Error> {
    let queue = prefix_range(&queue_prefix(name));
    let request = state::Request::Range { key: &queue.key, range_end: &queue.range_end };
    api.permit_and_remember(metadata, &request).await
}

/// Authorizes a read of the queue of `name`, charges it to the caller's rate limit, and returns a linearizable view.
pub(crate) async fn permit_queue_read(api: &Api, metadata: &Metadata, name: &[u8]) -> Result<Arc<ReadView>, Error> {
    let queue = prefix_range(&queue_prefix(name));
    let request = state::Request::Range { key: &queue.key, range_end: &queue.range_end };
    let serializable = false;
    api.permit_read(metadata, serializable, &request).await
}

/// Returns the key range of the queue of `name`.
pub(crate) fn queue_range(name: &[u8]) -> KeyRange {
    all_below(&queue_prefix(name))
}

pub(crate) fn all_below(prefix: &Bytes) -> KeyRange {
    let range = prefix_range(prefix);
    KeyRange::Between { from: range.key, to: range.range_end }
}

/// Reads on the reader pool, because a queue can be long.
async fn read(api: &Api, view: Arc<ReadView>, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
    let published = api.handle.published().clone();
    let txn = pb::TxnRequest { success: ops([Request::RequestRange(request)]), ..Default::default() };
    let max_bytes = api.memory.largest(conclave_state::memory::Pool::Replies);
    let reply = api.readers.run(move || state::read_txn(&published, &view, &txn, max_bytes)).await??;
    Ok(reply.responses.into_iter().find_map(range_response).unwrap_or_default())
}

pub(crate) async fn lease_or_new(api: &Api, metadata: &Metadata, lease: i64) -> Result<i64, Status> {
    if lease == 0 { lease::grant_any(api, metadata, OWN_LEASE_TTL).await.map_err(etcd_status) } else { Ok(lease) }
}

/// Proposes `txn`, whose effects include releasing the keys in `releases`.
async fn commit(
    api: &Api,
    metadata: &Metadata,
    txn: pb::TxnRequest,
    releases: &[ReleaseRequest],
) -> Result<pb::TxnResponse, Error> {
    let caller = authorize_and_announce(api, metadata, &txn, releases).await?;
    let no_idempotency_key = Bytes::new();
    let response = api.handle.propose_for(caller, command::Kind::Txn(txn), no_idempotency_key).await?;
    Ok(response_with_header!(api, response, Txn))
}

/// Validates and authorizes `txn`, announces its releases to this member's waiters, and returns the caller.
///
/// The announcement lets the next waiter proceed before the release commits. That is safe only if the release is
/// `answered`: the holder has a response to every write that it made under the lock.
async fn authorize_and_announce(
    api: &Api,
    metadata: &Metadata,
    txn: &pb::TxnRequest,
    releases: &[ReleaseRequest],
) -> Result<Option<Caller>, Error> {
    state::check_txn(txn, api.limits.max_txn_ops)?;
    api.check_size(txn.encoded_len())?;
    let caller = api.permit(metadata, &state::Request::Txn(txn)).await?;
    for release in releases.iter().filter(|release| release.answered) {
        api.queue_watchers.release(&release.key, Revision(release.token));
    }
    Ok(caller)
}

/// Retries transient errors indefinitely, because a waiter has no time limit here.
pub(crate) async fn retry_transient<T>(mut send: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    loop {
        match send().await {
            Err(error) if has_unknown_outcome(error) || error == Error::RequestTooManyRequests => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}

/// Returns whether a write that failed with `error` may still have been applied.
pub(crate) fn has_unknown_outcome(error: Error) -> bool {
    error.code() == Code::Unavailable && error != Error::Stopped
}

/// Converts an error as etcd's lock and election services do: their internal client keeps the text but loses the code.
/// Shutdown and deadline errors keep their codes.
pub(crate) fn etcd_status(error: Error) -> Status {
    match error {
        Error::Stopped | Error::ContextDeadlineExceeded => error.into(),
        _ => Status::new(Code::Unknown, error.text()),
    }
}

/// Returns the key prefix of the queue of `name`.
pub(crate) fn queue_prefix(name: &[u8]) -> Bytes {
    Bytes::from([name, b"/"].concat())
}

/// All keys that begin with a prefix.
fn prefix_range(prefix: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: prefix.clone(), range_end: state::prefix_end(prefix), ..Default::default() }
}

fn oldest(prefix: &Bytes) -> pb::RangeRequest {
    let sort_order = SortOrder::Ascend.into();
    let sort_target = SortTarget::Create.into();
    pb::RangeRequest { limit: 1, sort_order, sort_target, ..prefix_range(prefix) }
}

fn range_response(op: pb::ResponseOp) -> Option<pb::RangeResponse> {
    match op.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    }
}

/// As Go's `%x` writes a signed number.
pub(crate) fn hexadecimal(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}
