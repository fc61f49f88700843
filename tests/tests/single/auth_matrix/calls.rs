//! The matrix rows: each call, the permissions that etcd requires for it, and its result when permitted.
//!
//! Calls that would change users are made to fail for another reason, so that users still match the model. Changes to
//! keys are undone.

use bytes::Bytes;
use conclave_api::Method;
use conclave_wire::{
    conclave::{
        admin::v1 as admin,
        v1::{
            self, AcquireRequest, LockSessionRequest, Open, PutNumberedRequest, ReleaseRequest, StartSession,
            WatchCreate, WatchRange, WatchRequest, lock_session_request, watch_request,
        },
    },
    etcdserverpb::{
        self as pb, alarm_request::AlarmAction, downgrade_request::DowngradeAction, request_op::Request,
        watch_request::RequestUnion,
    },
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use prost::Message;

use super::model::{
    Access::{self, Read, Write},
    Requirement,
};

/// A lease with one key on it.
pub(crate) const LEASE: i64 = 77;
pub(crate) const LEASED_KEY: &[u8] = b"lease";
const NO_LEASE: i64 = 78;

#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) name: String,
    pub(crate) method: Method,
    pub(crate) message: Bytes,
    pub(crate) requirement: Requirement,
    /// The unrelated error that a permitted caller gets.
    pub(crate) then: Option<String>,
    /// Cleanup calls that root makes after a permitted call.
    pub(crate) after: Vec<(Method, Bytes)>,
}

impl Call {
    fn new(name: String, method: Method, message: &impl Message, requirement: Requirement) -> Self {
        Self { name, method, message: message.encode_to_vec().into(), requirement, then: None, after: Vec::new() }
    }

    fn keys(name: String, method: Method, message: &impl Message, keys: Vec<Need>) -> Self {
        Self::new(name, method, message, Requirement::Keys(keys))
    }

    /// Creates a method's only row, named after the method.
    fn keys_of(method: Method, message: &impl Message, keys: Vec<Need>) -> Self {
        Self::keys(format!("{method:?}"), method, message, keys)
    }

    fn leased(name: String, method: Method, message: &impl Message, keys: Vec<Need>) -> Self {
        Self::new(name, method, message, Requirement::Leased(keys))
    }
}

type Need = (Access, Vec<u8>, Vec<u8>);

fn need(access: Access, key: &[u8], range_end: &[u8]) -> Need {
    (access, key.to_vec(), range_end.to_vec())
}

/// Keys and ranges that cover both sides of every grant boundary.
const POINTS: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"e", b"k", b"l", LEASED_KEY, b"z"];
const RANGES: &[(&[u8], &[u8])] = &[
    (b"a", b"b"),
    (b"a", b"c"),
    (b"a", b"c\0"),
    (b"a", b"d"),
    (b"a", b"e"),
    (b"b", b"e"),
    (b"b", b"f"),
    (b"k", b"k\0"),
    (b"k", b"l"),
    (b"k", b"\0"),
    (b"l", b"\0"),
    (b"lease", b"lease\0"),
    (b"m", b"z"),
    (b"\0", b"\0"),
    (b"c", b"a"),
];

/// One operation and its required permissions.
struct Op {
    name: String,
    request: Request,
    keys: Vec<Need>,
    after: Vec<(Method, Bytes)>,
}

fn put(key: &[u8], lease: i64, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest { key: Bytes::copy_from_slice(key), value: "v".into(), lease, prev_kv, ..Default::default() }
}

/// Returns a put that creates an election leader to observe.
pub(crate) fn put_leader() -> Bytes {
    put(b"m/1", 0, false).encode_to_vec().into()
}

pub(crate) fn put_on_lease(key: &[u8]) -> Bytes {
    put(key, LEASE, false).encode_to_vec().into()
}

