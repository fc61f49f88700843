//! Estimates the disk space that deleting keys takes until the next compaction.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_state::{lease, mvcc};
use conclave_storage::{
    engine::{Family, Key, Read, View},
    types::LeaseId,
};
use conclave_wire::{
    conclave::raft::v1::command::Kind,
    etcdserverpb::{self as pb, request_op::Request},
};

/// A deleted key is written to the change log, to its two indexes, and as a tombstone.
const KEY_COPIES: u64 = 4;
/// The revisions and framing of those records.
const RECORD_BYTES: u64 = 48;

/// Keys that a command may delete.
pub(super) enum Target {
    Range { key: Bytes, range_end: Bytes },
    Lease(LeaseId),
}

/// Lists the keys that a client's command may delete. Znodes have no history, so deleting them copies nothing.
pub(super) fn targets(command: &Kind) -> Vec<Target> {
    match command {
        Kind::DeleteRange(delete) => vec![range_of(delete)],
        Kind::Txn(txn) | Kind::EssentialTxn(txn) => txn_targets(txn),
        Kind::LeaseRevoke(revoke) => vec![Target::Lease(LeaseId(revoke.id))],
        _ => Vec::new(),
    }
}

fn range_of(delete: &pb::DeleteRangeRequest) -> Target {
    Target::Range { key: delete.key.clone(), range_end: delete.range_end.clone() }
}

/// Includes both branches, because only apply chooses one. Validation bounds the recursion.
fn txn_targets(txn: &pb::TxnRequest) -> Vec<Target> {
    let mut targets = Vec::new();
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestDeleteRange(delete)) => targets.push(range_of(delete)),
            Some(Request::RequestTxn(nested)) => targets.extend(txn_targets(nested)),
            _ => {}
        }
    }
    targets
}

/// Returns the bytes that deleting `targets` writes, or `None` as soon as they exceed `limit`.
///
/// Values count as at most `store_bytes`, because their copies compress as well as they did.
pub(super) fn measure(view: &View, targets: &[Target], store_bytes: u64, limit: u64) -> Option<u64> {
    let mut key_bytes = 0;
    let mut value_bytes = 0;
    let mut add = |key: &[u8], record: &[u8]| {
        key_bytes += KEY_COPIES * key.len() as u64 + RECORD_BYTES;
        // A large value has a record of its own, which is not copied.
        let copied_bytes = mvcc::inline_value(record).map_or(0, <[u8]>::len) as u64;
        value_bytes = store_bytes.min(value_bytes + copied_bytes);
        if key_bytes + value_bytes > limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let fits = targets.iter().all(|target| visit_records(view, target, &mut add).is_continue());
    fits.then_some(key_bytes + value_bytes)
}

/// Calls `visit` with each key of the target and its current record.
fn visit_records(
    view: &View,
    target: &Target,
    visit: &mut impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let mut visit_key =
        |key: &[u8]| view.get(&Key::Cur(key)).map_or(ControlFlow::Continue(()), |record| visit(key, &record));
    let (from, to) = match target {
        Target::Lease(id) => return lease::visit_keys(view, *id, &mut visit_key),
        Target::Range { key, range_end } => match &range_end[..] {
            [] => return visit_key(key),
            // In etcd's API, this range has no upper end.
            [0] => (key, None),
            end if end <= &key[..] => return ControlFlow::Continue(()),
            end => (key, Some(end)),
        },
    };

    let mut cursor = view.scan(Family::Cur, from, to);
    while cursor.valid() {
        visit(cursor.key(), cursor.value())?;
        cursor.next();
    }
    ControlFlow::Continue(())
}
