//! Checks that every etcd error has etcd's code and text, and is either tested or explained.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_state::error::Error;
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server, peers, root},
};
use conclave_wire::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, downgrade_request::DowngradeAction, request_op::Request,
};
use tonic::{Response, Status, metadata::AsciiMetadataValue};

/// Errors that need several members or elapsed time, each with a file that tests it.
const TESTED_ELSEWHERE: &[(Error, &str)] = &[
    (Error::MemberExist, "crates/state/src/state/testscripts/members"),
    (Error::MemberNotEnoughStarted, "crates/state/src/state/testscripts/members"),
    (Error::NotLeader, "tests/tests/cluster/leadership.rs"),
    (Error::NoLeader, "crates/api/src/tests/services.rs"),
    (Error::Unhealthy, "tests/tests/cluster/replacing.rs"),
    (Error::NotSupportedForLearner, "tests/tests/cluster/membership.rs"),
    (Error::Stopped, "tests/tests/cluster/replacing.rs"),
    (Error::RequestTooManyRequests, "crates/api/src/tests/wait_queue.rs"),
    (Error::Timeout, "crates/node/src/handle/timeout_error.rs"),
    (Error::TimeoutDueToLeaderFail, "crates/node/src/handle/timeout_error.rs"),
    (Error::TimeoutDueToConnectionLost, "crates/node/src/handle/timeout_error.rs"),
    (Error::DowngradeInProcess, "crates/state/src/state/testscripts/versions"),
    (Error::NotCapable, "crates/state/src/state/testscripts/members"),
];

const AUTH: &str = "authorisation is being built";

/// etcd errors that no test here can trigger, with the reason.
const NEVER: &[(Error, &str)] = &[
    (Error::WatchCanceled, "a watch stream ends with the reason, or with its connection"),
    (Error::ClusterIDMismatch, "belongs to etcd's peer protocol, which Conclave does not use"),
    (Error::LeaderChanged, "a read is retried after a leader change"),
    (Error::TimeoutWaitAppliedIndex, "waiting for an applied index returns the ordinary timeout"),
    (Error::DeadlineExceeded, "deadlines are the client's and are reported without a prefix"),
    (Error::Canceled, "the client has disconnected and gets no response"),
    (Error::ClusterVersionUnavailable, "occurs only briefly at bootstrap, before the member is ready"),
    (Error::NoInflightDowngrade, "etcd only logs it and returns success"),
    (Error::RootUserNotExist, AUTH),
    (Error::RootRoleNotExist, AUTH),
    (Error::UserAlreadyExist, AUTH),
    (Error::UserEmpty, AUTH),
    (Error::UserNotFound, AUTH),
    (Error::RoleAlreadyExist, AUTH),
    (Error::RoleNotFound, AUTH),
    (Error::RoleEmpty, AUTH),
    (Error::AuthFailed, AUTH),
    (Error::PermissionNotGiven, AUTH),
    (Error::PermissionDenied, AUTH),
    (Error::RoleNotGranted, AUTH),
    (Error::PermissionNotGranted, AUTH),
    (Error::AuthNotEnabled, AUTH),
    (Error::InvalidAuthToken, AUTH),
    (Error::InvalidAuthMgmt, AUTH),
    (Error::AuthOldRevision, AUTH),
];

struct EtcdError {
    name: String,
    code: i32,
    text: String,
}

/// Returns the error table from etcd's own package.
fn table() -> Result<Vec<EtcdError>> {
    let output = Command::new(peers()?.join("descriptors")).arg("errors").output()?;
    let lines = String::from_utf8(output.stdout)?;
    let parse = |line: &str| -> Option<EtcdError> {
        let mut words = line.splitn(3, ' ');
        let (name, code, text) = (words.next()?, words.next()?, words.next()?);
        Some(EtcdError { name: name.to_owned(), code: code.parse().ok()?, text: text.to_owned() })
    };
    lines.lines().map(|line| parse(line).with_context(|| line.to_owned())).collect()
}

/// These two are sent without their code, because etcd's table holds their client-side form.
const WITHOUT_CODE: [&str; 2] = ["MemberNotEnoughStarted", "RequestTooManyRequests"];

#[test]
fn all_of_etcds_errors_have_their_code_and_text() -> Result<()> {
    let theirs = table()?;
    ensure!(theirs.len() == 63, "{} errors", theirs.len());
    for theirs in theirs {
        let ours = Error::ALL.iter().find(|error| format!("{error:?}") == theirs.name);
        let ours = ours.with_context(|| format!("there is no {}", theirs.name))?;
        let code = if WITHOUT_CODE.contains(&theirs.name.as_str()) { 2 } else { theirs.code };
        ensure!((ours.code() as i32, ours.text()) == (code, theirs.text.as_str()), "{ours:?}");
    }
    Ok(())
}

/// Makes failing calls to one member and returns the errors.
async fn provoke(server: &Server) -> Result<Vec<Status>> {
    let mut client = Client::connect(&server.url()).await?;
    let mut errors = Vec::new();
    keys(&mut client, &mut errors).await?;
    alarms(&mut client, &mut errors).await?;
    members(&mut client, &mut errors).await?;
    downgrades(&mut client, &mut errors).await?;
    Ok(errors)
}

macro_rules! fails {
    ($errors:expr, $($call:expr;)*) => {
        $($errors.push(failed($call.await).with_context(|| stringify!($call))?);)*
    };
}

