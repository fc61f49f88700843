//! Applies the WAL entries that etcd's database lacks, as the equivalent Conclave commands.
//!
//! etcd acknowledges a write once it is in the WAL, and commits its database only periodically. The entries after the
//! database's last commit are the WAL's *tail*. A migration of a data directory imports the database, and then calls
//! [`replay`] so that the tail's writes are not lost. Each entry is decoded, converted to a command, checked for an
//! ambiguous outcome, and applied to the state machine.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_storage::types::Term;
use conclave_wire::{
    conclave::raft::v1::{self as entry, Caller, command::Kind},
    etcdserverpb::{self as pb, alarm_request::AlarmAction},
};

use super::{Contents, InvalidFile, Wal, ambiguity, wal::decode};
use crate::state::{Committed, Properties, Request, State};

/// Field 2 marks a request to the v2 store, both in `InternalRaftRequest` and in the older message that etcd 3.5 still writes.
#[derive(prost::Message)]
struct V2Marker {
    #[prost(bytes = "bytes", optional, tag = "2")]
    v2: Option<Bytes>,
}

/// etcd's log entry. Only the operations that a replay needs are declared. Reads, logins, lease checkpoints and the
/// attributes that members publish at each start are decoded as no operation.
#[derive(prost::Message)]
struct InternalRaftRequest {
    #[prost(message, optional, tag = "100")]
    header: Option<RequestHeader>,
    #[prost(
        oneof = "Operation",
        tags = "4, 5, 6, 7, 8, 9, 10, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204"
    )]
    operation: Option<Operation>,
}

#[derive(prost::Message)]
struct RequestHeader {
    #[prost(string, tag = "2")]
    user: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

#[derive(prost::Oneof)]
enum Operation {
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    LeaseGrant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "1000")]
    AuthEnable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    AuthDisable(pb::AuthDisableRequest),
    #[prost(message, tag = "1100")]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    UserPassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// Raises the database's alarms, then applies the whole tail of the WAL.
