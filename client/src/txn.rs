//! Transaction building blocks for recipes.

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use crate::{
    Client, Error, Keys,
    call::Repeat,
    store::{MAX_BATCH, require},
};

/// True if the key was last modified at `revision`. 0 matches an absent key.
pub(crate) fn written_at(key: impl Into<Bytes>, revision: i64) -> Compare {
    modified(Keys::one(key), CompareResult::Equal, revision)
}

/// True if the key was written or deleted since it was read.
pub(crate) fn has_changed(kv: &KeyValue) -> Compare {
    modified(Keys::one(kv.key.clone()), CompareResult::NotEqual, kv.mod_revision)
}

/// True if none of the keys was written after `revision`. This does not detect a key that was deleted since.
pub(crate) fn none_written_after(keys: Keys, revision: i64) -> Compare {
    modified(keys, CompareResult::Less, revision.saturating_add(1))
}

pub(crate) fn exists(keys: Keys) -> Compare {
    modified(keys, CompareResult::Greater, 0)
}

/// Compares the key's create revision, which is 0 if it is absent.
pub(crate) fn created(key: &Bytes, result: CompareResult, revision: i64) -> Compare {
    compare(Keys::one(key.clone()), result, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

/// True if the key's version is at most `times`.
pub(crate) fn written_at_most(key: Bytes, times: i64) -> Compare {
    compare(Keys::one(key), CompareResult::Less, CompareTarget::Version, TargetUnion::Version(times + 1))
}

pub(crate) fn has_value(key: Bytes, value: impl Into<Bytes>) -> Compare {
    compare(Keys::one(key), CompareResult::Equal, CompareTarget::Value, TargetUnion::Value(value.into()))
}

fn modified(keys: Keys, result: CompareResult, revision: i64) -> Compare {
    compare(keys, result, CompareTarget::Mod, TargetUnion::ModRevision(revision))
}

pub(crate) fn compare(keys: Keys, result: CompareResult, target: CompareTarget, with: TargetUnion) -> Compare {
    Compare {
        result: result.into(),
        target: target.into(),
        key: keys.key,
        range_end: keys.end,
        target_union: Some(with),
    }
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
    put_on(0, key, value)
}

/// A put that attaches the key to a lease.
pub(crate) fn put_on(lease: i64, key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
    let put = PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

/// A put, or a deletion.
pub(crate) fn set(key: Bytes, value: Option<Bytes>) -> RequestOp {
    match value {
        Some(value) => put(key, value),
        None => delete(Keys::one(key)),
    }
}

/// A nested transaction. Servers count it as one operation.
pub(crate) fn when(compare: Vec<Compare>, success: Vec<RequestOp>) -> RequestOp {
    either(compare, success, Vec::new())
}

/// A nested transaction with both branches.
pub(crate) fn either(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    RequestOp { request: Some(Request::RequestTxn(TxnRequest { compare, success, failure })) }
}

/// Deletes `kv` and applies `writes`, if the key is unchanged.
pub(crate) fn replace_if_unchanged(kv: &KeyValue, mut writes: Vec<RequestOp>) -> RequestOp {
    writes.push(delete(Keys::one(kv.key.clone())));
    when(vec![written_at(kv.key.clone(), kv.mod_revision)], writes)
}

pub(crate) fn check_batch(size: usize) -> Result<(), Error> {
    require((1..=MAX_BATCH).contains(&size), "a batch must have 1 to 64 items")
}

pub(crate) fn delete(keys: Keys) -> RequestOp {
    let delete = DeleteRangeRequest { key: keys.key, range_end: keys.end, ..Default::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

pub(crate) fn read(keys: Keys) -> RequestOp {
    first(keys, 0)
}

/// Reads a key at `revision`, or the latest if it is 0.
pub(crate) fn read_at(key: Bytes, revision: i64) -> RequestOp {
    RequestOp { request: Some(Request::RequestRange(RangeRequest { key, revision, ..Default::default() })) }
}

/// Reads the first `max` keys of a range, or all if `max` is 0.
pub(crate) fn first(keys: Keys, max: usize) -> RequestOp {
    let read = RangeRequest { key: keys.key, range_end: keys.end, limit: max as i64, ..Default::default() };
    RequestOp { request: Some(Request::RequestRange(read)) }
}

/// How many keys there are, for [`counted`].
pub(crate) fn count(keys: Keys) -> RequestOp {
    let count = RangeRequest { key: keys.key, range_end: keys.end, count_only: true, ..Default::default() };
    RequestOp { request: Some(Request::RequestRange(count)) }
}

pub(crate) fn counted(response: &TxnResponse) -> usize {
    let counts = response.responses.iter().map(|op| match &op.response {
        Some(Response::ResponseRange(read)) => usize::try_from(read.count).unwrap_or(0),
        _ => 0,
    });
    counts.sum()
}

/// Returns the key-values that a transaction read, in order.
pub(crate) fn found(response: TxnResponse) -> Vec<KeyValue> {
    let reads = response.responses.into_iter().filter_map(|op| match op.response {
        Some(Response::ResponseRange(read)) => Some(read.kvs),
        _ => None,
    });
    reads.flatten().collect()
}

impl Client {
    /// Executes an idempotent transaction, retrying lost responses even without server deduplication.
    pub(crate) async fn txn_with_retry(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.call("/etcdserverpb.KV/Txn", Repeat::Yes, request).await
    }
}
