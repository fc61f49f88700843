//! `endpoint`: the health, status or hash of each member.
//!
//! Other commands that address members one by one also use `targets`, `member_client`, `status` and `alarms`.

use std::time::Instant;

use conclave_wire::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, kv_client::KvClient, maintenance_client::MaintenanceClient,
};

use super::member;
use crate::{
    cli::{EndpointArgs, EndpointCommand, Globals},
    client::{Client, Deadline, Endpoint, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Health, Printable, duration},
    server_error::{Kind, ServerError},
};

pub(super) async fn run(globals: &Globals, args: &EndpointArgs) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let targets = targets(&invocation, args.cluster).await?;
    match args.command {
        EndpointCommand::Health => health(&invocation, targets).await,
        EndpointCommand::Status => statuses(&invocation, targets).await,
        EndpointCommand::HashKv { rev } => hashes(&invocation, targets, rev).await,
    }
}

/// Returns the client URLs of all members if `cluster` is set, and otherwise those of `--endpoints`.
pub(super) async fn targets(invocation: &Invocation, cluster: bool) -> Result<Vec<Endpoint>, Failure> {
    if !cluster {
        return Ok(invocation.config.targets.clone());
    }
    let mut client = invocation.client();
    let deadline = client.deadline();
    let linearizable = true;
    let members = member::list(&mut client, deadline, linearizable).await.map_err(|fault| {
        fault
            .failure(code::ERROR)
            .within(code::ERROR, |text| format!("failed to fetch endpoints from etcd cluster member list: {text}"))
    })?;
    let urls = members.members.iter().flat_map(|member| &member.client_ur_ls);
    urls.map(|url| Endpoint::parse(url)).collect::<Result<_, _>>().map_err(Failure::bad_args)
}

/// Returns a client for a single member.
pub(super) fn member_client(invocation: &Invocation, target: Endpoint) -> Client {
    Client::new(invocation.config.with_targets(vec![target]))
}

/// Checks endpoints concurrently, so that timeouts do not add up.
async fn health(invocation: &Invocation, targets: Vec<Endpoint>) -> Result<(), Failure> {
    let tasks: Vec<_> = targets
        .into_iter()
        .map(|target| tokio::task::spawn_local(check_health(member_client(invocation, target))))
        .collect();
    let mut all = Vec::new();
    for task in tasks {
        all.push(task.await.expect("the task neither panics nor is aborted"));
    }

    let unhealthy = all.iter().any(|health| !health.error.is_empty());
    invocation.print(&Printable::Health(all))?;
    if unhealthy {
        return Err(Failure::new(code::ERROR, "unhealthy cluster")
            .hint("`conclavectl status` shows what is wrong with each member, and what to do."));
    }
    Ok(())
}

async fn check_health(mut client: Client) -> Health {
    let endpoint = client.endpoint().to_owned();
    let deadline = client.deadline();
    let started = Instant::now();
    let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
    // A successful read of any key proves that there is a quorum.
    let read = rpc!(client, by deadline, Repeat::Yes, KvClient.range, request);
    let elapsed = duration(started.elapsed());

    // As in etcdctl, a denied read counts as a success. An empty `error` means that the member is healthy.
    let error = match read {
        Err(fault) if !fault.is(Kind::PermissionDenied) => fault.text(),
        _ => match alarms(&mut client, deadline).await {
            Ok(response) => describe_alarms(&response.alarms),
            Err(_) => "Unable to fetch the alarm list".to_owned(),
        },
    };
    Health { endpoint, healthy: error.is_empty(), elapsed, error }
}

/// Lists the alarms in etcdctl's wording. Returns an empty string if there are none.
fn describe_alarms(active: &[pb::AlarmMember]) -> String {
    if active.is_empty() {
        return String::new();
    }

    let mut text = "Active Alarm(s): ".to_owned();
    for alarm in active {
        text += match pb::AlarmType::try_from(alarm.alarm) {
            Ok(pb::AlarmType::Nospace) => "NOSPACE ",
            Ok(pb::AlarmType::Corrupt) => "CORRUPT ",
            _ => "UNKNOWN ",
        };
    }
    text
}

pub(super) async fn alarms(client: &mut Client, deadline: Deadline) -> Result<pb::AlarmResponse, Fault> {
    let request = pb::AlarmRequest { action: AlarmAction::Get as i32, member_id: 0, alarm: 0 };
    rpc!(client, by deadline, Repeat::Yes, MaintenanceClient.alarm, request)
}

pub(super) async fn status(client: &mut Client, deadline: Deadline) -> Result<pb::StatusResponse, Fault> {
    rpc!(client, by deadline, Repeat::Yes, MaintenanceClient.status, pb::StatusRequest {})
}

async fn statuses(invocation: &Invocation, targets: Vec<Endpoint>) -> Result<(), Failure> {
    let mut all = Vec::new();
    let mut failed = None;
    for target in targets {
        let mut client = member_client(invocation, target);
        let deadline = client.deadline();
        match status(&mut client, deadline).await {
            Ok(response) => all.push((client.endpoint().to_owned(), response)),
            Err(fault) => {
                eprintln!("Failed to get the status of endpoint {} ({})", client.endpoint(), fault.text());
                failed = Some(fault);
            }
        }
    }

    invocation.print(&Printable::Status(all))?;
    if failed.is_some() { Err(Failure::silent(code::ERROR)) } else { Ok(()) }
}

async fn hashes(invocation: &Invocation, targets: Vec<Endpoint>, revision: i64) -> Result<(), Failure> {
    let mut all = Vec::new();
    let mut failed = None;
    for target in targets {
        let mut client = member_client(invocation, target);
        let reply = rpc!(client, Repeat::Yes, MaintenanceClient.hash_kv, pb::HashKvRequest { revision });
        match reply {
            Ok(response) => all.push((client.endpoint().to_owned(), response)),
            Err(fault) => {
                eprintln!("Failed to get the hash of endpoint {} ({})", client.endpoint(), fault.text());
                failed = Some(fault);
            }
        }
    }

    invocation.print(&Printable::HashKv(all))?;
    failed.map_or(Ok(()), |fault| Err(fault.failure(code::ERROR)))
}