fn ranges(key: &[u8], range_end: &[u8]) -> [Op; 3] {
    let (from, to) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
    let name = |description: &str| format!("{description} {}..{}", key.escape_ascii(), range_end.escape_ascii());
    // The leased key may be gone then.
    let after = vec![(Method::Put, put_on_lease(LEASED_KEY))];
    let range = pb::RangeRequest { key: from.clone(), range_end: to.clone(), ..Default::default() };
    let delete = |prev_kv| pb::DeleteRangeRequest { key: from.clone(), range_end: to.clone(), prev_kv };
    let write = need(Write, key, range_end);
    let read = need(Read, key, range_end);
    [
        Op { name: name("get"), request: Request::RequestRange(range), keys: vec![read.clone()], after: Vec::new() },
        Op {
            name: name("delete"),
            request: Request::RequestDeleteRange(delete(false)),
            keys: vec![write.clone()],
            after: after.clone(),
        },
        Op {
            name: name("delete with prev_kv"),
            request: Request::RequestDeleteRange(delete(true)),
            keys: vec![write, read],
            after,
        },
    ]
}

fn puts(key: &[u8]) -> Vec<Op> {
    let mut ops = Vec::new();
    for (lease, prev_kv) in [(0, false), (0, true), (LEASE, false), (LEASE, true), (NO_LEASE, false)] {
        let mut keys = vec![need(Write, key, b"")];
        if lease == LEASE {
            keys.push(need(Write, LEASED_KEY, b""));
        }
        if prev_kv {
            keys.push(need(Read, key, b""));
        }
        let back = if key == LEASED_KEY { put_on_lease(key) } else { put(key, 0, false).encode_to_vec().into() };
        let name = format!("put {} on {lease}, prev_kv {prev_kv}", key.escape_ascii());
        ops.push(Op {
            name,
            request: Request::RequestPut(put(key, lease, prev_kv)),
            keys,
            after: vec![(Method::Put, back)],
        });
    }
    ops
}

/// Wraps the operation in each branch, and in nested transactions.
fn in_txns(op: &Op) -> Vec<Call> {
    let wrap = |request: Request, taken: bool| {
        let ops = vec![pb::RequestOp { request: Some(request) }];
        let (success, failure) = if taken { (ops, Vec::new()) } else { (Vec::new(), ops) };
        pb::TxnRequest { compare: Vec::new(), success, failure }
    };
    let mut calls = Vec::new();
    for branches in [&[true][..], &[false], &[true, true], &[false, true], &[true, false, true, true]] {
        let mut request = op.request.clone();
        for taken in &branches[1..] {
            request = Request::RequestTxn(wrap(request, *taken));
        }
        let txn = wrap(request, branches[0]);
        let name = format!("txn {branches:?} {}", op.name);
        let mut call = Call::keys(name, Method::Txn, &txn, op.keys.clone());
        call.after.clone_from(&op.after);
        // A missing lease is an error only in the branch that runs.
        let lease = matches!(&op.request, Request::RequestPut(put) if put.lease == NO_LEASE);
        if lease && branches.iter().all(|taken| *taken) {
            call.then = Some("etcdserver: requested lease not found".into());
        }
        calls.push(call);
    }
    calls
}

fn compares(key: &[u8], range_end: &[u8]) -> Vec<Call> {
    let (from, to) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
    let compare = pb::Compare { key: from, range_end: to, ..Default::default() };
    let mut txn = pb::TxnRequest { compare: vec![compare], ..Default::default() };
    let mut calls = Vec::new();
    for depth in 0..4 {
        let name = format!("compare {}..{} {depth} deep", key.escape_ascii(), range_end.escape_ascii());
        calls.push(Call::keys(name, Method::Txn, &txn, vec![need(Read, key, range_end)]));
        txn = pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(Request::RequestTxn(txn)) }],
            ..Default::default()
        };
    }
    calls
}

