//! The authorization matrix. It calls every method as every kind of user, with every key shape, alone and in
//! transactions, on a voter and a learner, and under each alarm (`scenario.rs`). Each response is compared with an
//! independent model of etcd's rules (`model.rs`).
//!
//! etcd has had several calls and fields without permission checks. Here a new method fails
//! [`every_method_matches_the_permission_model`] until it has a row.

mod calls;
mod json;
mod model;
mod scenario;
mod wire;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calls::{Call, LEASE, LEASED_KEY};
use conclave_api::Method;
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::Kind,
};
use conclave_wire::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{self as pb, alarm_request::AlarmAction},
};
use json::Gateway;
use model::{Access, Caller, GRANTS};
use prost::Message;
use scenario::{SCENARIOS, Scenario};
use wire::{Wire, token};

const SECRET: &[u8] = b"only this test and its server know it";

/// Returns all callers. A token names a user and an auth revision; `Bad` callers have invalid tokens.
fn principals(now: u64) -> Vec<(&'static str, Caller, Option<String>)> {
    let good = |user: &str, revision| Some(token(SECRET, user, revision, 1 << 40));
    let mut all = vec![
        ("nobody", Caller::Anonymous, None),
        ("garbage", Caller::Bad, Some("garbage".to_owned())),
        ("a simple token", Caller::Bad, Some("abcdefghijklmnop.5".to_owned())),
        ("a forged token", Caller::Bad, Some(token(b"another secret", "root", now, 1 << 40))),
        ("an expired token", Caller::Bad, Some(token(SECRET, "root", now, 1))),
        ("an unknown user", Caller::UnknownUser, good("ghost", now)),
        ("root", Caller::Root, good("root", now)),
        ("root at an old revision", Caller::OldRoot, good("root", now - 1)),
        ("root before a password change", Caller::Outdated, good("root", 1)),
        ("a reader at an old revision", Caller::Old("reader"), good("reader", now - 1)),
    ];
    all.extend(GRANTS.iter().map(|(user, _)| (*user, Caller::User(user), good(user, now))));
    all
}

async fn as_root(wire: &Wire, root: &str, method: Method, message: impl Into<Bytes>) -> Result<Bytes> {
    let response = wire.call(method, message.into(), Some(root)).await?;
    ensure!(response.rejection.is_none(), "{method:?}: {response:?}");
    Ok(response.message.unwrap_or_default())
}

/// Creates the model's users and roles, and a leased key. Returns the auth revision.
async fn prepare(wire: &Wire) -> Result<u64> {
    let root = token(SECRET, "root", 1 << 40, 1 << 40);
    let call = async |method, message: Vec<u8>| as_root(wire, &root, method, message).await;
    let add = |name: &str| {
        pb::AuthUserAddRequest { name: name.into(), password: "pw".into(), ..Default::default() }.encode_to_vec()
    };
    let grant = |name: &str| pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }.encode_to_vec();
    call(Method::UserAdd, add("root")).await?;
    call(Method::UserGrantRole, grant("root")).await?;
    for (user, grants) in GRANTS {
        call(Method::UserAdd, add(user)).await?;
        call(Method::RoleAdd, pb::AuthRoleAddRequest { name: (*user).into() }.encode_to_vec()).await?;
        for (access, key, range_end) in *grants {
            let perm_type = match access {
                // Read and write on one range form a single permission.
                _ if grants.iter().filter(|(_, from, to)| (from, to) == (key, range_end)).count() > 1 => {
                    Type::Readwrite
                }
                Access::Read => Type::Read,
                Access::Write => Type::Write,
            };
            let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
            let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
            let request = pb::AuthRoleGrantPermissionRequest { name: (*user).into(), perm };
            call(Method::RoleGrantPermission, request.encode_to_vec()).await?;
        }
        call(Method::UserGrantRole, grant(user)).await?;
    }
    call(Method::LeaseGrant, pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 }.encode_to_vec()).await?;
    call(Method::Put, calls::put_on_lease(LEASED_KEY).into()).await?;
    call(Method::Put, calls::put_leader().into()).await?;
    call(Method::AuthEnable, Vec::new()).await?;
    let status = pb::AuthStatusResponse::decode(call(Method::AuthStatus, Vec::new()).await?)?;
    ensure!(status.enabled);
    Ok(status.auth_revision)
}

/// A voter and a learner, with users and a key on a lease.
struct World {
    _members: Cluster,
    voter: Wire,
    learner: Wire,
    /// The voter's gateway.
    gateway: Gateway,
    /// The current auth revision, and root's token for it.
    now: u64,
    root: String,
}

impl World {
    async fn begin(secret: &std::path::Path) -> Result<Self> {
        let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", secret.display());
        let mut members = Cluster::bootstrap(Kind::Conclave, 1, &[&jwt, "--bcrypt-cost=4"]).await?;
        let learner = members.plan_added(0, true).await?;
        members.members[learner].flags.push(jwt);
        members.spawn(learner)?;
        members.has_started(0, learner).await?;
        let wire = async |n: usize| Wire::connect(&format!("http://{}", members.members[n].client)).await;
        let (voter, learner) =
            (wire(0).await?, eventually("response from the learner", async || wire(learner).await).await?);
        let now = prepare(&voter).await.context("preparing users")?;
        let gateway = Gateway::new(members.members[0].client)?;
        Ok(Self { _members: members, voter, learner, gateway, now, root: token(SECRET, "root", now, 1 << 40) })
    }

