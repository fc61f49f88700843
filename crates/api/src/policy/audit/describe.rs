//! Describes requests for the audit log, using names but never values.

use std::fmt::{self, Write};

use bytes::Bytes;
use conclave_state::state::{self, Request};
use conclave_wire::{
    conclave::{
        admin::v1 as admin,
        v1::{AcquireRequest, ListInstancesRequest, PutNumberedRequest, ReleaseRequest, ReportAbsenceRequest},
    },
    etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op},
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};

use crate::{
    Method,
    pipeline::{codec, registry_request, status::Status},
};

/// A longer key or name is truncated, and its length is logged. etcd clients typically use a few hundred bytes.
const MAX_NAME_BYTES: usize = 1024;

/// Beyond this many bytes, further operations are only counted. A hundred typical operations use half of it.
const MAX_LINE_BYTES: usize = 16 * 1024;

/// A request's operations, as comma-separated JSON objects.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Operations {
    pub(super) items: String,
    /// The number of omitted operations.
    pub(super) more: usize,
}

/// Fields that have no value are left out.
#[derive(Debug)]
enum Value {
    Name(Bytes),
    Text(String),
    Texts(Vec<String>),
    /// Printed in hexadecimal, as etcd's tools print lease and member IDs.
    Id(u64),
    Lease(i64),
    Number(i64),
    Flag(bool),
}

type Fields = Vec<(&'static str, Value)>;

/// Percent-encodes `"`, `\`, `%` and all bytes outside printable ASCII. The result is lossless and needs no JSON
/// escaping.
pub(super) struct Escaped<'a>(pub(super) &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for &byte in self.0 {
            match byte {
                b'"' | b'\\' | b'%' => write!(f, "%{byte:02X}")?,
                b' '..=b'~' => f.write_char(char::from(byte))?,
                _ => write!(f, "%{byte:02X}")?,
            }
        }
        Ok(())
    }
}

/// Returns whether the call counts as a read for auditing. Methods that are not listed here are always logged.
///
/// `call` also uses this to tell reads from writes, so a method that changes the store must never be listed.
pub(crate) fn is_read(method: Method, message: &Bytes) -> bool {
    match method {
        Method::Txn => codec::decode(message.clone()).is_ok_and(|txn: pb::TxnRequest| state::is_read_only(&txn)),
        Method::Alarm => {
            codec::decode(message.clone()).is_ok_and(|alarm: pb::AlarmRequest| alarm.action() == AlarmAction::Get)
        }
        other => matches!(
            other,
            Method::Range
                | Method::RangeStream
                | Method::Watch
                | Method::WatchMany
                | Method::RegistryListServices
                | Method::RegistryListInstances
                | Method::AdminQuotas
                | Method::AdminUserOptions
                | Method::AdminZnodes
                | Method::LeaseKeepAlive
                | Method::LeaseTimeToLive
                | Method::LeaseLeases
                | Method::Status
                | Method::Hash
                | Method::HashKv
                | Method::MemberList
                | Method::AdminReadReplicas
                | Method::AdminProgress
                | Method::AdminCanRemove
                | Method::AdminCanStop
                | Method::AdminInfo
                | Method::HealthCheck
                | Method::Reflection
                | Method::ReflectionAlpha
                | Method::HealthWatch
                | Method::HealthList
                | Method::AuthStatus
                | Method::UserGet
                | Method::UserList
                | Method::RoleGet
                | Method::RoleList
                | Method::InspectOverview
                | Method::InspectListKeys
                | Method::InspectListDeletions
                | Method::InspectListLeases
                | Method::InspectListLocks
                | Method::InspectListZnodeLocks
                | Method::InspectActivity
                | Method::InspectTimeline
                | Method::InspectListTimelines
                | Method::InspectRevisionTimes
                | Method::InspectRevisionAt
                | Method::Leader
                | Method::Observe
        ),
    }
}

/// Decodes a request and selects fields, each given as `"name in the log" Kind field`.
macro_rules! pick {
    ($message:expr, $type:path, $($name:literal $kind:ident $field:ident),*) => {{
        let request: $type = codec::decode($message)?;
        vec![$(($name, Value::$kind(request.$field))),*]
    }};
}

