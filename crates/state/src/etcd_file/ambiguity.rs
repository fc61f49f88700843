//! Finds WAL entries whose outcome in etcd may differ from their outcome in Conclave.
//!
//! Conclave differs from etcd on purpose for a few requests (`docs/etcd-compatibility.md`). etcd's patch releases before
//! 3.7 also differ from each other, and the files do not name the patch release. A guess would either drop an
//! acknowledged write or apply a rejected one.
//!
//! When an etcd data directory is migrated, `replay` applies the WAL entries that etcd's database does not reflect yet.
//! It calls [`find`] before each entry, and fails the migration with the returned description instead of guessing.

use bytes::Bytes;
use conclave_storage::engine::View;
use conclave_wire::{
    authpb::permission::Type,
    conclave::raft::v1::{Caller, command::Kind},
    etcdserverpb::{self as pb, request_op::Request as Operation},
};

use crate::{
    alarm::ActiveAlarms,
    auth,
    state::{Request, authorize},
};

/// Describes the command if its outcome in the state `view` is not certain.
pub(super) fn find(view: &View, kind: &Kind, caller: &Caller, is_before_3_7: bool) -> Option<&'static str> {
    match kind {
        Kind::Txn(txn) => in_txn(view, txn, caller, is_before_3_7),
        Kind::RoleGrantPermission(grant) => in_grant(view, grant, is_before_3_7),
        _ => None,
    }
}

/// Looks for three cases:
///
/// 1. The user's permissions cover everything but perhaps the empty ranges, whose end is at or below their key.
/// 2. Before 3.7: Conclave denies the transaction, but only for a part that some releases do not check.
/// 3. Before 3.7: NOSPACE is active, and all puts are in nested transactions.
fn in_txn(view: &View, txn: &pb::TxnRequest, caller: &Caller, is_before_3_7: bool) -> Option<&'static str> {
    let permits = |txn: &pb::TxnRequest| authorize(view, Some(caller), &Request::Txn(txn)).is_ok();
    let is_restricted =
        auth::status(view).enabled && !auth::user(view, &caller.user).is_some_and(|user| user.is_root());
    if is_restricted {
        let mut without_empty_ranges = txn.clone();
        remove_empty_ranges(&mut without_empty_ranges);
        if without_empty_ranges != *txn && permits(&without_empty_ranges) {
            return Some("a transaction with an empty range, which etcd permits or denies by the order of the grants");
        }
    }
    if !is_before_3_7 {
        return None;
    }

    if !permits(txn) && permits(&always_checked(txn.clone())) {
        return Some("a transaction that some etcd releases permit and others deny");
    }
    let has_only_nested_puts = has_put(txn) && !operations(txn).any(|op| matches!(op, Operation::RequestPut(_)));
    (has_only_nested_puts && ActiveAlarms::read(view).no_space)
        .then_some("a nested put during a NOSPACE alarm, which some etcd releases apply and others reject")
}

fn in_grant(view: &View, grant: &pb::AuthRoleGrantPermissionRequest, is_before_3_7: bool) -> Option<&'static str> {
    let new = grant.perm.as_ref()?;
    let mut on_same_key = auth::role(view, &grant.name)?;
    on_same_key.retain(|old| old.key == new.key);

    let is_invalid_range = new.key.is_empty() || is_empty_range(&new.key, &new.range_end);
    let is_unknown_type = Type::try_from(new.perm_type).is_err();
    if (is_invalid_range && is_before_3_7) || is_unknown_type {
        return Some("an invalid grant, which etcd may have stored");
    }
    // A grant should replace the role's permission for the same range. etcd examines only the first permission that
    // starts at the key, so if there are several, it may miss the old one and keep both.
    let changes_type = on_same_key.iter().any(|old| old.range_end == new.range_end && old.perm_type != new.perm_type);
    (changes_type && on_same_key.len() > 1)
        .then_some("a grant that etcd may have added beside the one that it replaces")
}

