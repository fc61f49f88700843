//! Compares authentication with etcd's. A random script manages users, logs in, and sends allowed and forbidden
//! requests, with authentication on and off.
//!
//! Few names, passwords and keys are used, to cover tokens of deleted users, deleted roles and adjacent ranges.

use std::{collections::BTreeMap, fmt::Debug};

use anyhow::{Result, bail};
use bytes::Bytes;
use conclave_wire::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{self as pb, request_op::Request as Op},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tonic::{Request, Response, Status};

use super::{call::neutral, run::Difference};
use crate::client::{Client, in_time};

/// Flags for both servers. Hundreds of passwords are hashed, so the cost is low.
pub const FLAGS_FOR_USERS: [&str; 1] = ["--bcrypt-cost=4"];

const USERS: [&str; 4] = ["root", "u1", "u2", "u3"];
const ROLES: [&str; 4] = ["root", "r1", "r2", "r3"];
const PASSWORDS: [&str; 2] = ["p1", "p2"];
/// One range end per key. Alternating between two ends would leave etcd with duplicate permissions for one range.
const PERMISSIONS: [(&str, &str); 7] =
    [("a", "c"), ("b", ""), ("c", "e"), ("d", ""), ("e", "f"), ("f", "\0"), ("g", "a")];
const ENDS: [&str; 7] = ["", "", "b", "c", "e", "f", "\0"];

/// A reply as text, without ids and terms.
type ReplyText = Result<String, (tonic::Code, String)>;

struct Side {
    client: Client,
    /// Each user's latest token.
    tokens: BTreeMap<&'static str, String>,
}

/// A call and its caller.
struct Step {
    actor: &'static str,
    call: Call,
}

#[derive(Clone, Debug)]
enum Call {
    Login(pb::AuthenticateRequest),
    Enable,
    Disable,
    Status,
    UserAdd(pb::AuthUserAddRequest),
    UserDelete(pb::AuthUserDeleteRequest),
    UserGet(pb::AuthUserGetRequest),
    UserList,
    Password(pb::AuthUserChangePasswordRequest),
    GrantRole(pb::AuthUserGrantRoleRequest),
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    RoleAdd(pb::AuthRoleAddRequest),
    RoleDelete(pb::AuthRoleDeleteRequest),
    RoleGet(pb::AuthRoleGetRequest),
    RoleList,
    Permit(pb::AuthRoleGrantPermissionRequest),
    Forbid(pb::AuthRoleRevokePermissionRequest),
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    Members,
    Alarms(pb::AlarmRequest),
}

impl Side {
    async fn new(url: &str) -> Result<Self> {
        Ok(Self { client: Client::connect(url).await?, tokens: BTreeMap::new() })
    }

    fn request<T>(&self, user: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let token = if user == "garbage" { Some("garbage") } else { self.tokens.get(user).map(String::as_str) };
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().expect("tokens are ASCII"));
        }
        request
    }

    async fn call(&mut self, step: &Step) -> ReplyText {
        macro_rules! call_as_text {
            ($client:ident.$method:ident, $message:expr) => {{
                let request = self.request(step.actor, $message);
                reply_text(self.client.$client.$method(request).await, |response| neutral(&mut response.header))
            }};
        }
        match step.call.clone() {
            Call::Login(r) => self.login(r).await,
            Call::Enable => call_as_text!(auth.auth_enable, pb::AuthEnableRequest {}),
            Call::Disable => call_as_text!(auth.auth_disable, pb::AuthDisableRequest {}),
            Call::Status => call_as_text!(auth.auth_status, pb::AuthStatusRequest {}),
            Call::UserAdd(r) => call_as_text!(auth.user_add, r),
            Call::UserDelete(r) => call_as_text!(auth.user_delete, r),
            Call::UserGet(r) => call_as_text!(auth.user_get, r),
            Call::UserList => call_as_text!(auth.user_list, pb::AuthUserListRequest {}),
            Call::Password(r) => call_as_text!(auth.user_change_password, r),
            Call::GrantRole(r) => call_as_text!(auth.user_grant_role, r),
            Call::RevokeRole(r) => call_as_text!(auth.user_revoke_role, r),
            Call::RoleAdd(r) => call_as_text!(auth.role_add, r),
            Call::RoleDelete(r) => call_as_text!(auth.role_delete, r),
            Call::RoleGet(r) => call_as_text!(auth.role_get, r),
            Call::RoleList => call_as_text!(auth.role_list, pb::AuthRoleListRequest {}),
            Call::Permit(r) => call_as_text!(auth.role_grant_permission, r),
            Call::Forbid(r) => call_as_text!(auth.role_revoke_permission, r),
            Call::Range(r) => call_as_text!(kv.range, r),
            Call::Put(r) => call_as_text!(kv.put, r),
            Call::Delete(r) => call_as_text!(kv.delete_range, r),
            Call::Txn(r) => call_as_text!(kv.txn, r),
            Call::Grant(r) => call_as_text!(lease.lease_grant, r),
            Call::Revoke(r) => call_as_text!(lease.lease_revoke, r),
            Call::TimeToLive(r) => {
                let request = self.request(step.actor, r);
                reply_text(self.client.lease.lease_time_to_live(request).await, |response| {
                    neutral(&mut response.header);
                    response.ttl = response.ttl.signum();
                    response.keys.sort();
                })
            }
            Call::Leases => call_as_text!(lease.lease_leases, pb::LeaseLeasesRequest {}),
            Call::Members => {
                let request = self.request(step.actor, pb::MemberListRequest { linearizable: true });
                reply_text(self.client.cluster.member_list(request).await, |response| {
                    neutral(&mut response.header);
                    response.members.clear();
                })
            }
            Call::Alarms(r) => call_as_text!(maintenance.alarm, r),
        }
    }

    /// Logs in and stores the token. Its value is server-specific and is not compared.
    async fn login(&mut self, request: pb::AuthenticateRequest) -> ReplyText {
        let who = USERS.into_iter().find(|user| *user == request.name);
        let mut token = String::new();
        let reported = reply_text(self.client.auth.authenticate(request).await, |response| {
            neutral(&mut response.header);
            token = std::mem::take(&mut response.token);
        });
        if let Some(who) = who.filter(|_| !token.is_empty()) {
            self.tokens.insert(who, token);
        }
        reported
    }
}

