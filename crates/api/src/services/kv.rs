//! Put, DeleteRange, Txn and Compact.
//!
//! A write is validated, authorized (`permit`), counted among its connection's in-flight writes, and proposed to Raft.
//!
//! A read-only txn needs no proposal. It is first tried *inline*, on the async runtime that serves the connection. If
//! it is too long for that, it runs on the *reader pool*, a set of threads for long reads. A large response is
//! *charged*: its bytes are reserved from the member's memory budget.

use bytes::Bytes;
use conclave_registry::{put_names_format, require_formats_level, txn_names_format};
use conclave_state::{
    error::Error,
    memory::{Budget, Charge, Pool, UNCHARGED_BYTES},
    mvcc::{Effort, Published, ReadView},
    state::{self, Request, TxnRead},
};
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::{
        raft::v1::{Compact, PutNumbered, command},
        v1::{PutNumberedRequest, PutNumberedResponse},
    },
    etcdserverpb as pb,
};

use super::{
    inline_reads::ReadCost,
    slices::{self, SLICE, Slice},
};
use crate::{
    Api,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        status::Status,
    },
    policy::{
        authz::Consistency,
        budget::{BuildError, max_speculative_bytes},
    },
};

/// The most bytes that an inline txn may read. They are charged only afterwards, once the response is encoded.
const INLINE_TXN_BYTES: usize = 1 << 20;
/// The factor by which a [`LongTxn`]'s allowance grows with each restart.
const ALLOWANCE_GROWTH: usize = 4;
/// The number of restarts in which the first allowance grows to the most that a read may ask for.
const GROWTH_STEPS: u32 = 3;

/// Extracts a response from apply and completes its header with this member's details.
macro_rules! response_with_header {
    ($api:expr, $answer:expr, $variant:ident) => {{
        let conclave_node::ProposalResult {
            reply: conclave_state::state::Reply::$variant(mut response),
            revision,
            term,
            ..
        } = $answer
        else {
            unreachable!(concat!("apply must return this reply type: ", stringify!($variant)));
        };
        // Keep a revision that apply set: a txn that changed nothing reports its starting revision.
        let revision = response.header.as_ref().map_or(revision.0, |header| header.revision);
        response.header = Some($api.header(conclave_storage::types::Revision(revision), term));
        response
    }};
}
pub(crate) use response_with_header;

/// Like `response_with_header`, and encodes the response.
macro_rules! encoded_response {
    ($api:expr, $answer:expr, $variant:ident) => {
        $crate::pipeline::codec::encode(&$crate::services::kv::response_with_header!($api, $answer, $variant))
    };
}
pub(crate) use encoded_response;

pub(crate) async fn put(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let size = message.len();
    let request: pb::PutRequest = codec::decode(message)?;
    state::check_put(&request)?;
    api.check_size(size)?;
    let caller = api.permit(&metadata, &Request::Put(&request)).await?;
    if put_names_format(&request) {
        // This rare step is boxed, to keep the future of every put small.
        Box::pin(require_formats_level(&api.handle)).await?;
    }
    let _in_flight = metadata.admit_write(api, size)?;
    let response = api.handle.propose_for(caller, command::Kind::Put(request), metadata.idempotency).await?;
    Ok(encoded_response!(api, response, Put))
}

/// Puts a key that consists of a prefix and the revision of the put.
pub(crate) async fn put_numbered(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let size = message.len();
    let PutNumberedRequest { prefix, value, lease } = codec::decode(message)?;
    let put = pb::PutRequest { key: prefix.clone(), value, lease, ..Default::default() };
    state::check_put(&put)?;
    api.check_size(size)?;
    let caller = api.permit(&metadata, &Request::PutBelow(&put)).await?;
    if put_names_format(&put) {
        Box::pin(require_formats_level(&api.handle)).await?;
    }
    let _in_flight = metadata.admit_write(api, size)?;
    let command = command::Kind::PutNumbered(PutNumbered { put: Some(put) });
    let reply = response_with_header!(api, api.handle.propose_for(caller, command, metadata.idempotency).await?, Put);
    // A deduplicated retry returns the original revision.
    let revision = Revision(reply.header.as_ref().map_or(0, |header| header.revision));
    Ok(codec::encode(&PutNumberedResponse { header: reply.header, key: state::numbered(&prefix, revision) }))
}