///
/// The tail may end in uncommitted entries. Like a new Raft leader, the caller commits them.
///
/// # Errors
/// If an entry cannot be decoded, or if its outcome in etcd is unknown. A request that fails is no error: it failed in etcd too.
pub fn replay(state: &mut State, database: &Contents, wal: &Wal) -> Result<(), InvalidFile> {
    let (_, database_term) = state.applied();
    let term = Term(wal.hard_state.term).max(database_term);
    // `None` applies an empty entry, which only advances the index and term.
    let mut apply = |entry: Option<entry::Entry>| {
        if let Some(entry) = &entry {
            check_outcome_is_known(state, entry, database)?;
        }
        let (applied_index, _) = state.applied();
        let committed = Committed { index: applied_index.next(), term, entry, membership: false };
        state.apply(vec![committed]).map(drop).map_err(|stop| InvalidFile::Damaged(stop.to_string()))
    };

    for alarm in &database.alarms {
        let kind = Kind::Alarm(entry::Alarm { r#type: alarm.kind.0, member: alarm.member.0, raised: true });
        apply(Some(with_caller(kind, RequestHeader::default())))?;
    }
    for entry in wal.tail() {
        let is_v3 = !entry.is_membership_change() && decode::<V2Marker>(&entry.data)?.v2.is_none();
        let request = if is_v3 { decode(&entry.data)? } else { InternalRaftRequest::default() };
        let kind = request.operation.and_then(command);
        apply(kind.map(|kind| with_caller(kind, request.header.unwrap_or_default())))?;
    }

    // Clients such as Patroni treat a lower term as stale, so the state ends in etcd's last one.
    apply(None)
}

/// Fails if etcd may have given this entry another outcome than Conclave would. A guess could drop an acknowledged
/// write, or apply a rejected one.
fn check_outcome_is_known(state: &State, entry: &entry::Entry, database: &Contents) -> Result<(), InvalidFile> {
    let kind = entry.command.as_ref().and_then(|command| command.kind.as_ref());
    let caller = entry.header.as_ref().and_then(|header| header.caller.as_ref());
    let (Some(kind), Some(caller)) = (kind, caller) else { return Ok(()) };

    // A database from after 3.7 has already been rejected. Before 3.7, some outcomes depend on etcd's patch release.
    let is_before_3_7 = !database.version.starts_with("3.7.");
    match ambiguity::find(&state.read_view().view, kind, caller, is_before_3_7) {
        Some(request) => Err(InvalidFile::Ambiguous { request, user: caller.user.clone() }),
        None => Ok(()),
    }
}

/// Wraps a command in a log entry, whose caller is chosen so that Conclave permits the command exactly if etcd did.
///
/// Conclave authorizes every client's command when it applies the entry, and may reject a caller whose auth revision is
/// outdated. etcd checks less at that point, so the caller from the WAL cannot always be used as it is.
fn with_caller(kind: Kind, RequestHeader { user, auth_revision }: RequestHeader) -> entry::Entry {
    // The highest auth revision is never rejected as outdated.
    let caller = match (&kind, Properties::of(&kind).permission) {
        // etcd authorizes these before it proposes them, so the entry must pass whoever its user is.
        (Kind::Compact(_) | Kind::Alarm(_), _) => Caller { user: "root".to_owned(), auth_revision: u64::MAX },
        // For an administrative command, etcd checks the user's role but not the auth revision.
        (_, Request::Root) => Caller { user, auth_revision: u64::MAX },
        _ => Caller { user, auth_revision },
    };
    let header = entry::Header { caller: Some(caller), ..entry::Header::default() };
    entry::Entry { header: Some(header), command: Some(entry::Command { kind: Some(kind) }) }
}

/// `None` if the operation changes nothing in etcd.
fn command(operation: Operation) -> Option<Kind> {
    Some(match operation {
        Operation::Put(request) => Kind::Put(request),
        Operation::DeleteRange(request) => Kind::DeleteRange(request),
        Operation::Txn(request) => Kind::Txn(request),
        Operation::AuthEnable(request) => Kind::AuthEnable(request),
        Operation::AuthDisable(request) => Kind::AuthDisable(request),
        Operation::UserDelete(request) => Kind::UserDelete(request),
        Operation::UserGrantRole(request) => Kind::UserGrantRole(request),
        Operation::UserRevokeRole(request) => Kind::UserRevokeRole(request),
        Operation::RoleAdd(request) => Kind::RoleAdd(request),
        Operation::RoleDelete(request) => Kind::RoleDelete(request),
        Operation::RoleGrantPermission(request) => Kind::RoleGrantPermission(request),
        Operation::RoleRevokePermission(request) => Kind::RoleRevokePermission(request),
        Operation::Compact(request) => Kind::Compact(entry::Compact { revision: request.revision, automatic: false }),
        Operation::LeaseGrant(request) => {
            Kind::LeaseGrant(entry::LeaseGrant { id: request.id, ttl_ms: request.ttl.saturating_mul(1000) })
        }
        Operation::LeaseRevoke(request) => Kind::LeaseRevoke(entry::LeaseRevoke { id: request.id }),
        Operation::Alarm(request) if request.action() == AlarmAction::Get => return None,
        Operation::Alarm(request) => Kind::Alarm(entry::Alarm {
            r#type: request.alarm,
            member: request.member_id,
            raised: request.action() == AlarmAction::Activate,
        }),
        Operation::UserAdd(request) => {
            let no_password = request.options.is_some_and(|options| options.no_password);
            let password_hash =
                if no_password { Bytes::new() } else { password_hash(&request.password, &request.hashed_password)? };
            Kind::UserAdd(entry::UserAdd { name: request.name, no_password, password_hash })
        }
        Operation::UserPassword(request) => Kind::UserPassword(entry::UserPassword {
            password_hash: password_hash(&request.password, &request.hashed_password)?,
            name: request.name,
        }),
    })
}

/// Returns the bcrypt hash to store for a user. `hashed` is that hash in base64, if the entry has it.
///
/// etcd 3.4 logs the plain password instead, which is hashed here. The salt is random, but members cannot diverge,
/// because only one member replays the WAL.
fn password_hash(password: &str, hashed: &str) -> Option<Bytes> {
    const DEFAULT_COST: u32 = 10;
    if hashed.is_empty() && !password.is_empty() {
        return bcrypt::hash(password, DEFAULT_COST).ok().map(Bytes::from);
    }
    STANDARD.decode(hashed).ok().map(Bytes::from)
}
