//! Lifecycle scenarios that the operator must handle.

use std::{env, process::Command, time::Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_operator::resource::Phase;
use conclave_tests::{client::Client, cluster::eventually};
use conclave_wire::etcdserverpb as pb;
use kube::api::{DeleteParams, PostParams};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{TestCluster, pauses::Step, process, test_cluster::BOUND};

/// A scenario's kind, name, start and end.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub step: Step,
    pub description: &'static str,
    pub from: Instant,
    pub to: Instant,
}

/// Waits until this many members run, vote and are reported ready.
async fn has(subject: &TestCluster, members: i32) -> Result<()> {
    let count = usize::try_from(members)?;
    subject
        .until("to have its members", BOUND, async |cluster| {
            let status = cluster.status.as_ref()?;
            let pods = subject.members().await.ok()?;
            let is_reported = status.replicas == Some(members) && status.ready == Some(format!("{members}/{members}"));
            (is_reported && pods.len() == count && pods.iter().all(is_running)).then_some(())
        })
        .await?;
    let is_spread = async || {
        let conditions = subject.get().await.ok()?.status?.conditions;
        conditions.iter().any(|one| one.type_ == "Degraded" && one.status == "False").then_some(())
    };
    subject.until("to spread its voters", BOUND, async |_| is_spread().await).await?;
    subject.settled(BOUND).await?;
    Ok(())
}

async fn scale(subject: &TestCluster, members: i32) -> Result<()> {
    subject.change(json!({ "replicas": members })).await?;
    has(subject, members).await
}

/// Replaces all Pods, the leader's last. Calls `halfway` after the first.
async fn roll(subject: &TestCluster, log_level: &str, halfway: impl Fn() -> Result<()>) -> Result<()> {
    let before: Vec<_> = subject.members().await?.into_iter().map(|pod| pod.metadata.uid).collect();
    subject.change(json!({ "server": { "logLevel": log_level } })).await?;
    subject
        .until("to replace a Pod", BOUND, async |_| {
            let pods = subject.members().await.ok()?;
            pods.iter().any(|pod| !before.contains(&pod.metadata.uid)).then_some(())
        })
        .await?;
    halfway()?;
    subject.settled(BOUND).await?;
    let after = subject.members().await?;
    ensure!(after.len() == before.len(), "{} Pods became {}", before.len(), after.len());
    ensure!(after.iter().all(|pod| !before.contains(&pod.metadata.uid)), "a Pod was not replaced");
    Ok(())
}

/// Deletes a follower's volume and waits for a replacement member.
async fn lose_disk(subject: &TestCluster) -> Result<()> {
    let leader = subject.leader().await?;
    let names = subject.members().await?.into_iter().filter_map(|pod| pod.metadata.name);
    let victim = names.filter(|name| *name != leader).max().unwrap_or_default();
    subject.claims.delete(&victim, &DeleteParams::default()).await?;
    subject.kill_pod(&victim).await?;
    subject
        .until("to notice", BOUND, async |_| {
            let names: Vec<_> = subject.members().await.ok()?.into_iter().filter_map(|pod| pod.metadata.name).collect();
            (!names.contains(&victim) && names.len() == 3).then_some(())
        })
        .await?;
    has(subject, 3).await
}

/// Kills the leader's process and waits for its Pod to restart it.
async fn kill_leader(subject: &TestCluster) -> Result<()> {
    let leader = subject.leader().await?;
    let restarts = async || {
        let status = subject.pods.get(&leader).await.ok()?.status?;
        Some(status.container_statuses?.first()?.restart_count)
    };
    let before = restarts().await;
    kill_server(&leader)?;
    subject.until("to restart a member", BOUND, async |_| (restarts().await? > before?).then_some(())).await?;
    has(subject, 3).await
}

/// Kills a member's process.
pub(super) fn kill_server(member: &str) -> Result<()> {
    let name = format!("--name={member}");
    kill(|arguments| arguments.contains(&name.as_bytes()))
}

/// Kills the API server. Watches break and requests fail until it restarts.
pub(super) fn kill_api_server() -> Result<()> {
    kill(|arguments| arguments.first() == Some(&&b"kube-apiserver"[..]))
}

fn kill(predicate: impl Fn(&[&[u8]]) -> bool) -> Result<()> {
    let process = Pid::from_raw(process(predicate)?.cast_signed()).context("invalid process ID 0")?;
    Ok(kill_process(process, Signal::KILL)?)
}

/// Checks that a missing image stops only one member, and that fixing the spec recovers it automatically.
async fn bad_image(subject: &TestCluster) -> Result<()> {
    let image = subject.get().await?.spec.image;
    subject.change(json!({ "image": { "repository": "ghcr.io/nobody/nothing" } })).await?;
    subject
        .until("to report the problem", BOUND, async |cluster| {
            let conditions = &cluster.status.as_ref()?.conditions;
            let pods = conditions.iter().find(|one| one.type_ == "MembersReady")?;
            (pods.status == "False" && pods.message.contains("nothing")).then_some(())
        })
        .await?;
    let broken = subject.members().await?.iter().filter(|pod| !is_running(pod)).count();
    ensure!(broken == 1, "{broken} members do not run");
    subject.change(json!({ "image": { "repository": image.repository } })).await?;
    has(subject, 3).await
}