    fn wire(&self, scenario: Scenario) -> &Wire {
        if scenario.learner { &self.learner } else { &self.voter }
    }

    async fn alarm(&self, scenario: Scenario, action: AlarmAction) -> Result<()> {
        if scenario.alarm != pb::AlarmType::None {
            let request = pb::AlarmRequest { action: action.into(), member_id: 9, alarm: scenario.alarm.into() };
            as_root(&self.voter, &self.root, Method::Alarm, request.encode_to_vec()).await?;
        }
        Ok(())
    }

    /// Undoes a call's changes, if the scene allowed it to make any.
    async fn restore(&self, scenario: Scenario, call: &Call) -> Result<()> {
        if scenario.learner || call.after.is_empty() || scenario.after_all(call)?.is_some() {
            return Ok(());
        }
        self.alarm(scenario, AlarmAction::Deactivate).await?;
        for (method, message) in &call.after {
            as_root(&self.voter, &self.root, *method, message.clone()).await?;
        }
        self.alarm(scenario, AlarmAction::Activate).await
    }
}

/// Checks one cell against the model, over gRPC or the voter's gateway. Returns whether the call was permitted.
async fn cell(
    world: &World,
    scenario: Scenario,
    in_json: bool,
    call: &Call,
    caller: Caller,
    token: Option<&str>,
) -> Result<bool> {
    let expected = scenario.before_all(call)?.or(model::rejection(caller, &call.requirement));
    let response = if in_json {
        world.gateway.call(call.method, call.message.clone(), token)?
    } else {
        world.wire(scenario).call(call.method, call.message.clone(), token).await?
    };
    let due = expected.or(scenario.after_all(call)?).or(call.then.as_deref());
    ensure!(response.rejection.as_deref() == due, "expected {due:?}, found {response:?}");
    Ok(expected.is_none())
}

#[tokio::test]
async fn every_method_matches_the_permission_model() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let secret = dir.path().join("secret");
    std::fs::write(&secret, SECRET)?;
    let world = World::begin(&secret).await?;
    let (calls, last, principals) = (calls::all(), calls::disable(), principals(world.now));

    let has_row = |method: &&Method| calls.iter().chain([&last]).any(|call| call.method == **method);
    let missing: Vec<_> = Method::ALL.iter().filter(|method| !has_row(method)).collect();
    ensure!(missing.is_empty(), "methods without a row: {missing:?}");

    let mut wrong = Vec::new();
    for scenario in SCENARIOS {
        // A call in the previous scene may have removed the election leader.
        as_root(&world.voter, &world.root, Method::Put, calls::put_leader()).await?;
        world.alarm(scenario, AlarmAction::Activate).await?;
        // Check every cell of the plain scene and every fifth of the others, which covers each caller within five rows.
        let step = if scenario == SCENARIOS[0] { 1 } else { 5 };
        let mut number = 0;
        let (mut cells, mut json_requests, mut permitted) = (0, 0, 0);
        for call in &calls {
            for (name, caller, token) in &principals {
                number += 1;
                if number % step != 0 {
                    continue;
                }
                cells += 1;
                // Use JSON for every third cell, which covers each caller within three rows.
                let in_json = !scenario.learner && cells % 3 == 0 && world.gateway.has(call.method);
                json_requests += usize::from(in_json);
                match cell(&world, scenario, in_json, call, *caller, token.as_deref()).await {
                    Ok(false) => {}
                    Ok(true) => {
                        permitted += 1;
                        world.restore(scenario, call).await?;
                    }
                    Err(error) => {
                        wrong.push(format!("{scenario:?}, JSON {in_json}: {} by {name}: {error:#}", call.name))
                    }
                }
            }
        }
        world.alarm(scenario, AlarmAction::Deactivate).await?;
        println!(
            "{scenario:?}: {cells} cells, {json_requests} in JSON, {permitted} permitted, {} different so far",
            wrong.len()
        );
        let some = if scenario.learner { 0 } else { cells / 10 };
        ensure!(scenario.learner || json_requests > 3000 / step, "{json_requests} cells in JSON");
        ensure!(
            cells >= 10_000 / step && permitted > some && permitted < cells / 2,
            "{cells} cells, {permitted} permitted"
        );
    }
    ensure!(wrong.is_empty(), "{} cells differ:\n{}", wrong.len(), wrong[..wrong.len().min(60)].join("\n"));

    // Try the callers that may not disable authentication first.
    let scenario = SCENARIOS[0];
    for (_, caller, token) in
        principals.iter().filter(|(_, caller, _)| model::rejection(*caller, &last.requirement).is_some())
    {
        cell(&world, scenario, false, &last, *caller, token.as_deref()).await?;
    }
    cell(&world, scenario, false, &last, Caller::Root, Some(&world.root)).await?;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let response = world.voter.call(Method::Range, all.encode_to_vec().into(), None).await?;
    ensure!(response.rejection.is_none(), "with authentication off: {response:?}");
    Ok(())
}
