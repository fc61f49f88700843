//! Normalizes sort ties, whose order etcd leaves unspecified.
//!
//! etcd 3.7.1 uses Go's `sort.Sort`, which is stable only up to twelve elements. Conclave orders ties by key, and this
//! module does so for both replies. Where a limit cuts through a tie, only the count and sort value of those keys are
//! compared.

use conclave_wire::{
    etcdserverpb::{
        self as pb,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use super::{call::Reply, script::Op};

/// Up to this length, Go's `sort.Sort` uses stable insertion sort (Go 1.19 and later).
const STABLE: i64 = 12;

/// Returns the reply with ties ordered by key.
pub(super) fn ordered(op: &Op, reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    match (op, &mut reply) {
        (Op::Range(request), Reply::Range(found)) => order(request, found),
        (Op::Txn(request), Reply::Txn(done)) => order_txn(request, done),
        _ => {}
    }
    reply
}

fn order_txn(request: &pb::TxnRequest, done: &mut pb::TxnResponse) {
    let branch = if done.succeeded { &request.success } else { &request.failure };
    for (request, done) in branch.iter().zip(&mut done.responses) {
        match (&request.request, &mut done.response) {
            (Some(Request::RequestRange(request)), Some(Response::ResponseRange(found))) => order(request, found),
            (Some(Request::RequestTxn(request)), Some(Response::ResponseTxn(done))) => order_txn(request, done),
            _ => {}
        }
    }
}

fn order(request: &pb::RangeRequest, found: &mut pb::RangeResponse) {
    let target = request.sort_target();
    // The count ignores filters, so it is an upper bound on the sorted length. Keys never tie.
    if target == SortTarget::Key || found.count <= STABLE {
        return;
    }
    let equal = |a: &KeyValue, b: &KeyValue| match target {
        SortTarget::Key => false,
        SortTarget::Version => a.version == b.version,
        SortTarget::Create => a.create_revision == b.create_revision,
        SortTarget::Mod => a.mod_revision == b.mod_revision,
        // Without values, ties cannot be identified.
        SortTarget::Value => request.keys_only || a.value == b.value,
    };
    // Without an order and without a bound on revisions, the limit is applied to keys in their own order, before they are
    // sorted.
    let bounds =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    let cut = found.more && (request.sort_order() != SortOrder::None || bounds != [0; 4]);
    let mut runs = found.kvs.chunk_by_mut(equal).peekable();
    while let Some(run) = runs.next() {
        run.sort_by(|a, b| a.key.cmp(&b.key));
        if cut && runs.peek().is_none() {
            run.iter_mut().for_each(|kv| forget(kv, target));
        }
    }
}

/// Clears all fields except the sort target.
fn forget(kv: &mut KeyValue, target: SortTarget) {
    let KeyValue { create_revision, mod_revision, version, value, .. } = std::mem::take(kv);
    match target {
        SortTarget::Key => {}
        SortTarget::Version => kv.version = version,
        SortTarget::Create => kv.create_revision = create_revision,
        SortTarget::Mod => kv.mod_revision = mod_revision,
        SortTarget::Value => kv.value = value,
    }
}
