//! `Ready` must mean that any node may fail, whatever the cluster has been through.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_operator::observe::node_of;
use serde_json::json;

use super::{Release, holders::Holders, writer::Writer};
use crate::{pauses::Step, scenarios::connect_node, test_cluster::BOUND};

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
    writer.end_step(Step::Planned, "a long drain").await?;

    release.empty_volume("orders-1", state)?;
    release.kubectl("delete pod orders-1")?;
    release.kubectl("wait pvc/orders-1 --for=delete --timeout=3m")?;
    ensure_spread(release, [1, 1, 1]).await.context("after a lost volume")?;
    writer.end_step(Step::Failure, "a lost volume").await?;

    for (replicas, spread) in [(5, [1, 2, 2]), (3, [1, 1, 1])] {
        values["replicas"] = replicas.into();
        release.install(&values).await?;
        ensure_spread(release, spread).await.with_context(|| format!("after scaling to {replicas}"))?;
        writer.end_step(Step::Planned, &format!("scaling to {replicas}")).await?;
    }

    cut_each_node(release, &writer, "orders-client").await?;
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
pub(super) async fn cut_each_node(release: &Release, writer: &Writer, secret: &str) -> Result<()> {
    let certificate = ["--cert=/tls/tls.crt", "--key=/tls/tls.key"];
    for cut in NODES {
        let others: Vec<_> = NODES.into_iter().filter(|node| *node != cut).collect();
        let holders = Holders::start(release, &others, HOLDERS_PER_NODE, Some(secret), &certificate).await?;
        release.kubectl("wait pods --all --for=condition=Ready --timeout=3m")?;

        connect_node(cut, "down")?;
        let outcome = watch_holders(&holders).await;
        connect_node(cut, "up")?;
        outcome.with_context(|| format!("while {cut} was cut off"))?;

        release.kubectl("wait nodes,pods --all --for=condition=Ready --timeout=3m")?;
        holders.finish().await?;
        println!("        {} holders kept their locks without {cut}", 2 * HOLDERS_PER_NODE);
        writer.end_step(Step::NodeCut, &format!("{cut} is cut off")).await?;
    }
    Ok(())
}

async fn watch_holders(holders: &Holders<'_>) -> Result<()> {
    let mut ticker = tokio::time::interval(CUT / 5);
    let started = ticker.tick().await;
    while ticker.tick().await < started + CUT {
        holders.ensure_running()?;
    }
    Ok(())
}