/// Returns the operation as standalone calls.
fn standalone(op: &Op) -> Vec<Call> {
    let call = |description: &str, method, message: &dyn Fn() -> Vec<u8>| Call {
        name: format!("{description}{}", op.name),
        method,
        message: message().into(),
        requirement: Requirement::Keys(op.keys.clone()),
        then: None,
        after: op.after.clone(),
    };
    match &op.request {
        Request::RequestRange(range) => {
            let serializable = pb::RangeRequest { serializable: true, ..range.clone() };
            let mut calls = vec![
                call("", Method::Range, &|| range.encode_to_vec()),
                call("serializable ", Method::Range, &|| serializable.encode_to_vec()),
                call("stream ", Method::RangeStream, &|| range.encode_to_vec()),
            ];
            // Watching an empty range fails regardless of permissions.
            if range.range_end.len() < 2 && range.range_end.first() == Some(&0)
                || range.range_end.is_empty()
                || range.key < range.range_end
            {
                let create = pb::WatchCreateRequest {
                    key: range.key.clone(),
                    range_end: range.range_end.clone(),
                    ..Default::default()
                };
                let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                calls.push(call("watch ", Method::Watch, &|| watch.encode_to_vec()));
            }
            calls
        }
        Request::RequestPut(put) => {
            let mut call = call("", Method::Put, &|| put.encode_to_vec());
            if put.lease == NO_LEASE {
                call.then = Some("etcdserver: requested lease not found".into());
            }
            vec![call]
        }
        Request::RequestDeleteRange(delete) => vec![call("", Method::DeleteRange, &|| delete.encode_to_vec())],
        Request::RequestTxn(_) => Vec::new(),
    }
}

fn leases() -> Vec<Call> {
    let held = |access| vec![need(access, LEASED_KEY, b"")];
    let gone = Some("etcdserver: requested lease not found".to_owned());
    let name = |description: &str| format!("lease {description}");
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 };
    let time = |id, keys| pb::LeaseTimeToLiveRequest { id, keys };
    let revoke = |id| pb::LeaseRevokeRequest { id };
    let renew = |id| pb::LeaseKeepAliveRequest { id };
    let start = StartSession { open: Some(Open { stream: 1, ..Default::default() }), ..Default::default() };
    let lock_session =
        LockSessionRequest { request: Some(lock_session_request::Request::Start(start)), ..Default::default() };
    vec![
        Call::new(name("of a lock session"), Method::LockSession, &lock_session, Requirement::AnyUser),
        Call {
            then: Some("etcdserver: lease already exists".into()),
            ..Call::new(name("grant"), Method::LeaseGrant, &grant, Requirement::AnyUser)
        },
        Call {
            after: vec![(Method::LeaseGrant, grant.encode_to_vec().into()), (Method::Put, put_on_lease(LEASED_KEY))],
            ..Call::leased(name("revoke"), Method::LeaseRevoke, &revoke(LEASE), held(Write))
        },
        Call { then: gone, ..Call::leased(name("revoke none"), Method::LeaseRevoke, &revoke(NO_LEASE), Vec::new()) },
        Call::leased(name("renew"), Method::LeaseKeepAlive, &renew(LEASE), held(Write)),
        Call::leased(name("renew none"), Method::LeaseKeepAlive, &renew(NO_LEASE), Vec::new()),
        Call::leased(name("keys"), Method::LeaseTimeToLive, &time(LEASE, true), held(Read)),
        Call::leased(name("keys of none"), Method::LeaseTimeToLive, &time(NO_LEASE, true), Vec::new()),
        Call::new(name("time"), Method::LeaseTimeToLive, &time(LEASE, false), Requirement::AnyUser),
        Call::leased(name("list"), Method::LeaseLeases, &pb::LeaseLeasesRequest {}, held(Read)),
    ]
}

/// Sets the expected error, given without the `etcdserver: ` prefix.
fn then(call: Call, text: &str) -> Call {
    Call { then: Some(format!("etcdserver: {text}")), ..call }
}