fn reply_text<T: Debug>(reply: Result<Response<T>, Status>, make_neutral: impl FnOnce(&mut T)) -> ReplyText {
    match reply.map(Response::into_inner) {
        Ok(mut response) => {
            make_neutral(&mut response);
            Ok(format!("{response:?}"))
        }
        Err(status) => Err((status.code(), status.message().to_owned())),
    }
}

struct Script(ChaCha8Rng);

impl Script {
    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.0.random_range(0..of.len())]
    }

    fn key(&mut self) -> Bytes {
        self.one(&PERMISSIONS).0.into()
    }

    /// Picks a non-empty range. In etcd, access to an empty one depends on the order of grants.
    fn span(&mut self) -> (Bytes, Bytes) {
        let (key, end) = (self.key(), self.one(&ENDS));
        let holds = matches!(end, "" | "\0") || key < end.as_bytes();
        (key, if holds { end.into() } else { Bytes::new() })
    }

    fn next(&mut self) -> Step {
        // Root makes most management calls, or nothing would change with authentication on.
        let actor = match self.0.random_range(0..20) {
            0 => "nobody",
            1 => "garbage",
            _ => self.one(&USERS),
        };
        let manager = if self.0.random_bool(0.8) { "root" } else { actor };
        match self.0.random_range(0..100) {
            0..12 => Step { actor: "nobody", call: self.login() },
            12..40 => Step { actor: manager, call: self.management() },
            40..48 => Step { actor, call: self.observe() },
            _ => Step { actor, call: self.work() },
        }
    }

    fn login(&mut self) -> Call {
        let (name, password) = (self.one(&USERS).to_owned(), self.one(&PASSWORDS).to_owned());
        Call::Login(pb::AuthenticateRequest { name, password })
    }

    fn management(&mut self) -> Call {
        let (user, role) = (self.one(&USERS).to_owned(), self.one(&ROLES).to_owned());
        let password = self.one(&PASSWORDS).to_owned();
        let (key, range_end) = self.one(&PERMISSIONS);
        let (key, range_end) = (Bytes::from(key), Bytes::from(range_end));
        match self.0.random_range(0..30) {
            0..3 => Call::Enable,
            3 => Call::Disable,
            4..9 => {
                let options = Some(UserAddOptions { no_password: user != "root" && self.0.random_bool(0.1) });
                Call::UserAdd(pb::AuthUserAddRequest { name: user, password, options, ..Default::default() })
            }
            9 => Call::UserDelete(pb::AuthUserDeleteRequest { name: user }),
            10..12 => Call::Password(pb::AuthUserChangePasswordRequest { name: user, password, ..Default::default() }),
            12..17 => Call::GrantRole(pb::AuthUserGrantRoleRequest { user, role }),
            17 => Call::RevokeRole(pb::AuthUserRevokeRoleRequest { name: user, role }),
            18..20 => Call::RoleAdd(pb::AuthRoleAddRequest { name: role }),
            20 => Call::RoleDelete(pb::AuthRoleDeleteRequest { role }),
            21..28 => {
                let perm = Permission { perm_type: self.0.random_range(0..3), key, range_end };
                let perm = self.0.random_bool(0.95).then_some(perm);
                Call::Permit(pb::AuthRoleGrantPermissionRequest { name: role, perm })
            }
            _ => Call::Forbid(pb::AuthRoleRevokePermissionRequest { role, key, range_end }),
        }
    }

    fn observe(&mut self) -> Call {
        let (name, role) = (self.one(&USERS).to_owned(), self.one(&ROLES).to_owned());
        match self.0.random_range(0..5) {
            0 => Call::Status,
            1 => Call::UserGet(pb::AuthUserGetRequest { name }),
            2 => Call::UserList,
            3 => Call::RoleGet(pb::AuthRoleGetRequest { role }),
            _ => Call::RoleList,
        }
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.span();
        pb::RangeRequest { key, range_end, serializable: self.0.random_bool(0.3), ..Default::default() }
    }

    fn put(&mut self) -> pb::PutRequest {
        let lease = if self.0.random_bool(0.2) { self.0.random_range(1..4) } else { 0 };
        let prev_kv = self.0.random_bool(0.3);
        pb::PutRequest { key: self.key(), value: "v".into(), lease, prev_kv, ..Default::default() }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.span();
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.0.random_bool(0.3) }
    }

    /// Generates a non-empty transaction; etcd allows any caller an empty one.
    fn txn(&mut self, depth: u32) -> pb::TxnRequest {
        let request = match self.0.random_range(0..4) {
            0 => Op::RequestPut(self.put()),
            1 => Op::RequestDeleteRange(self.delete()),
            2 if depth < 3 => Op::RequestTxn(self.txn(depth + 1)),
            _ => Op::RequestRange(self.range()),
        };
        let ops = vec![pb::RequestOp { request: Some(request) }];
        let (key, range_end) = self.span();
        let compare = pb::Compare { key, range_end, ..Default::default() };
        let compare = Vec::from_iter(self.0.random_bool(0.3).then_some(compare));
        let (success, failure) = if self.0.random_bool(0.5) { (ops, Vec::new()) } else { (Vec::new(), ops) };
        pb::TxnRequest { compare, success, failure }
    }

    fn work(&mut self) -> Call {
        let id = self.0.random_range(1..4);
        match self.0.random_range(0..100) {
            0..25 => Call::Range(self.range()),
            25..50 => Call::Put(self.put()),
            50..60 => Call::Delete(self.delete()),
            60..80 => Call::Txn(self.txn(0)),
            // Hours apart, so that lists are in the same order.
            80..86 => Call::Grant(pb::LeaseGrantRequest { ttl: 10_000 * id, id }),
            86..89 => Call::Revoke(pb::LeaseRevokeRequest { id }),
            89..93 => Call::TimeToLive(pb::LeaseTimeToLiveRequest { id, keys: self.0.random_bool(0.7) }),
            93..95 => Call::Leases,
            95..97 => Call::Members,
            _ => Call::Alarms(pb::AlarmRequest { action: self.0.random_range(0..3), member_id: 7, alarm: 3 }),
        }
    }
}

/// Runs `steps` calls against both servers and returns counts by outcome.
///
/// # Errors
/// Returns the first difference, with the last steps.
pub async fn run_users(urls: &[String; 2], seed: u64, steps: u64) -> Result<BTreeMap<String, u64>> {
    let mut script = Script(ChaCha8Rng::seed_from_u64(seed));
    let mut sides = [Side::new(&urls[0]).await?, Side::new(&urls[1]).await?];
    let (mut counts, mut history) = (BTreeMap::new(), Vec::new());
    for n in 0..steps {
        let step = script.next();
        history.push(format!("{}: {:?}", step.actor, step.call));
        let [first, second] = &mut sides;
        let first = in_time("reply of the first server", first.call(&step)).await?;
        let second = in_time("reply of the second server", second.call(&step)).await?;
        if let Err(difference) = Difference::check("the replies", &first, &second) {
            let last = history[history.len().saturating_sub(25)..].join("\n  ");
            bail!("step {n} of seed {seed}: {difference}; the last ones:\n  {last}");
        }
        let kind = first.map_or_else(|(_, text)| text, |_| "answered".to_owned());
        *counts.entry(kind).or_default() += 1;
    }
    Ok(counts)
}
