//! Request validation that needs no state. The API runs it before proposing, so an invalid request costs no log entry.
//!
//! The checks are in etcd's order (`api/v3rpc/key.go`), so a request with two errors gets the same one as from etcd.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_wire::etcdserverpb::{
    self as pb,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};

use super::spans::Spans;
use crate::error::Error;

/// Maximum length of an idempotency key. With [`super::WINDOW_KEYS`], it bounds the size of the idempotency window.
pub const IDEMPOTENCY_KEY_MAX_BYTES: usize = 256;

pub fn check_idempotency_key(key: &[u8]) -> Result<(), Error> {
    if key.len() > IDEMPOTENCY_KEY_MAX_BYTES {
        return Err(Error::IdempotencyKeyTooLong);
    }
    Ok(())
}

pub fn check_range(request: &pb::RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// A RangeStream sends keys as it finds them, so options that need all keys first are rejected.
pub fn check_range_stream(request: &pb::RangeRequest) -> Result<(), Error> {
    check_range(request)?;
    let by_key = request.sort_target == SortTarget::Key as i32 && request.sort_order == SortOrder::Ascend as i32;
    if request.sort_order != SortOrder::None as i32 && !by_key {
        return Err(Error::StreamCustomSort);
    }
    if [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision]
        != [0; 4]
    {
        return Err(Error::StreamRevisionFilter);
    }
    Ok(())
}

pub fn check_put(request: &pb::PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

pub fn check_delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    Ok(())
}

/// Checks the structure (empty keys, operation count, options), then duplicate writes.
///
/// `max_ops` bounds the longest of `compare`, `success` and `failure`. A nested transaction's limit is its parent's
/// limit minus the length of the parent's longest list, which also bounds the recursion.
pub fn check_txn(request: &pb::TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_shape(request, max_ops)?;
    check_duplicate_writes(&request.success)?;
    check_duplicate_writes(&request.failure)?;
    Ok(())
}

fn check_shape(request: &pb::TxnRequest, max_ops: usize) -> Result<(), Error> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    if ops > max_ops {
        return Err(Error::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete_range(delete)?,
            Some(Request::RequestTxn(txn)) => check_shape(txn, max_ops - ops)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// Bounds the depth and total operations of nested transactions, which can multiply under [`check_txn`] alone.
///
/// # Errors
/// Returns `TooManyOps` if either limit is exceeded.
pub fn check_nesting(request: &pb::TxnRequest, max_ops: usize, max_depth: usize) -> Result<(), Error> {
    fn count(request: &pb::TxnRequest, remaining: &mut usize, depth: usize) -> Result<(), Error> {
        let here = request.compare.len() + request.success.len() + request.failure.len();
        *remaining = remaining.checked_sub(here).ok_or(Error::TooManyOps)?;
        for op in request.success.iter().chain(&request.failure) {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                count(txn, remaining, depth.checked_sub(1).ok_or(Error::TooManyOps)?)?;
            }
        }
        Ok(())
    }
    let mut remaining = max_ops;
    count(request, &mut remaining, max_depth)
}

/// The keys that a list of operations may write.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Spans,
}

/// Rejects two puts of one key, or a put of a key that a delete covers, unless they are in mutually exclusive branches.
///
/// For compatibility, two cases that etcd misses also pass: a put in a nested transaction with a delete of that key in
/// a *later* sibling, and any delete with `range_end` `"\0"`. Such a request changes one key twice in one revision.
///
/// There are three passes: collect this list's deletes, check and add the writes of each nested transaction, and then
/// check this list's puts against all of those. Returns the writes, for the check of the enclosing list.
fn check_duplicate_writes(ops: &[pb::RequestOp]) -> Result<Written<'_>, Error> {
    let mut all = Written::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            all.deletes.insert_range(&delete.key, &delete.range_end);
        }
    }

    for op in ops {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            let success = check_duplicate_writes(&txn.success)?;
            let failure = check_duplicate_writes(&txn.failure)?;
            if success.puts.iter().any(|key| all.puts.contains(key) || all.deletes.contains(key)) {
                return Err(Error::DuplicateKey);
            }
            if failure.puts.iter().any(|key| all.puts.contains(key) || all.deletes.contains(key)) {
                return Err(Error::DuplicateKey);
            }
            all.puts.extend(success.puts);
            all.puts.extend(failure.puts);
            all.deletes.merge(success.deletes);
            all.deletes.merge(failure.deletes);
        }
    }

    for op in ops {
        let Some(Request::RequestPut(put)) = &op.request else { continue };
        if all.deletes.contains(&put.key) {
            return Err(Error::DuplicateKey);
        }
        let is_first_put = all.puts.insert(&put.key);
        if !is_first_put {
            return Err(Error::DuplicateKey);
        }
    }
    Ok(all)
}
