//! Raft log entries must stay readable forever, so `golden/` has one encoded entry per command.
//!
//! Never change those files: existing disks contain the same encodings.

use std::{fs, path::Path};

use bytes::Bytes;
use conclave_wire::{
    authpb::{Permission, permission},
    conclave::raft::v1::{
        AgreedLevel, Alarm, Authenticate, Caller, ClusterVersion, Command, Compact, Downgrade, Entry, Header,
        LeaseCheckpoint, LeaseEnd, LeaseExpire, LeaseGrant, LeaseLeft, LeaseRevoke, MemberAdd, MemberJoin,
        MemberPromote, MemberPublish, MemberRemove, MemberReplace, MemberUpdate, MemberVersion, PutNumbered,
        QuotaCount, QuotaSet, ReleaseValues, RequestId, RevisionBump, StorageQuotaSet, UserAdd, UserPassword,
        ZkCommand, ZkOp, ZkOrder, ZkSetData, ZkWrite, command::Kind, zk_command, zk_op,
    },
    etcdserverpb::{self as pb, compare, request_op},
};
use prost::Message;

fn entry(kind: Kind) -> Entry {
    let header = Header {
        required_level: 1,
        request_id: Some(RequestId { member: 0x0102_0304_0506_0708, boot: 0x1112_1314_1516_1718, sequence: 300 }),
        idempotency_key: Bytes::from_static(b"once"),
        caller: Some(Caller { user: "alice".into(), auth_revision: 4 }),
        proposer_term: 7,
        wall_clock_ms: 1_790_000_000_123,
        note: None,
    };
    Entry { header: Some(header), command: Some(Command { kind: Some(kind) }) }
}

fn put() -> pb::PutRequest {
    pb::PutRequest {
        key: "key".into(),
        value: "value".into(),
        lease: 5,
        prev_kv: true,
        ignore_value: false,
        ignore_lease: false,
    }
}

fn delete_range() -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "a".into(), range_end: Bytes::from_static(b"b\0\xff"), prev_kv: true }
}

fn txn() -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = pb::Compare {
        result: compare::CompareResult::NotEqual.into(),
        target: compare::CompareTarget::Value.into(),
        key: "key".into(),
        range_end: "kez".into(),
        target_union: Some(compare::TargetUnion::Value("other".into())),
    };
    let nested = pb::TxnRequest {
        success: vec![op(request_op::Request::RequestDeleteRange(delete_range()))],
        ..Default::default()
    };
    let range = pb::RangeRequest { key: "key".into(), limit: 10, serializable: true, ..Default::default() };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(request_op::Request::RequestPut(put())), op(request_op::Request::RequestTxn(nested))],
        failure: vec![op(request_op::Request::RequestRange(range))],
    }
}

fn zookeeper() -> ZkCommand {
    let op = zk_op::Op::SetData(ZkSetData { path: "/a".into(), data: Some(Bytes::new()), version: -1 });
    let order = Some(ZkOrder { session: 1, generation: 2, sequence: 3 });
    let write = ZkWrite { order, ops: vec![ZkOp { op: Some(op) }], ..Default::default() };
    ZkCommand { time_ms: 9, action: Some(zk_command::Action::Write(write)) }
}

/// Returns the command's name. The match is exhaustive, so that a new command cannot be forgotten.
fn name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Put(_) => "put",
        Kind::DeleteRange(_) => "delete_range",
        Kind::Txn(_) => "txn",
        Kind::EssentialTxn(_) => "essential_txn",
        Kind::EssentialLeaseGrant(_) => "essential_lease_grant",
        Kind::Compact(_) => "compact",
        Kind::RevisionBump(_) => "revision_bump",
        Kind::ReleaseValues(_) => "release_values",
        Kind::LeaseGrant(_) => "lease_grant",
        Kind::LeaseRevoke(_) => "lease_revoke",
        Kind::MemberPublish(_) => "member_publish",
        Kind::MemberAdd(add) if add.read_replica => "read_replica_add",
        Kind::MemberAdd(_) => "member_add",
        Kind::MemberRemove(_) => "member_remove",
        Kind::MemberUpdate(_) => "member_update",
        Kind::MemberPromote(_) => "member_promote",
        Kind::MemberReplace(_) => "member_replace",
        Kind::MemberJoin(_) => "member_join",
        Kind::LeaseCheckpoint(_) => "lease_checkpoint",
        Kind::LeaseExpire(_) => "lease_expire",
        Kind::Alarm(_) => "alarm",
        Kind::ClusterVersion(_) => "cluster_version",
        Kind::Downgrade(_) => "downgrade",
        Kind::MemberVersion(_) => "member_version",
        Kind::AgreedLevel(_) => "agreed_level",
        Kind::AuthEnable(_) => "auth_enable",
        Kind::AuthDisable(_) => "auth_disable",
        Kind::Authenticate(_) => "authenticate",
        Kind::UserAdd(_) => "user_add",
        Kind::UserDelete(_) => "user_delete",
        Kind::UserPassword(_) => "user_password",
        Kind::UserGrantRole(_) => "user_grant_role",
        Kind::UserRevokeRole(_) => "user_revoke_role",
        Kind::RoleAdd(_) => "role_add",
        Kind::RoleDelete(_) => "role_delete",
        Kind::RoleGrantPermission(_) => "role_grant_permission",
        Kind::RoleRevokePermission(_) => "role_revoke_permission",
        Kind::PutNumbered(_) => "put_numbered",
        Kind::QuotaSet(_) => "quota_set",
        Kind::QuotaCount(_) => "quota_count",
        Kind::StorageQuotaSet(_) => "storage_quota_set",
        Kind::Zookeeper(_) => "zookeeper",
    }
}

