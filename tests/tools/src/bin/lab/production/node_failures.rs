//! `Ready` must mean that any node may fail, whatever the cluster has been through.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_operator::observe::node_of;
use serde_json::{Value, json};

use super::{Release, release::EXAMPLE_IMAGE, writer::Writer};
use crate::{scenarios::connect_node, test_cluster::BOUND};

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The Service picks a member at random, so a cut hits about a third of the holders.
const HOLDERS_PER_NODE: usize = 5;
/// More than twice the default TTL of a lock.
const CUT: Duration = Duration::from_secs(25);

pub(super) async fn after_maintenance(release: &Release, state: &Path) -> Result<()> {
    let mut values = json!({ "repair": { "silentSeconds": 120 } });
    release.install(&values).await?;
    let writer = Writer::start(release.target()).await?;
    let disks = release.disks()?;

    release.kubectl("drain n3 --timeout=3m")?;
    release
        .cluster
        .until("to wait for the drained node", 2 * BOUND, async |cluster| {
            cluster.status.as_ref()?.summary.as_ref()?.contains("would share a node or zone").then_some(())
        })
        .await?;
    release.kubectl("uncordon n3")?;
    ensure_spread(release, [1, 1, 1]).await.context("after a drain")?;
    ensure!(release.disks()? == disks, "the drained member was replaced");

    release.empty_volume("orders-1", state)?;
    release.kubectl("delete pod orders-1")?;
    release.kubectl("wait pvc/orders-1 --for=delete --timeout=3m")?;
    ensure_spread(release, [1, 1, 1]).await.context("after a lost volume")?;

    for (replicas, spread) in [(5, [1, 2, 2]), (3, [1, 1, 1])] {
        values["replicas"] = replicas.into();
        release.install(&values).await?;
        ensure_spread(release, spread).await.with_context(|| format!("after scaling to {replicas}"))?;
    }

    cut_each_node(release, "orders-client").await?;
    ensure_spread(release, [1, 1, 1]).await?;
    writer.finish().await
}

/// Waits for `Ready`, and checks the sorted numbers of members on each node.
async fn ensure_spread(release: &Release, expected: [usize; 3]) -> Result<()> {
    release.reports("Serving").await?;
    let pods = release.cluster.members().await?;
    let mut counts = NODES.map(|node| pods.iter().filter(|pod| node_of(pod) == Some(node)).count());
    counts.sort_unstable();
    ensure!(counts == expected, "the nodes have {counts:?} members");
    Ok(())
}

/// Cuts off each node in turn. The lock holders on the others know only the Service, and must keep running. `secret`
/// holds their certificate.
pub(super) async fn cut_each_node(release: &Release, secret: &str) -> Result<()> {
    for cut in NODES {
        for node in NODES.into_iter().filter(|node| *node != cut) {
            release.apply("Pod", &format!("holders-{node}"), holders(release, node, secret))?;
        }
        let list_locks = format!(
            "exec service/{} --container=conclave -- conclavectl get held/ --prefix --keys-only",
            release.cluster.name
        );
        let locks =
            release.await_output(&list_locks, |keys| keys.split_whitespace().count() == 2 * HOLDERS_PER_NODE).await?;
        release.kubectl("wait pods --all --for=condition=Ready --timeout=3m")?;

        connect_node(cut, "down")?;
        let outcome = watch_holders(release).await;
        connect_node(cut, "up")?;
        outcome.with_context(|| format!("while {cut} was cut off"))?;

        release.kubectl("wait nodes,pods --all --for=condition=Ready --timeout=3m")?;
        release.await_output(&list_locks, |keys| keys == locks).await?;
        ensure_holders_run(release)?;
        println!("        {} holders kept their locks without {cut}", 2 * HOLDERS_PER_NODE);
        release.kubectl("delete pods --selector=app=holders")?;
    }
    Ok(())
}

async fn watch_holders(release: &Release) -> Result<()> {
    let mut ticker = tokio::time::interval(CUT / 5);
    let started = ticker.tick().await;
    while ticker.tick().await < started + CUT {
        ensure_holders_run(release)?;
    }
    Ok(())
}

fn ensure_holders_run(release: &Release) -> Result<()> {
    let exits = release.kubectl("get pods --selector=app=holders --output=jsonpath={..terminated.exitCode}")?;
    let logs = || release.kubectl("logs --selector=app=holders --all-containers --prefix --timestamps");
    ensure!(exits.is_empty(), "holders exited with {exits}:\n{}", logs()?);
    Ok(())
}

/// Returns a Pod in which each container runs a program under a lock of its own.
fn holders(release: &Release, node: &str, secret: &str) -> Value {
    let endpoint = format!("--endpoints=https://{}.{}.svc:2379", release.cluster.name, release.namespace);
    let container = |number| {
        json!({
            "name": format!("holder-{number}"), "image": EXAMPLE_IMAGE,
            "command": ["conclavectl", endpoint, "--cacert=/tls/ca.crt", "--cert=/tls/tls.crt", "--key=/tls/tls.key"],
            "args": ["lock", format!("held/{node}-{number}"), "--", "sleep", "3600"],
            "resources": { "requests": { "cpu": "50m" } },
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
            "volumeMounts": [{ "name": "tls", "mountPath": "/tls" }],
        })
    };
    let containers: Vec<_> = (0..HOLDERS_PER_NODE).map(container).collect();
    json!({
        "metadata": { "labels": { "app": "holders" } },
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "containers": containers,
            "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
            "volumes": [{ "name": "tls", "secret": { "secretName": secret } }],
        },
    })
}