fn failed<T>(response: Result<Response<T>, Status>) -> Result<Status> {
    response.err().context("it did not fail")
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }
}

fn op(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

async fn keys(client: &mut Client, errors: &mut Vec<Status>) -> Result<()> {
    let a = put("a");
    client.kv.put(a.clone()).await?;
    client.kv.put(a.clone()).await?;
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: false }).await?;
    client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 }).await?;
    let value = Bytes::from_static(b"v");
    let get = pb::RangeRequest { key: a.key.clone(), ..Default::default() };
    let mut strange = tonic::Request::new(a.clone());
    let version = AsciiMetadataValue::try_from(&b"\xc3\x28"[..])?;
    strange.metadata_mut().insert("client-api-version", version);
    fails! { errors,
        client.kv.put(put(""));
        client.kv.put(pb::PutRequest { ignore_value: true, ..put("none") });
        client.kv.put(pb::PutRequest { ignore_value: true, value: value.clone(), ..a.clone() });
        client.kv.put(pb::PutRequest { ignore_lease: true, lease: 7, ..a.clone() });
        client.kv.put(pb::PutRequest { lease: 8, ..a.clone() });
        client.kv.put(pb::PutRequest { value: vec![0; 1_572_864].into(), ..a.clone() });
        client.kv.put(strange);
        client.kv.txn(pb::TxnRequest { success: vec![op(a.clone()); 129], ..Default::default() });
        client.kv.txn(pb::TxnRequest { success: vec![op(a.clone()); 2], ..Default::default() });
        client.kv.range(pb::RangeRequest { sort_order: 99, ..get.clone() });
        client.kv.range(pb::RangeRequest { revision: 2, ..get.clone() });
        client.kv.range(pb::RangeRequest { revision: 99, ..get.clone() });
        client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 });
        client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 9_000_000_001, id: 9 });
    }
    Ok(())
}

/// Collects the errors caused by another member's alarm.
async fn alarms(client: &mut Client, errors: &mut Vec<Status>) -> Result<()> {
    for alarm in [pb::AlarmType::Nospace, pb::AlarmType::Corrupt] {
        let alarm = |action: AlarmAction| pb::AlarmRequest { action: action.into(), member_id: 7, alarm: alarm.into() };
        client.maintenance.alarm(alarm(AlarmAction::Activate)).await?;
        fails! { errors, client.kv.put(put("a")); }
        client.maintenance.alarm(alarm(AlarmAction::Deactivate)).await?;
    }
    Ok(())
}

async fn members(client: &mut Client, errors: &mut Vec<Status>) -> Result<()> {
    let member = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner().members;
    let only = member.into_iter().next().context("no member")?;
    let learner = |url: &str| pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
    fails! { errors,
        client.cluster.member_add(learner(&only.peer_ur_ls[0]));
        client.cluster.member_add(learner("no url"));
        client.cluster.member_remove(pb::MemberRemoveRequest { id: 7 });
        client.cluster.member_promote(pb::MemberPromoteRequest { id: only.id });
        client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: 7 });
    }
    let added = client.cluster.member_add(learner("http://127.0.0.1:1")).await?.into_inner();
    let id = added.member.context("the response has no member")?.id;
    fails! { errors,
        client.cluster.member_add(learner("http://127.0.0.1:2"));
        client.cluster.member_promote(pb::MemberPromoteRequest { id });
    }
    client.cluster.member_remove(pb::MemberRemoveRequest { id }).await?;
    Ok(())
}

async fn downgrades(client: &mut Client, errors: &mut Vec<Status>) -> Result<()> {
    let downgrade = |action: DowngradeAction, version: &str| pb::DowngradeRequest {
        action: action.into(),
        version: version.to_owned(),
    };
    fails! { errors,
        client.maintenance.downgrade(downgrade(DowngradeAction::Validate, "x"));
        client.maintenance.downgrade(downgrade(DowngradeAction::Validate, "3.1.0"));
    }
    client.maintenance.downgrade(downgrade(DowngradeAction::Cancel, "")).await?;
    Ok(())
}

/// Errors that one member can return are compared here. All others must be in `TESTED_ELSEWHERE` or `NEVER`.
#[tokio::test]
async fn each_error_is_triggered_or_explained() -> Result<()> {
    let mut all = Vec::new();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = Server::start(kind, &Options::default())?;
        all.push(provoke(&server).await.with_context(|| format!("{kind:?}"))?);
    }
    let mut met = BTreeSet::new();
    for (theirs, ours) in all[0].iter().zip(&all[1]) {
        ensure!((theirs.code(), theirs.message()) == (ours.code(), ours.message()), "{theirs:?} and {ours:?}");
        met.insert(ours.message().to_owned());
    }
    for theirs in table()? {
        let is = |(error, _): &&(Error, &str)| error.text() == theirs.text;
        let (elsewhere, never) = (TESTED_ELSEWHERE.iter().find(is), NEVER.iter().find(is));
        let count = usize::from(met.contains(&theirs.text)) + elsewhere.iter().count() + never.iter().count();
        ensure!(count == 1, "{} is accounted for {count} times", theirs.name);
        if let Some((error, path)) = elsewhere {
            let file = fs::read_to_string(root().join(path))?;
            let short = theirs.text.trim_start_matches("etcdserver: ");
            ensure!(file.contains(short) || file.contains(&format!("Error::{error:?}")), "{error:?} is not in {path}");
        }
    }
    Ok(())
}