pub(crate) async fn delete_range(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let size = message.len();
    let request: pb::DeleteRangeRequest = codec::decode(message)?;
    state::check_delete_range(&request)?;
    api.check_size(size)?;
    let caller = api.permit(&metadata, &Request::DeleteRange(&request)).await?;
    let _in_flight = metadata.admit_write(api, size)?;
    let command = command::Kind::DeleteRange(request);
    let response = api.propose_write(&metadata, caller, command, metadata.idempotency.clone()).await?;
    Ok(encoded_response!(api, response, DeleteRange))
}

pub(crate) async fn txn(api: &Api, message: Bytes, metadata: Metadata) -> Result<Encoded, Status> {
    let size = message.len();
    // Count the operations before decoding allocates memory for them.
    crate::pipeline::wire_count::check_txn(&message, api.limits.max_txn_all_ops)?;
    let request: pb::TxnRequest = codec::decode(message)?;
    state::check_txn(&request, api.limits.max_txn_ops)?;
    state::check_nesting(&request, api.limits.max_txn_all_ops, api.limits.max_txn_depth)?;
    if state::is_read_only(&request) {
        let reply = read_only(api, request, &metadata).await?;
        api.calls.reads.add(1);
        return Ok(reply);
    }
    api.check_size(size)?;
    let caller = api.permit(&metadata, &Request::Txn(&request)).await?;
    if txn_names_format(&request) {
        Box::pin(require_formats_level(&api.handle)).await?;
    }
    let _in_flight = metadata.admit_write(api, size)?;
    let reply = api.propose_write(&metadata, caller, command::Kind::Txn(request), metadata.idempotency.clone()).await?;
    let response = response_with_header!(api, reply, Txn);
    if let Some(record) = &metadata.audit_record {
        record.record_txn_branch(response.succeeded);
    }
    Ok(codec::encode(&response).into())
}

async fn read_only(api: &Api, request: pb::TxnRequest, metadata: &Metadata) -> Result<Encoded, Status> {
    let consistency = Consistency::serializable_if(state::is_serializable(&request));
    let view = api.permit_read(metadata, consistency, &Request::Txn(&request)).await?;
    let term = api.handle.status().term;
    let header = Some(api.header(view.position.revision, term));
    let encode = move |response| Encoded::from(codec::encode(&pb::TxnResponse { header, ..response }));

    if let Some(response) = read_inline(api, &view, &request)? {
        let reply = encode(response);
        if reply.len() <= UNCHARGED_BYTES {
            return Ok(reply);
        }
        if let Ok(charge) = api.memory.charge(Pool::Replies, reply.len()) {
            return Ok(reply.with_charge(Some(charge)));
        }
    }

    // The txn is long, or has to wait for memory. It runs on the reader pool, in slices between which other reads get a turn.
    let published = api.handle.published().clone();
    Box::pin(slices::run(api, None, move |memory, paused: Option<LongTxn>| {
        let txn = match paused {
            Some(txn) => txn,
            None => {
                let first_allowance = max_speculative_bytes(memory) / ALLOWANCE_GROWTH.pow(GROWTH_STEPS);
                LongTxn::start(memory, &view, &request, first_allowance)?
            }
        };
        txn.step(memory, &published, &view, &request, encode)
    }))
    .await
}

/// A read-only txn on the reader pool. The size of its response is unknown, so it reserves an *allowance* of memory,
/// and starts again with a larger one if the response does not fit.
struct LongTxn {
    read: TxnRead,
    /// The bytes that the txn may use. Half of them are for the encoded copy.
    allowance: usize,
    charge: Charge,
}