fn is_running(pod: &k8s_openapi::api::core::v1::Pod) -> bool {
    let containers = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    // An evicted Pod stays ready until its process ends.
    pod.metadata.deletion_timestamp.is_none()
        && !containers.is_empty()
        && containers.iter().all(|container| container.ready)
}

/// Evicts each Pod as `kubectl drain` does, retrying while the disruption budget blocks it.
async fn evict_all(subject: &TestCluster) -> Result<()> {
    for pod in subject.members().await? {
        let name = pod.metadata.name.unwrap_or_default();
        subject
            .until("to let a Pod be evicted", BOUND, async |_| {
                let evicted = subject.pods.evict(&name, &kube::api::EvictParams::default()).await;
                evicted.is_ok().then_some(())
            })
            .await?;
    }
    has(subject, 3).await
}

/// Uses the plugin to transfer leadership, restart a follower and replace the old leader.
async fn manual_operations(subject: &TestCluster) -> Result<()> {
    let old = subject.leader().await?;
    let pods = subject.members().await?;
    let others: Vec<_> = pods.iter().filter(|pod| pod.metadata.name.as_ref() != Some(&old)).collect();
    let [next, third] = others[..] else { bail!("there are {} followers", others.len()) };
    let (next_name, third_name) = (next.metadata.name.as_deref(), third.metadata.name.as_deref().unwrap_or_default());
    conclave(subject, "move-leader", next_name.unwrap_or_default())?;
    subject
        .until("to have another leader", BOUND, async |cluster| {
            (cluster.status.as_ref()?.leader.as_deref() == next_name).then_some(())
        })
        .await?;
    conclave(subject, "restart", third_name)?;
    ensure!(subject.pods.get(third_name).await?.metadata.uid != third.metadata.uid, "{third_name} has its old Pod");
    conclave(subject, "replace", &old)?;
    has(subject, 3).await?;
    ensure!(subject.pods.get_opt(&old).await?.is_none(), "{old} is still there");
    Ok(())
}

/// Runs a `kubectl conclave` command to completion.
fn conclave(subject: &TestCluster, subcommand: &str, member: &str) -> Result<()> {
    let status = Command::new("kubectl-conclave").args([subcommand, &subject.name, member]).status()?;
    ensure!(status.success(), "kubectl conclave {subcommand} {} {member}: {status}", subject.name);
    Ok(())
}

/// Runs all scenarios in order, under client load.
///
/// # Errors
/// Returns the first failure.
pub(crate) async fn all(subject: &TestCluster) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    macro_rules! row {
        ($step:ident, $what:literal, $trial:expr) => {
            let from = Instant::now();
            $trial.await.context($what)?;
            rows.push(Row { step: Step::$step, description: $what, from, to: Instant::now() });
            println!("{:>6.1} s  {}", from.elapsed().as_secs_f32(), $what);
        };
    }
    row!(Planned, "three members become five", scale(subject, 5));
    row!(Planned, "five members become three", scale(subject, 3));
    row!(Planned, "every Pod is exchanged", roll(subject, "warn", || Ok(())));
    row!(
        Failure,
        "every Pod is exchanged, and the API server crashes meanwhile",
        roll(subject, "info", kill_api_server)
    );
    row!(Failure, "the leader crashes", kill_leader(subject));
    row!(Failure, "a disk is lost", lose_disk(subject));
    row!(Planned, "an image that does not exist, and the right one again", bad_image(subject));
    row!(Planned, "every Pod is evicted", evict_all(subject));
    row!(
        Planned,
        "a leader is moved, a member restarted, and one replaced, by `kubectl conclave`",
        manual_operations(subject)
    );
    row!(Planned, "three members become one", scale(subject, 1));
    row!(Planned, "one member becomes three", scale(subject, 3));
    Ok(rows)
}

/// Disconnects a node. The other two must get no second voter, and its member must return with it.
///
/// # Errors
/// Fails if either does not happen.
pub(crate) async fn lose_node(subject: &TestCluster) -> Result<()> {
    let (started, leader) = (Instant::now(), subject.leader().await?);
    let pods = subject.members().await?;
    let lost = pods.iter().find(|pod| pod.metadata.name.as_ref() != Some(&leader)).context("no follower")?;
    let node = lost.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).context("the Pod has no node")?;
    connect_node(node, "down")?;
    subject
        .until("to wait for the lost node", 2 * BOUND, async |cluster| {
            cluster.status.as_ref()?.summary.as_ref()?.contains("would share a node or zone").then_some(())
        })
        .await?;
    println!("{:>6.1} s  a node is gone, and its member is not replaced", started.elapsed().as_secs_f32());
    connect_node(node, "up")?;
    has(subject, 3).await?;
    let remaining = subject.members().await?;
    ensure!(remaining.iter().any(|pod| pod.metadata.name == lost.metadata.name), "the member was replaced");
    Ok(())
}

