//! The public transaction builder.

use bytes::Bytes;
use conclave_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::SortOrder,
    request_op::Request,
    response_op::Response,
};

use crate::{
    Client, Compare, Error, KeyValue, Keys, RangeRequest, RequestOp, SortTarget, TxnRequest, TxnResponse, call::Repeat,
    txn,
};

/// Runs one of two lists of operations atomically, depending on conditions.
///
/// ```no_run
/// # async fn run(client: &conclave_client::Client) -> Result<(), conclave_client::Error> {
/// use conclave_client::{Field, Get, Put};
///
/// let outcome = client.transaction()
///     .when(Field::value("state").equals("idle"))
///     .then(Put::new("state", "busy"))
///     .otherwise(Get::key("state"))
///     .commit()
///     .await?;
/// if !outcome.succeeded {
///     println!("the state is {:?}", outcome.kvs[0]);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens until `commit`"]
pub struct Txn {
    client: Client,
    request: TxnRequest,
}

/// The result of a [`Txn`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The revision of the store after the transaction.
    pub revision: i64,
    /// One list for each operation that ran: the keys that a [`Get`] found, or the previous values that a write asked for.
    pub kvs: Vec<Vec<KeyValue>>,
}

impl Client {
    /// Starts building a transaction.
    pub fn transaction(&self) -> Txn {
        Txn { client: self.clone(), request: TxnRequest::default() }
    }
}

impl Txn {
    /// Adds a condition, made by [`Field`] or [`Guard::fence`](crate::Guard::fence).
    pub fn when(mut self, condition: Compare) -> Self {
        self.request.compare.push(condition);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(mut self, operation: impl Into<RequestOp>) -> Self {
        self.request.success.push(operation.into());
        self
    }

    /// Adds an operation that runs if a condition does not hold.
    pub fn otherwise(mut self, operation: impl Into<RequestOp>) -> Self {
        self.request.failure.push(operation.into());
        self
    }

    /// Runs the transaction at most once. As in etcd, one without any operation may compare stale data, so add a [`Get`].
    ///
    /// # Errors
    /// As [`Client::put`]. A transaction that both writes and returns values is not repeated when its response is lost, because the
    /// server does not remember the values. It fails with [`Error::Unknown`].
    pub async fn commit(self) -> Result<TxnOutcome, Error> {
        let requests = || self.request.success.iter().chain(&self.request.failure).filter_map(|op| op.request.as_ref());
        let returns_values = |request: &Request| match request {
            Request::RequestRange(_) => true,
            Request::RequestPut(put) => put.prev_kv,
            Request::RequestDeleteRange(delete) => delete.prev_kv,
            Request::RequestTxn(_) => false,
        };
        // Decide whether to retry after a lost response. Reads can always be repeated. Writes can only if the server
        // deduplicates them, by answering the retry with the outcome that it stored for the first attempt.
        let repeat = if requests().all(|request| matches!(request, Request::RequestRange(_))) {
            Repeat::Yes
        } else if requests().any(returns_values) {
            Repeat::No
        } else {
            Repeat::IfDeduplicated
        };

        let response: TxnResponse = self.client.call("/etcdserverpb.KV/Txn", repeat, self.request).await?;
        let kvs = response.responses.into_iter().map(|op| match op.response {
            Some(Response::ResponseRange(range)) => range.kvs,
            Some(Response::ResponsePut(put)) => put.prev_kv.into_iter().collect(),
            Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs,
            Some(Response::ResponseTxn(_)) | None => Vec::new(),
        });
        let revision = response.header.unwrap_or_default().revision;
        Ok(TxnOutcome { succeeded: response.succeeded, revision, kvs: kvs.collect() })
    }
}

/// A field of a key, to be compared in [`Txn::when`]. The numeric fields of a missing key are 0.
#[derive(Clone, Debug)]
pub struct Field<T> {
    key: Bytes,
    target: CompareTarget,
    /// Wraps the value to compare with in the protocol's variant for `target`.
    operand: fn(T) -> TargetUnion,
}

impl Field<Bytes> {
    /// The value. Every comparison with the value of a missing key is false.
    pub fn value(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), target: CompareTarget::Value, operand: TargetUnion::Value }
    }
}