fn operations(txn: &pb::TxnRequest) -> impl Iterator<Item = &Operation> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn has_put(txn: &pb::TxnRequest) -> bool {
    operations(txn).any(|op| match op {
        Operation::RequestPut(_) => true,
        Operation::RequestTxn(nested) => has_put(nested),
        Operation::RequestRange(_) | Operation::RequestDeleteRange(_) => false,
    })
}

fn is_empty_range(key: &Bytes, range_end: &Bytes) -> bool {
    !matches!(range_end[..], [] | [0]) && range_end <= key
}

fn remove_empty_ranges(txn: &mut pb::TxnRequest) {
    txn.compare.retain(|compare| !is_empty_range(&compare.key, &compare.range_end));
    for branch in [&mut txn.success, &mut txn.failure] {
        branch.retain_mut(|op| match &mut op.request {
            Some(Operation::RequestRange(range)) => !is_empty_range(&range.key, &range.range_end),
            Some(Operation::RequestDeleteRange(delete)) => !is_empty_range(&delete.key, &delete.range_end),
            Some(Operation::RequestTxn(nested)) => {
                remove_empty_ranges(nested);
                true
            }
            Some(Operation::RequestPut(_)) | None => true,
        });
    }
}

/// Keeps the parts that all releases check alike. Older ones skip nested transactions, and a put's lease and previous value.
fn always_checked(mut txn: pb::TxnRequest) -> pb::TxnRequest {
    remove_empty_ranges(&mut txn);
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Operation::RequestPut(put)) => {
                put.lease = 0;
                put.prev_kv = false;
            }
            Some(Operation::RequestTxn(_)) => op.request = None,
            _ => {}
        }
    }
    txn
}

#[cfg(test)]
mod tests {
    use conclave_storage::engine::{Batch, Engine};
    use conclave_wire::authpb::Permission;

    use super::*;
    use crate::alarm::{self, Alarm};

    fn permission(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() }
    }

    /// The user `app` may use the keys from `a` to `m`, and NOSPACE is raised.
    fn store() -> Engine {
        let engine = Engine::memory();
        let mut batch = Batch::new(engine.view());
        let user = auth::User { no_password: true, since: 1, password_hash: Bytes::new(), roles: vec!["app".into()] };
        auth::put_user(&mut batch, "app", &user);
        auth::put_role(&mut batch, "app", &[permission(Type::Read, "a", ""), permission(Type::Readwrite, "a", "m")]);
        auth::put_status(&mut batch, auth::Status { enabled: true, ..auth::Status::FIRST });
        let _ = alarm::raise(&mut batch, Alarm::DISKS_FULL);
        engine.write(batch);
        engine
    }

    #[test]
    fn only_requests_with_an_uncertain_outcome_are_reported() {
        let txn = |ops: Vec<Operation>| pb::TxnRequest {
            success: ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect(),
            ..Default::default()
        };
        let put = |key: &'static str| Operation::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() });
        let read = |key: &'static str, end: &'static str| {
            Operation::RequestRange(pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() })
        };
        let nested = |op| Operation::RequestTxn(txn(vec![op]));
        let grant = |perm| {
            Kind::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(perm) })
        };

        let engine = store();
        let caller = Caller { user: "app".into(), auth_revision: 1 };
        // Whether the outcome is uncertain in 3.7, and before it.
        for (kind, expected) in [
            (Kind::Txn(txn(vec![put("b"), read("b", "d")])), [false, false]),
            (Kind::Txn(txn(vec![put("b"), read("d", "b")])), [true, true]),
            (Kind::Txn(txn(vec![put("b"), nested(read("x", "x"))])), [true, true]),
            (Kind::Txn(txn(vec![put("x"), read("d", "b")])), [false, false]),
            (Kind::Txn(txn(vec![put("b"), nested(put("x"))])), [false, true]),
            (Kind::Txn(txn(vec![nested(put("b"))])), [false, true]),
            (grant(permission(Type::Read, "a", "m")), [true, true]),
            (grant(permission(Type::Read, "a", "n")), [false, false]),
            (grant(permission(Type::Read, "d", "b")), [false, true]),
        ] {
            let found = [false, true].map(|is_older| find(&engine.view(), &kind, &caller, is_older).is_some());
            assert_eq!(found, expected, "{kind:?}");
        }
    }
}