fn users() -> Vec<Call> {
    let call = |method: Method, message: &dyn Fn() -> Vec<u8>, requirement| Call {
        name: format!("{method:?}"),
        method,
        message: message().into(),
        requirement,
        then: None,
        after: Vec::new(),
    };
    let root = || "root".to_owned();
    let missing = || "missing".to_owned();
    let login = pb::AuthenticateRequest { name: root(), password: "wrong".into() };
    let add = pb::AuthUserAddRequest { name: root(), password: "x".into(), ..Default::default() };
    let password = pb::AuthUserChangePasswordRequest { name: missing(), ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: missing() };
    let revoke = pb::AuthUserRevokeRoleRequest { name: root(), role: root() };
    let forget = pb::AuthRoleRevokePermissionRequest { role: missing(), ..Default::default() };
    let permit = pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm: None };
    let mut calls = vec![
        then(
            call(Method::Authenticate, &|| login.encode_to_vec(), Requirement::Nothing),
            "authentication failed, invalid user ID or password",
        ),
        call(Method::AuthStatus, &Vec::new, Requirement::OptionalToken),
        call(Method::AuthEnable, &Vec::new, Requirement::Root),
        then(call(Method::UserAdd, &|| add.encode_to_vec(), Requirement::Root), "user name already exists"),
        call(Method::UserList, &Vec::new, Requirement::Root),
        then(
            call(Method::UserDelete, &|| pb::AuthUserDeleteRequest { name: root() }.encode_to_vec(), Requirement::Root),
            "invalid auth management",
        ),
        then(call(Method::UserChangePassword, &|| password.encode_to_vec(), Requirement::Root), "user name not found"),
        then(call(Method::UserGrantRole, &|| grant.encode_to_vec(), Requirement::Root), "role name not found"),
        then(call(Method::UserRevokeRole, &|| revoke.encode_to_vec(), Requirement::Root), "invalid auth management"),
        then(
            call(
                Method::RoleAdd,
                &|| pb::AuthRoleAddRequest { name: "reader".into() }.encode_to_vec(),
                Requirement::Root,
            ),
            "role name already exists",
        ),
        call(Method::RoleList, &Vec::new, Requirement::Root),
        then(
            call(Method::RoleDelete, &|| pb::AuthRoleDeleteRequest { role: root() }.encode_to_vec(), Requirement::Root),
            "invalid auth management",
        ),
        then(call(Method::RoleGrantPermission, &|| permit.encode_to_vec(), Requirement::Root), "permission not given"),
        then(call(Method::RoleRevokePermission, &|| forget.encode_to_vec(), Requirement::Root), "role name not found"),
    ];
    for name in ["reader", "none"] {
        let (user, role) = (pb::AuthUserGetRequest { name: name.into() }, pb::AuthRoleGetRequest { role: name.into() });
        calls.push(call(Method::UserGet, &|| user.encode_to_vec(), Requirement::User(name)));
        calls.push(call(Method::RoleGet, &|| role.encode_to_vec(), Requirement::Role(name)));
    }
    calls
}

