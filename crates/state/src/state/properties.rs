//! Declares what each kind of command needs and does.
//!
//! [`Properties::of`] is one exhaustive match, so a new command does not compile until it has a row there. The proposer
//! and apply both read that row.
//!
//! Costs and alarms follow etcd, because clients and dashboards depend on them. NOSPACE rejects commands that add keys
//! or leases, but allows removals and the server's own essential writes. CORRUPT rejects all changes to the key space.

use conclave_storage::types::LeaseId;
use conclave_wire::{
    conclave::raft::v1::{ZkCommand, command::Kind, zk_command::Action},
    etcdserverpb::{self as pb, request_op::Request},
};

use super::Request as Permission;
use crate::{
    alarm::ActiveAlarms, bump, error::Error, members::READ_REPLICA_LEVEL, mvcc::LARGE_VALUE_LEVEL, quotas, znode,
};

/// etcd's estimated overhead per key (`kvOverhead`).
const KEY_COST: u64 = 256;
/// etcd's estimated overhead per lease (`leaseOverhead`).
const LEASE_COST: u64 = 64;
/// The feature level that introduced `EssentialTxn` and `EssentialLeaseGrant`.
const ESSENTIAL_WRITES_LEVEL: u32 = 4;

/// The properties of one command.
#[derive(Clone, Copy, Debug)]
pub struct Properties<'a> {
    /// The lowest feature level that supports it. A member below that level stops before applying the entry.
    pub level: u32,
    /// The most bytes that it adds to the store, by etcd's estimate.
    pub cost: u64,
    /// The permission that its caller needs. Commands that only members can propose, such as a lease expiry, are
    /// `Open`.
    pub permission: Permission<'a>,
    /// An overloaded member still proposes it, because it relieves or repairs the cluster.
    pub urgent: bool,
    target: Target,
}

/// What a command changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// Keys, leases or znodes.
    Data,
    /// Raft's configuration.
    Membership,
    /// Users, alarms, versions and other records about the cluster.
    Metadata,
}

impl<'a> Properties<'a> {
    #[must_use]
    pub fn of(kind: &'a Kind) -> Self {
        use Permission::{AnyUser, Open, Root};

        let data = |permission, cost| Self::new(Target::Data, permission, cost);
        let membership = |permission| Self::new(Target::Membership, permission, 0).urgent();
        let metadata = |permission| Self::new(Target::Metadata, permission, 0);
        match kind {
            Kind::Put(put) => data(Permission::Put(put), put_cost(put)),
            Kind::PutNumbered(numbered) => match &numbered.put {
                Some(put) => data(Permission::PutBelow(put), put_cost(put)),
                None => data(Root, 0),
            },
            Kind::DeleteRange(delete) => data(Permission::DeleteRange(delete), 0),
            Kind::Txn(txn) => data(Permission::Txn(txn), txn_cost(txn)),
            Kind::Compact(compact) => data(if compact.automatic { Open } else { Root }, 0).urgent(),
            Kind::ReleaseValues(_) => metadata(Open).since_level(LARGE_VALUE_LEVEL),
            Kind::RevisionBump(_) => metadata(Open).since_level(bump::LEVEL).urgent(),
            Kind::LeaseGrant(_) => data(AnyUser, LEASE_COST),
            Kind::LeaseRevoke(revoke) => data(Permission::WriteLease(LeaseId(revoke.id)), 0).urgent(),
            Kind::LeaseExpire(_) => data(Open, 0),
            // These are a transaction and a lease grant that are exempt from quotas and NOSPACE, so they cost nothing.
            Kind::EssentialTxn(_) | Kind::EssentialLeaseGrant(_) => data(Root, 0).since_level(ESSENTIAL_WRITES_LEVEL),
            Kind::Zookeeper(command) => Self::of_zookeeper(command),

            Kind::MemberAdd(add) if add.read_replica => membership(Root).since_level(READ_REPLICA_LEVEL),
            Kind::MemberAdd(_) | Kind::MemberRemove(_) | Kind::MemberPromote(_) | Kind::MemberReplace(_) => {
                membership(Root)
            }
            // A join records an added member's first start. Raft's configuration changes only if it now begins to vote.
            Kind::MemberJoin(join) if join.voter => membership(Open),
            Kind::MemberJoin(_) => metadata(Open).urgent(),
            Kind::MemberUpdate(_) => metadata(Root).urgent(),

            // To clear an alarm, members act as root.
            Kind::Alarm(alarm) => metadata(if alarm.raised { Permission::MemberOrRoot } else { Root }).urgent(),
            Kind::StorageQuotaSet(_) => metadata(Root).since_level(quotas::storage::LEVEL).urgent(),
            Kind::MemberPublish(_)
            | Kind::MemberVersion(_)
            | Kind::ClusterVersion(_)
            | Kind::AgreedLevel(_)
            | Kind::LeaseCheckpoint(_)
            | Kind::Authenticate(_) => metadata(Open),
            Kind::Downgrade(_)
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
            | Kind::QuotaCount(_) => metadata(Root),
        }
    }

    fn of_zookeeper(command: &ZkCommand) -> Self {
        let tree = |permission| Self::new(Target::Data, permission, znode::cost(command)).since_level(znode::LEVEL);
        // The front end authenticates ZooKeeper's clients, and znode ACLs authorize them.
        match &command.action {
            Some(Action::Import(_)) => tree(Permission::Root),
            Some(Action::StagedImport(_)) => tree(Permission::Root).since_level(znode::STAGED_IMPORT_LEVEL),
            // A session must be able to move to this member before it expires.
            Some(Action::Attach(_)) => tree(Permission::Open).urgent(),
            Some(Action::Write(_) | Action::Close(_) | Action::Expire(_) | Action::Reap(_)) | None => {
                tree(Permission::Open)
            }
        }
    }

    fn new(target: Target, permission: Permission<'a>, cost: u64) -> Self {
        Self { level: 1, cost, permission, urgent: false, target }
    }

    fn since_level(self, level: u32) -> Self {
        Self { level, ..self }
    }

    fn urgent(self) -> Self {
        Self { urgent: true, ..self }
    }
}

/// Whether the command changes Raft's configuration.
#[must_use]
pub fn changes_membership(kind: &Kind) -> bool {
    Properties::of(kind).target == Target::Membership
}

/// Fails if an active alarm forbids the command.
pub(super) fn check_alarms(raised: ActiveAlarms, kind: &Kind) -> Result<(), Error> {
    if raised == ActiveAlarms::default() {
        return Ok(());
    }

    let properties = Properties::of(kind);
    if raised.corrupt && properties.target == Target::Data {
        return Err(Error::Corrupt);
    }
    // ZooKeeper commands pass here, and `znode` fails those that add data. A session's writes are numbered and apply
    // only in order. A write that was rejected here would not use up its number, and would block all later ones.
    if raised.no_space && properties.cost > 0 && !matches!(kind, Kind::Zookeeper(_)) {
        return Err(Error::NoSpace);
    }
    Ok(())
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
        let cost = |kind: &Kind| Properties::of(kind).cost;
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
