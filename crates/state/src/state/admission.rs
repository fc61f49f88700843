//! Rejects commands during alarms, and estimates their quota cost.
//!
//! Both follow etcd, because clients and dashboards depend on them. NOSPACE rejects commands that add keys or leases,
//! but allows removals. CORRUPT rejects all changes to the key space.

use conclave_wire::{
    conclave::raft::v1::command::Kind,
    etcdserverpb::{self as pb, request_op::Request},
};

use crate::{alarm::ActiveAlarms, error::Error, znode};

/// etcd's estimated overhead per key (`kvOverhead`).
const KEY_COST: u64 = 256;
/// etcd's estimated overhead per lease (`leaseOverhead`).
const LEASE_COST: u64 = 64;

/// Fails if an active alarm forbids the command.
pub(super) fn check_alarms(raised: ActiveAlarms, kind: &Kind) -> Result<(), Error> {
    if raised == ActiveAlarms::default() {
        return Ok(());
    }
    let changes = match kind {
        Kind::Put(_)
        | Kind::PutNumbered(_)
        | Kind::DeleteRange(_)
        | Kind::Txn(_)
        | Kind::Compact(_)
        | Kind::LeaseGrant(_)
        | Kind::Zookeeper(_)
        | Kind::LeaseRevoke(_)
        | Kind::LeaseExpire(_) => true,
        Kind::MemberPublish(_)
        | Kind::ReleaseValues(_)
        | Kind::MemberAdd(_)
        | Kind::MemberRemove(_)
        | Kind::MemberUpdate(_)
        | Kind::MemberPromote(_)
        | Kind::MemberReplace(_)
        | Kind::MemberJoin(_)
        | Kind::LeaseCheckpoint(_)
        | Kind::Alarm(_)
        | Kind::ClusterVersion(_)
        | Kind::Downgrade(_)
        | Kind::MemberVersion(_)
        | Kind::AgreedLevel(_)
        | Kind::Authenticate(_)
        | Kind::AuthEnable(_)
        | Kind::AuthDisable(_)
        | Kind::UserAdd(_)
        | Kind::UserDelete(_)
        | Kind::UserPassword(_)
        | Kind::UserGrantRole(_)
        | Kind::UserRevokeRole(_)
        | Kind::RoleAdd(_)
        | Kind::RoleDelete(_)
        | Kind::RoleGrantPermission(_)
        | Kind::RoleRevokePermission(_)
        | Kind::QuotaSet(_)
        | Kind::QuotaCount(_) => false,
    };
    if raised.corrupt && changes {
        return Err(Error::Corrupt);
    }
    // A ZooKeeper write must consume its sequence number, so `znode` rejects it.
    if raised.no_space && cost(kind) > 0 && !matches!(kind, Kind::Zookeeper(_)) {
        return Err(Error::NoSpace);
    }
    Ok(())
}

/// How many bytes a command adds to the store at most, by etcd's estimate; 0 if it adds none.
#[must_use]
pub fn cost(kind: &Kind) -> u64 {
    match kind {
        Kind::Put(put) => put_cost(put),
        Kind::PutNumbered(r) => r.put.as_ref().map_or(0, put_cost),
        Kind::Txn(txn) => txn_cost(txn),
        Kind::LeaseGrant(_) => LEASE_COST,
        Kind::Zookeeper(command) => znode::cost(command),
        _ => 0,
    }
}

fn put_cost(put: &pb::PutRequest) -> u64 {
    KEY_COST + (put.key.len() + put.value.len()) as u64
}

/// Returns the cost of the more expensive branch. Validation bounds the recursion.
fn txn_cost(txn: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| ops.iter().map(op_cost).sum::<u64>();
    branch(&txn.success).max(branch(&txn.failure))
}

fn op_cost(op: &pb::RequestOp) -> u64 {
    match &op.request {
        Some(Request::RequestPut(put)) => put_cost(put),
        Some(Request::RequestTxn(txn)) => txn_cost(txn),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use conclave_wire::conclave::raft::v1 as entry;

    use super::*;

    #[test]
    fn commands_that_free_space_cost_no_quota() {
        let op = |request| pb::RequestOp { request: Some(request) };
        let put = || {
            op(Request::RequestPut(pb::PutRequest { key: "key".into(), value: "12345".into(), ..Default::default() }))
        };
        let delete = || op(Request::RequestDeleteRange(pb::DeleteRangeRequest::default()));
        let txn = |success, failure| pb::TxnRequest { success, failure, ..Default::default() };
        let nested = |txn| op(Request::RequestTxn(txn));
        assert_eq!(cost(&Kind::Put(pb::PutRequest::default())), 256);
        assert_eq!(cost(&Kind::LeaseGrant(entry::LeaseGrant::default())), 64);
        assert_eq!(cost(&Kind::Txn(txn(vec![put(), put()], vec![delete(), put()]))), 2 * 264);
        assert_eq!(cost(&Kind::Txn(txn(vec![nested(txn(vec![put()], vec![]))], vec![]))), 264);
        assert_eq!(cost(&Kind::Txn(txn(vec![delete(), nested(txn(vec![delete()], vec![]))], vec![]))), 0);
        for free in [
            Kind::DeleteRange(pb::DeleteRangeRequest::default()),
            Kind::Compact(entry::Compact::default()),
            Kind::LeaseRevoke(entry::LeaseRevoke::default()),
            Kind::MemberPublish(entry::MemberPublish::default()),
            Kind::Alarm(entry::Alarm::default()),
        ] {
            assert_eq!(cost(&free), 0, "{free:?}");
        }
    }
}