impl LongTxn {
    fn start(memory: &Budget, view: &ReadView, request: &pb::TxnRequest, allowance: usize) -> Result<Self, BuildError> {
        Ok(Self { read: TxnRead::start(view, request, allowance / 2)?, allowance, charge: memory.empty(Pool::Replies) })
    }

    /// Runs one slice: a few milliseconds of reading.
    fn step(
        mut self,
        memory: &Budget,
        published: &Published,
        view: &ReadView,
        request: &pb::TxnRequest,
        encode: impl Fn(pb::TxnResponse) -> Encoded,
    ) -> Result<Slice<Self, Encoded>, BuildError> {
        self.charge.grow_to(self.allowance)?;
        let mut effort = SLICE;
        match self.read.step(published, view, request, &mut effort) {
            Ok(Some(response)) => {
                let reply = encode(response);
                codec::check_length(reply.len())?;
                self.charge.set(reply.len());
                Ok(Slice::Done(reply.with_charge(Some(self.charge))))
            }
            // The slice's effort is spent. While paused, the txn is charged only for what it has read.
            Ok(None) => {
                self.charge.set(self.read.held_bytes());
                Ok(Slice::Paused { held_bytes: self.charge.bytes(), state: self })
            }
            Err(Error::TxnReplyTooLarge) => {
                let larger = self.allowance.saturating_mul(ALLOWANCE_GROWTH);
                let can_grow = larger > self.allowance && larger <= max_speculative_bytes(memory);
                if !can_grow {
                    return Err(memory.too_large(Pool::Replies).into());
                }
                Ok(Slice::Paused { held_bytes: 0, state: Self::start(memory, view, request, larger)? })
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the ranges of both branches, which are a read-only txn's only operations.
fn ranges(request: &pb::TxnRequest) -> impl Iterator<Item = &pb::RangeRequest> {
    request.success.iter().chain(&request.failure).filter_map(|op| match &op.request {
        Some(pb::request_op::Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Tries a read-only txn on the runtime. Returns `None` if it is too long or too large for that.
fn read_inline(api: &Api, view: &ReadView, request: &pb::TxnRequest) -> Result<Option<pb::TxnResponse>, Error> {
    // A compare over a range reads every key in it, and cannot pause.
    if request.compare.iter().any(|compare| !compare.range_end.is_empty()) {
        return Ok(None);
    }

    let queries = ranges(request).filter_map(|range| state::query(range).ok());
    let cost = queries.map(|query| ReadCost::of(&query, view)).max().unwrap_or(ReadCost::Lookup);
    let read = |view: &ReadView, effort: &mut Effort| {
        TxnRead::start(view, request, INLINE_TXN_BYTES)?.step(api.handle.published(), view, request, effort)
    };
    match api.inline_reads.attempt(cost, view, read) {
        None | Some(Err(Error::TxnReplyTooLarge)) => Ok(None),
        Some(response) => response,
    }
}

/// Responds once the compaction is applied. All reads and hashes reflect it from then on.
///
/// A `physical` one also waits until the history is reclaimed. While NOSPACE stops writes, it rewrites the whole store,
/// because its caller disarms the alarm next. That is too costly at other times, and does not fit on a full disk.
pub(crate) async fn compact(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::CompactionRequest = codec::decode(message)?;
    let command = command::Kind::Compact(Compact { revision: request.revision, automatic: false });
    // No `permit` is needed: `policy::authz` requires the root role for this method before its handler runs.
    let response = api.handle.propose_for(metadata.caller, command, metadata.idempotency).await?;
    let has_space_alarm = conclave_state::alarm::ActiveAlarms::read(&api.handle.read_view().view).no_space;
    if request.physical && has_space_alarm && !api.handle.space().is_low {
        api.handle.defragment().await?;
    }
    if request.physical {
        api.handle.reclaim_history(Revision(request.revision)).await?;
    }
    Ok(encoded_response!(api, response, Compact))
}
