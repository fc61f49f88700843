//! Normalizes sort ties, whose order etcd leaves unspecified.
//!
//! etcd 3.7.5 uses Go's `sort.Sort`, which is stable only up to twelve elements. Conclave orders ties by key, and this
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
    // Keys never tie.
    if target == SortTarget::Key || max_sorted_keys(request, found.count) <= STABLE {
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
    let mut runs = found.kvs.chunk_by_mut(equal).peekable();
    while let Some(run) = runs.next() {
        run.sort_by(|a, b| a.key.cmp(&b.key));
        if found.more && runs.peek().is_none() {
            run.iter_mut().for_each(|kv| forget(kv, target));
        }
    }
}

/// Returns an upper bound on the keys that etcd sorts, of the `count` in the range.
///
/// Without an order or a revision filter, etcd reads one key more than the limit, sorts those and drops the last. So
/// the limit can cut through a tie even then.
fn max_sorted_keys(request: &pb::RangeRequest, count: i64) -> i64 {
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    let stops_at_limit = request.limit > 0 && request.sort_order() == SortOrder::None && filters == [0; 4];
    if stops_at_limit { count.min(request.limit.saturating_add(1)) } else { count }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Normalizes a reply to a sort by value without an order. Of the `limit + 1` tied keys, it lacks `dropped_key`.
    fn normalized(limit: u8, dropped_key: u8, value: &'static str) -> pb::RangeResponse {
        let request =
            pb::RangeRequest { limit: limit.into(), sort_target: SortTarget::Value.into(), ..Default::default() };
        let kvs = (0..=limit)
            .filter(|key| *key != dropped_key)
            .map(|key| KeyValue { key: vec![key].into(), value: value.into(), ..Default::default() })
            .collect();
        let mut response = pb::RangeResponse { kvs, more: true, count: 100, header: None };

        order(&request, &mut response);
        response
    }

    #[test]
    fn an_unstable_sort_may_drop_any_key_of_the_last_tie() {
        assert_eq!(normalized(12, 1, "a"), normalized(12, 12, "a"));
        assert_ne!(normalized(12, 1, "a"), normalized(12, 12, "b"));
    }

    #[test]
    fn a_stable_sort_must_drop_the_same_key() {
        assert_ne!(normalized(11, 1, "a"), normalized(11, 11, "a"));
    }
}