/// Sets a node's link `up` or `down`.
pub(super) fn connect_node(node: &str, state: &str) -> Result<()> {
    // This program reaches Services through one node. Cutting that one would cut off the test's own clients.
    if state == "down" {
        let gateway = format!("{}{}", env::var("LAB_HOST")?, if node == "n1" { 2 } else { 1 });
        ip(&["route", "replace", &env::var("LAB_SERVICES")?, "via", &gateway])?;
    }
    ip(&["link", "set", &format!("lab-{node}"), state])
}

fn ip(arguments: &[&str]) -> Result<()> {
    let status = Command::new("ip").args(arguments).status()?;
    ensure!(status.success(), "ip {}: {status}", arguments.join(" "));
    Ok(())
}

/// Deletes two of three volumes. The operator must change nothing until a user names the survivor.
///
/// # Errors
/// Fails if it acts earlier, or fully replicated data is lost.
pub(crate) async fn lose_majority(subject: &TestCluster) -> Result<()> {
    let started = Instant::now();
    let leader = subject.leader().await?;
    let pods = subject.members().await?;
    let survivor = pods.iter().find(|pod| pod.metadata.name.as_ref() != Some(&leader)).context("no follower")?;
    let name = survivor.metadata.name.clone().context("the Pod has no name")?;
    let address =
        survivor.status.as_ref().and_then(|status| status.pod_ip.clone()).context("the Pod has no address")?;
    let put = pb::PutRequest { key: "kept".into(), value: "by all".into(), ..Default::default() };
    Client::connect(&subject.url().await?).await?.kv.put(put).await?;
    reads(&format!("http://{address}:2379"), true).await?;

    let others = pods.iter().filter_map(|pod| pod.metadata.name.clone()).filter(|other| *other != name);
    for other in others {
        subject.claims.delete(&other, &DeleteParams::default()).await?;
        subject.kill_pod(&other).await?;
    }
    subject
        .until("to report quorum loss", BOUND, async |cluster| {
            let conditions = &cluster.status.as_ref()?.conditions;
            conditions.iter().any(|one| one.type_ == "Available" && one.reason == "QuorumLost").then_some(())
        })
        .await?;
    let remaining = subject.members().await?;
    let is_same = remaining.len() == 1 && remaining[0].metadata.uid == survivor.metadata.uid;
    ensure!(
        is_same,
        "Pods changed unexpectedly: {:?}",
        remaining.iter().map(|pod| &pod.metadata.name).collect::<Vec<_>>()
    );
    println!("{:>6.1} s  loss of two of three disks reported", started.elapsed().as_secs_f32());

    let requested_at = Instant::now();
    let recovered = subject.recover("save-what-is-left", &name).await?;
    ensure!(recovered == Phase::Succeeded, "the recovery is {recovered:?}");
    has(subject, 3).await?;
    reads(&subject.url().await?, false).await?;
    println!("{:>6.1} s  recovered to three members with one operation", requested_at.elapsed().as_secs_f32());
    Ok(())
}

/// Checks the key written before the failure.
pub(super) async fn reads(url: &str, serializable: bool) -> Result<()> {
    eventually("previously replicated key", async || {
        let range = pb::RangeRequest { key: "kept".into(), serializable, ..Default::default() };
        let response = Client::connect(url).await?.kv.range(range).await?.into_inner();
        ensure!(response.kvs.first().is_some_and(|kv| kv.value == "by all"), "{url}: {response:?}");
        Ok(())
    })
    .await
}

/// Checks that the API server itself rejects invalid specs.
///
/// # Errors
/// Fails if one is accepted.
pub(crate) async fn check_rejections(subject: &TestCluster) -> Result<()> {
    for (spec, word) in [
        (json!({ "version": env!("CARGO_PKG_VERSION"), "replicas": 2 }), "odd"),
        (json!({ "version": "latest" }), "version"),
        (json!({ "version": env!("CARGO_PKG_VERSION"), "storage": { "size": "1Mi" } }), "1Gi"),
    ] {
        let cluster = serde_json::from_value(json!({
            "apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveCluster", "metadata": { "name": "wrong" }, "spec": spec,
        }))?;
        let response = subject.clusters.create(&PostParams::default(), &cluster).await;
        let rejected = response.err().map(|error| error.to_string()).unwrap_or_default();
        ensure!(rejected.contains(word), "{spec}: {rejected:?}");
    }

    let minor: u32 = env!("CARGO_PKG_VERSION_MINOR").parse()?;
    let too_new = format!("{}.{}.0", env!("CARGO_PKG_VERSION_MAJOR"), minor + 2);
    for (change, word) in
        [(json!({ "storage": { "storageClassName": "other" } }), "class"), (json!({ "version": too_new }), "minor")]
    {
        let rejected = subject.change(change.clone()).await.err().map(|error| error.to_string()).unwrap_or_default();
        ensure!(rejected.contains(word), "{change}: {rejected:?}");
    }
    Ok(())
}
