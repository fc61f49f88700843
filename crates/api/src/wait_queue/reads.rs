//! Reads a wait queue from the store, and authorizes such reads.
//!
//! The queue of the lock or election `NAME` consists of the keys below `NAME/`, in the order of their create revisions.

use std::sync::Arc;

use bytes::Bytes;
use conclave_state::{error::Error, mvcc::ReadView, session::requests::ops, state};
use conclave_storage::types::Revision;
use conclave_wire::{
    etcdserverpb::{
        self as pb,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use super::{
    errors::retry_transient,
    waiter_key::{prefix_range, queue_prefix},
};
use crate::{Api, pipeline::metadata::Metadata, policy::authz::Consistency};

/// Maximum keys tracked for all queues of a runtime, at about 200 bytes each.
pub(crate) const MAX_KEYS: usize = 100_000;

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
/// Returns `RequestTooManyRequests` if there are more than `max`, because a partial list could lack the holder.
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
///
/// Unlike [`keys`], this accepts a partial list, from a queue of more than [`MAX_KEYS`]. Its callers look for proof
/// that a waiter is blocked, and omitted keys cannot make a waiter appear blocked.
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
    api.permit_read(metadata, Consistency::Linearizable, &request).await
}

/// Reads on the reader pool, because a queue can be long.
async fn read(api: &Api, view: Arc<ReadView>, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
    let published = api.handle.published().clone();
    let txn = pb::TxnRequest { success: ops([Request::RequestRange(request)]), ..Default::default() };
    let max_bytes = api.memory.largest(conclave_state::memory::Pool::Replies);
    let reply = api.readers.run(move || state::read_txn(&published, &view, &txn, max_bytes)).await??;
    Ok(reply.responses.into_iter().find_map(range_response).unwrap_or_default())
}

fn oldest(prefix: &Bytes) -> pb::RangeRequest {
    let sort_order = SortOrder::Ascend.into();
    let sort_target = SortTarget::Create.into();
    pb::RangeRequest { limit: 1, sort_order, sort_target, ..prefix_range(prefix) }
}

pub(super) fn range_response(op: pb::ResponseOp) -> Option<pb::RangeResponse> {
    match op.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    }
}