impl Field<i64> {
    /// The number of writes since the key was created.
    pub fn version(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), target: CompareTarget::Version, operand: TargetUnion::Version }
    }

    /// The revision that created the key.
    pub fn create_revision(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), target: CompareTarget::Create, operand: TargetUnion::CreateRevision }
    }

    /// The revision of the last write.
    pub fn mod_revision(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), target: CompareTarget::Mod, operand: TargetUnion::ModRevision }
    }

    /// The ID of the key's lease.
    pub fn lease(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), target: CompareTarget::Lease, operand: TargetUnion::Lease }
    }
}

impl<T> Field<T> {
    pub fn equals(self, other: impl Into<T>) -> Compare {
        self.compare(CompareResult::Equal, other.into())
    }

    pub fn differs_from(self, other: impl Into<T>) -> Compare {
        self.compare(CompareResult::NotEqual, other.into())
    }

    pub fn less_than(self, other: impl Into<T>) -> Compare {
        self.compare(CompareResult::Less, other.into())
    }

    pub fn greater_than(self, other: impl Into<T>) -> Compare {
        self.compare(CompareResult::Greater, other.into())
    }

    fn compare(self, result: CompareResult, other: T) -> Compare {
        txn::compare(Keys::one(self.key), result, self.target, (self.operand)(other))
    }
}

/// A read, for a [`Txn`] or, after `.into()`, for [`Client::range`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Get(RangeRequest);

impl Get {
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::range(Keys::one(key))
    }

    pub fn range(keys: Keys) -> Self {
        Self(RangeRequest { key: keys.key, range_end: keys.end, ..Default::default() })
    }

    /// Returns at most `limit` keys. 0 means no limit.
    pub fn limit(self, limit: u32) -> Self {
        Self(RangeRequest { limit: limit.into(), ..self.0 })
    }

    /// Reads the store as it was at `revision`.
    pub fn at_revision(self, revision: i64) -> Self {
        Self(RangeRequest { revision, ..self.0 })
    }

    /// Omits the values.
    pub fn keys_only(self) -> Self {
        Self(RangeRequest { keys_only: true, ..self.0 })
    }

    /// Returns only [`RangeResponse::count`](crate::RangeResponse::count), for [`Client::range`].
    pub fn count_only(self) -> Self {
        Self(RangeRequest { count_only: true, ..self.0 })
    }

    /// Reads the member's own state, which needs no quorum but may be stale.
    pub fn serializable(self) -> Self {
        Self(RangeRequest { serializable: true, ..self.0 })
    }

    pub fn ascending(self, by: SortTarget) -> Self {
        Self(RangeRequest { sort_order: SortOrder::Ascend.into(), sort_target: by.into(), ..self.0 })
    }

    pub fn descending(self, by: SortTarget) -> Self {
        Self(RangeRequest { sort_order: SortOrder::Descend.into(), sort_target: by.into(), ..self.0 })
    }
}

/// A write of one key in a [`Txn`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Put(PutRequest);

impl Put {
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self(PutRequest { key: key.into(), value: value.into(), ..Default::default() })
    }

    /// Attaches the key to a lease or a session, whose end deletes it.
    pub fn lease(self, lease: i64) -> Self {
        Self(PutRequest { lease, ..self.0 })
    }

    /// Keeps the key's current lease. The key must exist.
    pub fn keep_lease(self) -> Self {
        Self(PutRequest { ignore_lease: true, ..self.0 })
    }

    /// Returns the value that is replaced.
    pub fn return_previous(self) -> Self {
        Self(PutRequest { prev_kv: true, ..self.0 })
    }
}

/// A deletion in a [`Txn`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Delete(DeleteRangeRequest);

impl Delete {
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::range(Keys::one(key))
    }

    pub fn range(keys: Keys) -> Self {
        Self(DeleteRangeRequest { key: keys.key, range_end: keys.end, prev_kv: false })
    }

    /// Returns the values that are deleted.
    pub fn return_previous(self) -> Self {
        Self(DeleteRangeRequest { prev_kv: true, ..self.0 })
    }
}

impl From<Get> for RangeRequest {
    fn from(get: Get) -> Self {
        get.0
    }
}

impl From<Get> for RequestOp {
    fn from(get: Get) -> Self {
        Self { request: Some(Request::RequestRange(get.0)) }
    }
}

impl From<Put> for RequestOp {
    fn from(put: Put) -> Self {
        Self { request: Some(Request::RequestPut(put.0)) }
    }
}

impl From<Delete> for RequestOp {
    fn from(delete: Delete) -> Self {
        Self { request: Some(Request::RequestDeleteRange(delete.0)) }
    }
}