fn cluster() -> Vec<Call> {
    let call = |method: Method, message: &dyn Fn() -> Vec<u8>, requirement| Call {
        name: format!("{method:?}"),
        method,
        message: message().into(),
        requirement,
        then: None,
        after: Vec::new(),
    };
    let alarm =
        |action: AlarmAction| pb::AlarmRequest { action: action.into(), member_id: 5, alarm: 1 }.encode_to_vec();
    let downgrade = pb::DowngradeRequest { action: DowngradeAction::Cancel.into(), version: String::new() };
    let compact = pb::CompactionRequest { revision: i64::MAX, physical: false };
    let replace = admin::ReplaceRequest { old_id: 5, new_id: 6 };
    let update = pb::MemberUpdateRequest { id: 5, peer_ur_ls: vec!["http://127.0.0.1:1".into()] };
    vec![
        then(
            call(Method::Compact, &|| compact.encode_to_vec(), Requirement::Root),
            "mvcc: required revision is a future revision",
        ),
        call(Method::Status, &Vec::new, Requirement::AnyUser),
        call(Method::HashKv, &Vec::new, Requirement::Root),
        call(Method::Hash, &Vec::new, Requirement::Root),
        call(Method::Alarm, &|| alarm(AlarmAction::Get), Requirement::AnyUser),
        call(Method::Alarm, &|| alarm(AlarmAction::Deactivate), Requirement::Root),
        call(Method::Defragment, &Vec::new, Requirement::Root),
        call(Method::Snapshot, &Vec::new, Requirement::Root),
        then(call(Method::MoveLeader, &Vec::new, Requirement::Root), "bad leader transferee"),
        call(Method::Downgrade, &|| downgrade.encode_to_vec(), Requirement::Root),
        call(Method::MemberList, &Vec::new, Requirement::AnyUser),
        then(call(Method::MemberAdd, &Vec::new, Requirement::Root), "given member URLs are invalid"),
        then(
            call(Method::MemberRemove, &|| pb::MemberRemoveRequest { id: 5 }.encode_to_vec(), Requirement::Root),
            "member not found",
        ),
        then(call(Method::MemberUpdate, &|| update.encode_to_vec(), Requirement::Root), "member not found"),
        then(
            call(Method::MemberPromote, &|| pb::MemberPromoteRequest { id: 5 }.encode_to_vec(), Requirement::Root),
            "member not found",
        ),
        then(call(Method::AdminAddReadReplica, &Vec::new, Requirement::Root), "given member URLs are invalid"),
        call(Method::AdminReadReplicas, &Vec::new, Requirement::AnyUser),
        call(Method::AdminProgress, &Vec::new, Requirement::AnyUser),
        call(Method::AdminCanRemove, &Vec::new, Requirement::AnyUser),
        call(Method::AdminCanStop, &Vec::new, Requirement::AnyUser),
        then(call(Method::AdminReplace, &|| replace.encode_to_vec(), Requirement::Root), "member not found"),
        call(Method::AdminInfo, &Vec::new, Requirement::AnyUser),
        call(Method::AdminDrain, &|| admin::DrainRequest { undo: true }.encode_to_vec(), Requirement::Root),
        call(Method::AdminFinalizeUpgrade, &Vec::new, Requirement::Root),
        call(Method::AdminCertificates, &Vec::new, Requirement::Root),
        call(
            Method::AdminSetQuota,
            &|| admin::SetQuotaRequest { remove: true, quota: None }.encode_to_vec(),
            Requirement::Root,
        ),
        call(Method::AdminArchive, &Vec::new, Requirement::Root),
        call(Method::AdminLog, &Vec::new, Requirement::Root),
        call(Method::AdminSetStorageQuota, &Vec::new, Requirement::Root),
        call(Method::AdminQuotas, &Vec::new, Requirement::Root),
        call(Method::HealthCheck, &Vec::new, Requirement::Nothing),
        call(Method::Reflection, &Vec::new, Requirement::Nothing),
        call(Method::ReflectionAlpha, &Vec::new, Requirement::Nothing),
        call(Method::HealthWatch, &Vec::new, Requirement::Nothing),
        call(Method::HealthList, &Vec::new, Requirement::Nothing),
    ]
}

fn inspection_and_znodes() -> Vec<Call> {
    let call = |method: Method, requirement| Call::new(format!("{method:?}"), method, &(), requirement);
    let bad_path = conclave_state::error::Error::ZnodePathInvalid.text().to_owned();
    let no_user = conclave_state::error::Error::UserNotFound.text().to_owned();
    let invalid = conclave_state::error::Error::ZnodeImportInvalid.text().to_owned();
    vec![
        call(Method::InspectOverview, Requirement::AnyUser),
        call(Method::InspectListKeys, Requirement::Listing),
        call(Method::InspectListDeletions, Requirement::Listing),
        call(Method::InspectListLeases, Requirement::Listing),
        call(Method::InspectListLocks, Requirement::Listing),
        call(Method::InspectListTimelines, Requirement::Listing),
        call(Method::InspectRevisionTimes, Requirement::Listing),
        call(Method::InspectRevisionAt, Requirement::Listing),
        Call::new(
            "InspectTimeline".to_owned(),
            Method::InspectTimeline,
            &admin::TimelineRequest { name: Bytes::from_static(b"k"), ..Default::default() },
            // A reader of only the key `k` is not told that the lock `k` has no records.
            Requirement::Keys(vec![need(Read, b"k/", b"k0")]),
        ),
        call(Method::InspectActivity, Requirement::Root),
        call(Method::InspectListZnodeLocks, Requirement::Root),
        call(Method::AdminZnodes, Requirement::Root),
        Call { then: Some(bad_path), ..call(Method::AdminEditZnode, Requirement::Root) },
        Call { then: Some(no_user), ..call(Method::AdminUserOptions, Requirement::Root) },
        Call { then: Some(invalid), ..call(Method::AdminImportZnodes, Requirement::Root) },
    ]
}

