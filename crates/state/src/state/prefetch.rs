//! Predicts the keys that applying an entry will look up.
//!
//! The prefetch stage reads these keys before the entry is applied, so that apply finds them in the cache.

use bytes::Bytes;
use conclave_wire::{
    conclave::raft::v1::command::Kind,
    etcdserverpb::{self as pb, request_op::Request},
};

use super::decode_entry;

/// Adds the single keys that the encoded entry compares or may change. An entry that cannot be decoded adds none.
pub fn add_keys_to_prefetch(entry: Bytes, keys: &mut Vec<Bytes>) {
    match decode_entry(entry).ok().and_then(|entry| entry.command?.kind) {
        Some(Kind::Put(put)) => keys.push(put.key),
        Some(Kind::DeleteRange(delete)) if delete.range_end.is_empty() => keys.push(delete.key),
        Some(Kind::Txn(txn)) => add_txn_keys(txn, keys),
        _ => {}
    }
}

fn add_txn_keys(txn: pb::TxnRequest, keys: &mut Vec<Bytes>) {
    keys.extend(txn.compare.into_iter().filter(|compare| compare.range_end.is_empty()).map(|compare| compare.key));
    // Compares usually hold, so the other branch is left out.
    for op in txn.success {
        match op.request {
            Some(Request::RequestPut(put)) => keys.push(put.key),
            Some(Request::RequestDeleteRange(delete)) if delete.range_end.is_empty() => keys.push(delete.key),
            Some(Request::RequestTxn(nested)) => add_txn_keys(nested, keys),
            _ => {}
        }
    }
}