/// Returns the logged fields of a unary call other than a key-value request.
fn fields(method: Method, body: Bytes) -> Result<Fields, Status> {
    Ok(match method {
        Method::Compact => pick!(body, pb::CompactionRequest, "revision" Number revision),
        Method::InspectListKeys => pick!(body, admin::ListKeysRequest, "prefix" Name prefix),
        Method::InspectListDeletions => {
            pick!(body, admin::ListDeletionsRequest, "prefix" Name prefix, "key" Name key)
        }
        Method::AdminEditZnode => znode_edit_fields(codec::decode(body)?),
        Method::InspectListLocks => pick!(body, admin::ListLocksRequest, "prefix" Name prefix),
        Method::InspectListZnodeLocks => pick!(body, admin::ListZnodeLocksRequest, "path" Text path),
        Method::InspectTimeline => pick!(body, admin::TimelineRequest, "name" Name name),
        Method::InspectListLeases => pick!(body, admin::ListLeasesRequest, "lease" Lease id),
        Method::LeaseGrant => pick!(body, pb::LeaseGrantRequest, "lease" Lease id, "ttl" Number ttl),
        Method::LeaseRevoke => pick!(body, pb::LeaseRevokeRequest, "lease" Lease id),
        Method::LeaseTimeToLive => pick!(body, pb::LeaseTimeToLiveRequest, "lease" Lease id, "keys" Flag keys),
        Method::Alarm => {
            let request: pb::AlarmRequest = codec::decode(body)?;
            let action = Value::Text(request.action().as_str_name().to_owned());
            let alarm = Value::Text(request.alarm().as_str_name().to_owned());
            vec![("action", action), ("alarm", alarm), ("member", Value::Id(request.member_id))]
        }
        Method::MoveLeader => pick!(body, pb::MoveLeaderRequest, "member" Id target_id),
        Method::Downgrade => {
            let request: pb::DowngradeRequest = codec::decode(body)?;
            vec![
                ("action", Value::Text(request.action().as_str_name().to_owned())),
                ("version", Value::Text(request.version)),
            ]
        }
        Method::MemberAdd => {
            pick!(body, pb::MemberAddRequest, "peer_urls" Texts peer_ur_ls, "learner" Flag is_learner)
        }
        Method::MemberRemove => pick!(body, pb::MemberRemoveRequest, "member" Id id),
        Method::MemberUpdate => {
            pick!(body, pb::MemberUpdateRequest, "member" Id id, "peer_urls" Texts peer_ur_ls)
        }
        Method::MemberPromote => pick!(body, pb::MemberPromoteRequest, "member" Id id),
        Method::AdminAddReadReplica => pick!(body, admin::AddReadReplicaRequest, "peer_urls" Texts peer_urls),
        Method::AdminCanRemove => pick!(body, admin::CanRemoveRequest, "member" Id id),
        Method::AdminCanStop => pick!(body, admin::CanStopRequest, "member" Id id),
        Method::AdminReplace => pick!(body, admin::ReplaceRequest, "member" Id old_id, "by" Id new_id),
        Method::AdminSetStorageQuota => pick!(body, admin::SetStorageQuotaRequest, "bytes" Number bytes),
        Method::AdminSetQuota => {
            let prefix = codec::decode::<admin::SetQuotaRequest>(body)?.quota.unwrap_or_default().prefix;
            vec![("prefix", Value::Name(prefix))]
        }
        Method::AdminFinalizeUpgrade => {
            pick!(body, admin::FinalizeUpgradeRequest, "voters_only" Flag voters_only)
        }
        Method::AdminDrain => pick!(body, admin::DrainRequest, "undo" Flag undo),
        Method::AdminZnodes => pick!(body, admin::ZnodesRequest, "path" Text path),
        Method::RegistryListServices => Vec::new(),
        Method::RegistryListInstances => {
            vec![("service", Value::Text(registry_request::decode::<ListInstancesRequest>(body)?.service))]
        }
        Method::RegistryReportAbsence => pick!(body, ReportAbsenceRequest, "key" Name key),
        _ if method.is_registry() => {
            vec![("instance", Value::Text(registry_request::instance_of(method, body)?.to_string()))]
        }
        _ => coordination_fields(method, body)?,
    })
}