/// Returns lock and election calls, which read and write leased keys under a name.
fn lines() -> Vec<Call> {
    let (name, key) = (Bytes::from_static(b"l"), Bytes::from(format!("l/{LEASE:x}")));
    let see = need(Read, b"l/", b"l0");
    let write = need(Write, &key, b"");
    let take = vec![see, write.clone(), need(Write, LEASED_KEY, b"")];
    let leave = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let after = vec![(Method::DeleteRange, Bytes::from(leave.encode_to_vec()))];
    let leader = Some(LeaderKey { name: name.clone(), key: key.clone(), rev: 1, lease: LEASE });
    let held = vec![need(Read, &key, b""), write.clone()];
    let on_lease = [&held[..], &[need(Write, LEASED_KEY, b"")]].concat();
    let seen = vec![need(Read, b"m/", b"m0")];
    let check = LeaderRequest { name: "m".into() };
    let lock = LockRequest { name: name.clone(), lease: LEASE };
    let campaign = CampaignRequest { name, lease: LEASE, value: "v".into() };
    let proclaim = ProclaimRequest { leader: leader.clone(), value: "v".into() };
    vec![
        Call { after: after.clone(), ..Call::keys_of(Method::Lock, &lock, take.clone()) },
        Call::keys_of(Method::Unlock, &UnlockRequest { key }, vec![write]),
        Call { after, ..Call::keys_of(Method::Campaign, &campaign, take) },
        Call { then: Some("election: not leader".into()), ..Call::keys_of(Method::Proclaim, &proclaim, on_lease) },
        Call::keys_of(Method::Resign, &ResignRequest { leader }, held),
        Call::keys_of(Method::Leader, &check, seen.clone()),
        Call::keys_of(Method::Observe, &check, seen),
    ]
}

/// Returns the same for Conclave's own service, where a session can hold several waiter keys.
fn waiter_calls() -> Vec<Call> {
    let key = Bytes::from(format!("l/{LEASE:x}/1"));
    let (see, write) = (need(Read, b"l/", b"l0"), need(Write, &key, b""));
    let leave = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let acquire = AcquireRequest { name: "l".into(), session: LEASE, place: 1, ..Default::default() };
    let release = ReleaseRequest { key: key.clone(), token: 1, answered: true };
    let hand_over = admin::HandOverRequest { name: "l".into(), ..Default::default() };
    vec![
        Call {
            after: vec![(Method::DeleteRange, Bytes::from(leave.encode_to_vec()))],
            ..Call::keys_of(Method::LockAcquire, &acquire, vec![see, write.clone(), need(Write, LEASED_KEY, b"")])
        },
        Call::keys_of(Method::LockRelease, &release, vec![need(Read, &key, b""), write]),
        Call::keys_of(Method::AdminHandOver, &hand_over, vec![need(Read, b"l/", b"l0"), need(Write, b"l/", b"l0")]),
    ]
}