/// Returns the user and role commands.
fn auth() -> Vec<Kind> {
    let permission = Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: "a".into(),
        range_end: Bytes::from_static(b"\0"),
    };
    let (user, role) = (|| "alice".to_owned(), || "reader".to_owned());
    vec![
        Kind::AuthEnable(pb::AuthEnableRequest {}),
        Kind::AuthDisable(pb::AuthDisableRequest {}),
        Kind::Authenticate(Authenticate { user: user(), token_hash: vec![0xab; 32].into(), auth_revision: 300 }),
        Kind::UserAdd(UserAdd { name: user(), no_password: true, password_hash: "$2b$".into() }),
        Kind::UserDelete(pb::AuthUserDeleteRequest { name: user() }),
        Kind::UserPassword(UserPassword { name: user(), password_hash: "$2b$".into() }),
        Kind::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user(), role: role() }),
        Kind::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: user(), role: role() }),
        Kind::RoleAdd(pb::AuthRoleAddRequest { name: role() }),
        Kind::RoleDelete(pb::AuthRoleDeleteRequest { role: role() }),
        Kind::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role(), perm: Some(permission) }),
        Kind::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
            role: role(),
            key: "a".into(),
            range_end: "b".into(),
        }),
    ]
}

#[test]
fn entry_encodings_are_stable() {
    let kinds = [
        Kind::Put(put()),
        Kind::DeleteRange(delete_range()),
        Kind::Txn(txn()),
        Kind::EssentialTxn(txn()),
        Kind::EssentialLeaseGrant(LeaseGrant { id: i64::MAX, ttl_ms: 60_000 }),
        Kind::Compact(Compact { revision: 1 << 40, automatic: false }),
        Kind::LeaseGrant(LeaseGrant { id: i64::MAX, ttl_ms: 60_000 }),
        Kind::LeaseRevoke(LeaseRevoke { id: 1 }),
        Kind::MemberPublish(MemberPublish {
            id: u64::MAX,
            name: "default".into(),
            client_urls: vec!["http://127.0.0.1:2379".into(), "http://[::1]:2379".into()],
        }),
        Kind::MemberAdd(MemberAdd {
            id: 0x0102_0304_0506_0708,
            peer_urls: vec!["http://127.0.0.1:2380".into(), "http://[::1]:2380".into()],
            learner: true,
            max_learners: 3,
            strict: true,
            read_replica: false,
        }),
        Kind::MemberAdd(MemberAdd { learner: true, read_replica: true, ..Default::default() }),
        Kind::MemberRemove(MemberRemove { id: u64::MAX, strict: true }),
        Kind::MemberUpdate(MemberUpdate { id: 1, peer_urls: vec!["http://127.0.0.1:2380".into()] }),
        Kind::MemberPromote(MemberPromote { id: 2, strict: true, not_ready: true }),
        Kind::MemberReplace(MemberReplace { old: 3, new: 4, not_ready: true }),
        Kind::MemberJoin(MemberJoin { id: 5, incarnation: u64::MAX, voter: true }),
        Kind::LeaseCheckpoint(LeaseCheckpoint {
            leases: vec![
                LeaseLeft { id: i64::MIN, left_ms: 30_000, granted_index: 300, number: 1 },
                LeaseLeft { id: 7, left_ms: 0, granted_index: u64::MAX, number: 1 << 40 },
            ],
        }),
        Kind::LeaseExpire(LeaseExpire {
            leases: vec![LeaseEnd { id: i64::MIN, granted_index: 300 }, LeaseEnd { id: 7, granted_index: u64::MAX }],
        }),
        Kind::Alarm(Alarm { r#type: 1, member: u64::MAX, raised: true }),
        Kind::ClusterVersion(ClusterVersion { major: 3, minor: 7 }),
        Kind::Downgrade(Downgrade { enabled: true, major: 3, minor: 6 }),
        Kind::MemberVersion(MemberVersion { member: u64::MAX, level: 1, major: 3, minor: 7, patch: 1 }),
        Kind::AgreedLevel(AgreedLevel { level: 1 }),
        Kind::PutNumbered(PutNumbered { put: Some(put()) }),
        Kind::QuotaSet(QuotaSet { prefix: "a/".into(), keys: 1_000, bytes: 1 << 40, writes: 300, remove: true }),
        Kind::ReleaseValues(ReleaseValues {}),
        Kind::RevisionBump(RevisionBump { revision: 1 << 42 }),
        Kind::QuotaCount(QuotaCount { prefix: "a/".into() }),
        Kind::StorageQuotaSet(StorageQuotaSet { bytes: 1 << 14 }),
        Kind::Zookeeper(zookeeper()),
    ];
    for kind in kinds.into_iter().chain(auth()) {
        let name = name(&kind);
        let expected = entry(kind);
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/{name}.hex"));
        let kept = fs::read_to_string(&path);
        let kept = kept.unwrap_or_else(|_| panic!("{} is missing; today it is\n{}", path.display(), hex(&expected)));
        let bytes = unhex(&kept);
        assert_eq!(Entry::decode(&bytes[..]).expect(name), expected, "{name} decodes to something else");
        assert_eq!(expected.encode_to_vec(), bytes, "{name} encodes to something else");
    }
}

/// Formats 32 bytes per line, so that a diff locates the change.
fn hex(entry: &Entry) -> String {
    let line = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>() + "\n";
    entry.encode_to_vec().chunks(32).map(line).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = text.split_whitespace().collect::<String>();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex digits")).collect()
}