/// Returns the logged fields of a call about locks, elections or numbered keys.
fn coordination_fields(method: Method, body: Bytes) -> Result<Fields, Status> {
    Ok(match method {
        Method::Lock => pick!(body, LockRequest, "name" Name name, "lease" Lease lease),
        Method::Unlock => pick!(body, UnlockRequest, "key" Name key),
        Method::Campaign => pick!(body, CampaignRequest, "name" Name name, "lease" Lease lease),
        Method::Proclaim => leader_key_fields(codec::decode::<ProclaimRequest>(body)?.leader),
        Method::Leader => pick!(body, LeaderRequest, "name" Name name),
        Method::Resign => leader_key_fields(codec::decode::<ResignRequest>(body)?.leader),
        Method::LockAcquire => pick!(body, AcquireRequest, "name" Name name, "lease" Lease session),
        Method::LockRelease => pick!(body, ReleaseRequest, "key" Name key),
        Method::AdminHandOver => pick!(
            body, admin::HandOverRequest,
            "name" Name name, "holder" Number holder_token, "successor" Number successor_token
        ),
        Method::PutNumbered => pick!(body, PutNumberedRequest, "prefix" Name prefix, "lease" Lease lease),
        _ => auth_fields(method, body)?,
    })
}

/// Returns the logged fields of a call about users or roles.
fn auth_fields(method: Method, body: Bytes) -> Result<Fields, Status> {
    Ok(match method {
        Method::Authenticate => pick!(body, pb::AuthenticateRequest, "user" Text name),
        Method::UserAdd => pick!(body, pb::AuthUserAddRequest, "user" Text name),
        Method::UserGet | Method::AdminUserOptions => pick!(body, pb::AuthUserGetRequest, "user" Text name),
        Method::UserDelete => pick!(body, pb::AuthUserDeleteRequest, "user" Text name),
        Method::UserChangePassword => pick!(body, pb::AuthUserChangePasswordRequest, "user" Text name),
        Method::UserGrantRole => pick!(body, pb::AuthUserGrantRoleRequest, "user" Text user, "role" Text role),
        Method::UserRevokeRole => {
            pick!(body, pb::AuthUserRevokeRoleRequest, "user" Text name, "role" Text role)
        }
        Method::RoleAdd => pick!(body, pb::AuthRoleAddRequest, "role" Text name),
        Method::RoleGet => pick!(body, pb::AuthRoleGetRequest, "role" Text role),
        Method::RoleDelete => pick!(body, pb::AuthRoleDeleteRequest, "role" Text role),
        Method::RoleGrantPermission => permission_fields(codec::decode(body)?),
        Method::RoleRevokePermission => {
            pick!(body, pb::AuthRoleRevokePermissionRequest, "role" Text role, "key" Name key, "range_end" Name range_end)
        }
        // The remaining methods apply to the whole member or cluster.
        _ => Vec::new(),
    })
}

fn permission_fields(request: pb::AuthRoleGrantPermissionRequest) -> Fields {
    let perm = request.perm.unwrap_or_default();
    let access = perm.perm_type().as_str_name().to_owned();
    let keys = [("key", Value::Name(perm.key)), ("range_end", Value::Name(perm.range_end))];
    [("role", Value::Text(request.name)), ("access", Value::Text(access))].into_iter().chain(keys).collect()
}

fn znode_edit_fields(request: admin::EditZnodeRequest) -> Fields {
    let action = request.action().as_str_name().to_owned();
    vec![
        ("action", Value::Text(action)),
        ("path", Value::Text(request.path)),
        ("digest_user", Value::Text(request.digest_user)),
    ]
}

fn leader_key_fields(leader: Option<LeaderKey>) -> Fields {
    vec![("key", Value::Name(leader.unwrap_or_default().key))]
}

impl Operations {
    /// Describes an encoded request. An undecodable request was rejected, and yields no items.
    pub(super) fn of_message(method: Method, message: Bytes) -> Self {
        Self::read(method, message).unwrap_or_default()
    }

    fn read(method: Method, message: Bytes) -> Result<Self, Status> {
        Ok(match method {
            Method::Range => {
                let request: pb::RangeRequest = codec::decode(message)?;
                Self::of(&Request::Range { key: &request.key, range_end: &request.range_end })
            }
            Method::Put => Self::of(&Request::Put(&codec::decode(message)?)),
            Method::DeleteRange => Self::of(&Request::DeleteRange(&codec::decode(message)?)),
            Method::Txn => Self::of(&Request::Txn(&codec::decode(message)?)),
            other => {
                let mut operations = Self::default();
                operations.add(fields(other, message)?);
                operations
            }
        })
    }