/// Returns key operations that etcd's API lacks.
fn extensions() -> Vec<Call> {
    let put = PutNumberedRequest { prefix: "c".into(), value: "v".into(), lease: 0 };
    let range = |key: &'static str, range_end: &'static str| (Bytes::from(key), Bytes::from(range_end));
    let watch = |(key, range_end): (Bytes, Bytes), also: Vec<(Bytes, Bytes)>| {
        let watch = Some(pb::WatchCreateRequest { key, range_end, ..Default::default() });
        let also = also.into_iter().map(|(key, range_end)| WatchRange { key, range_end }).collect();
        let create = WatchCreate { watch, also, keys_only: true };
        WatchRequest { request: Some(watch_request::Request::Create(create)) }
    };
    let two = watch(range("a", "b"), vec![range("k", "")]);
    let after = pb::DeleteRangeRequest { key: "c0".into(), range_end: "c1".into(), ..Default::default() };
    vec![
        Call {
            after: vec![(Method::DeleteRange, Bytes::from(after.encode_to_vec()))],
            ..Call::keys_of(Method::PutNumbered, &put, vec![need(Write, b"c", b"d")])
        },
        Call::keys_of(Method::WatchMany, &two, vec![need(Read, b"a", b"b"), need(Read, b"k", b"")]),
    ]
}

/// Returns the Registry calls. Each write fails after its authorization, so that it changes nothing.
fn registry() -> Vec<Call> {
    fn write(method: Method, message: &impl Message, error: &str) -> Call {
        Call {
            then: Some(format!("conclave: {error}")),
            ..Call::keys_of(method, message, vec![need(Write, b"c/", b"c0")])
        }
    }
    // The other writes start with the same fields.
    let named = v1::DeregisterRequest { service: "c".into(), id: "i".into(), ..Default::default() };
    let check = v1::InstanceCheck { tcp: "localhost:1".into(), ..Default::default() };
    let add =
        v1::AddCheckRequest { service: "c".into(), id: "i".into(), check: Some(check.clone()), ..Default::default() };
    let instance =
        v1::ServiceInstance { service: "c".into(), host: "h".into(), checks: vec![check], ..Default::default() };
    let register = v1::RegisterRequest { instance: Some(instance), ..Default::default() };
    let list = v1::ListInstancesRequest { service: "c".into(), ..Default::default() };
    let absence = v1::ReportAbsenceRequest { key: "c".into(), ..Default::default() };
    let missing = "instance c/i is not registered";
    let disabled = "HTTP, TCP and gRPC checks are disabled; set --health-checks-targets or use a TTL check";
    vec![
        write(Method::RegistryRegister, &register, disabled),
        write(Method::RegistryDeregister, &named, missing),
        write(Method::RegistrySetCheck, &named, missing),
        write(Method::RegistrySetMaintenance, &named, missing),
        write(Method::RegistryAddCheck, &add, disabled),
        write(Method::RegistryRemoveCheck, &named, missing),
        Call {
            then: Some("conclave: the key and record describe no instance of a service".into()),
            ..Call::keys_of(Method::RegistryReportAbsence, &absence, vec![need(Write, b"c", b"")])
        },
        Call::keys_of(Method::RegistryListInstances, &list, vec![need(Read, b"c/", b"c0")]),
        Call::new("RegistryListServices".into(), Method::RegistryListServices, &(), Requirement::AnyUser),
    ]
}

/// Returns every row except the one that disables authentication.
pub(crate) fn all() -> Vec<Call> {
    let mut calls =
        [users(), cluster(), inspection_and_znodes(), leases(), lines(), waiter_calls(), extensions(), registry()]
            .concat();
    let points = POINTS.iter().map(|key| (*key, &b""[..]));
    for (key, range_end) in points.chain(RANGES.iter().copied()) {
        for op in ranges(key, range_end) {
            calls.extend(standalone(&op));
            calls.extend(in_txns(&op));
        }
        calls.extend(compares(key, range_end));
    }
    for op in POINTS.iter().flat_map(|key| puts(key)) {
        calls.extend(standalone(&op));
        calls.extend(in_txns(&op));
    }
    calls
}

/// Returns the call that disables authentication.
pub(crate) fn disable() -> Call {
    Call::new("AuthDisable".into(), Method::AuthDisable, &pb::AuthDisableRequest {}, Requirement::Root)
}