    /// Describes a request in the form in which its permissions are checked. The variants that only say who may call,
    /// such as `Root`, name no key or other object, and yield no items.
    pub(super) fn of(request: &Request<'_>) -> Self {
        let mut operations = Self::default();
        match *request {
            Request::Open | Request::AnyUser | Request::Root | Request::MemberOrRoot | Request::ReadLeases => {}
            Request::Range { key, range_end } => operations.add_range("range", "", key, range_end),
            Request::Put(r) => operations.add_put(r, ""),
            Request::PutBelow(r) => operations.add_put(r, "numbered"),
            Request::DeleteRange(r) => operations.add_range("delete", "", &r.key, &r.range_end),
            Request::Txn(r) => operations.add_txn(r, ""),
            Request::WriteLease(id) | Request::ReadLease(id) => operations.add(vec![("lease", Value::Lease(id.0))]),
            Request::User(name) => operations.add(vec![("user", Value::Text(name.to_owned()))]),
            Request::Role(name) => operations.add(vec![("role", Value::Text(name.to_owned()))]),
        }
        operations
    }

    /// Adds the compares and both branches, because both are authorized. `branch` is the path from the outermost
    /// transaction.
    fn add_txn(&mut self, txn: &pb::TxnRequest, branch: &str) {
        for compare in &txn.compare {
            self.add_range("compare", branch, &compare.key, &compare.range_end);
        }
        for (ops, name) in [(&txn.success, "success"), (&txn.failure, "failure")] {
            let branch = if branch.is_empty() { name.to_owned() } else { format!("{branch}/{name}") };
            for op in ops {
                match &op.request {
                    Some(request_op::Request::RequestRange(r)) => {
                        self.add_range("range", &branch, &r.key, &r.range_end)
                    }
                    Some(request_op::Request::RequestPut(r)) => self.add_put(r, &branch),
                    Some(request_op::Request::RequestDeleteRange(r)) => {
                        self.add_range("delete", &branch, &r.key, &r.range_end);
                    }
                    Some(request_op::Request::RequestTxn(r)) => self.add_txn(r, &branch),
                    None => {}
                }
            }
        }
    }

    fn add_put(&mut self, put: &pb::PutRequest, branch: &str) {
        self.add(vec![
            ("op", Value::Text("put".to_owned())),
            ("in", Value::Text(branch.to_owned())),
            ("key", Value::Name(put.key.clone())),
            ("lease", Value::Lease(put.lease)),
        ]);
    }

    /// Adds an operation on a key or a range.
    pub(super) fn add_range(&mut self, op: &str, branch: &str, key: &[u8], range_end: &[u8]) {
        let op = Value::Text(op.to_owned());
        let branch = Value::Text(branch.to_owned());
        let name = |bytes| Value::Name(Bytes::copy_from_slice(bytes));
        self.add(vec![("op", op), ("in", branch), ("key", name(key)), ("range_end", name(range_end))]);
    }

    fn add(&mut self, fields: Fields) {
        if self.items.len() >= MAX_LINE_BYTES {
            self.more += 1;
            return;
        }

        let fields: Vec<_> = fields.iter().filter_map(|(name, value)| value.display(name)).collect();
        if !fields.is_empty() {
            let comma = if self.items.is_empty() { "" } else { "," };
            write!(self.items, "{comma}{{{}}}", fields.join(",")).expect("writing to a String cannot fail");
        }
    }
}

impl Value {
    /// Returns `"name":value`, or `None` for an empty or zero value.
    fn display(&self, name: &str) -> Option<String> {
        let text = |bytes: &[u8]| {
            let length_field =
                if bytes.len() > MAX_NAME_BYTES { format!(",\"{name}_bytes\":{}", bytes.len()) } else { String::new() };
            let displayed = Escaped(&bytes[..bytes.len().min(MAX_NAME_BYTES)]);
            (!bytes.is_empty()).then(|| format!("\"{name}\":\"{displayed}\"{length_field}"))
        };

        match self {
            Self::Name(bytes) => text(bytes),
            Self::Text(word) => text(word.as_bytes()),
            Self::Texts(words) => text(words.join(",").as_bytes()),
            Self::Id(0) | Self::Lease(0) | Self::Number(0) | Self::Flag(false) => None,
            Self::Id(id) => Some(format!("\"{name}\":\"{id:x}\"")),
            Self::Lease(id) => Some(format!("\"{name}\":\"{id:x}\"")),
            Self::Number(number) => Some(format!("\"{name}\":{number}")),
            Self::Flag(true) => Some(format!("\"{name}\":true")),
        }
    }
}
