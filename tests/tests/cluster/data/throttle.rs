//! The rate limits for background work, and their metric.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, metric},
};
use conclave_wire::etcdserverpb as pb;

use super::put;

const LOW_RATES: [&str; 3] =
    ["--recovery-bytes-per-second=1048576", "--background-bytes-per-second=1048576", "--lease-expiry-per-second=2"];

fn waited(cluster: &Cluster, class: &str) -> Result<f64> {
    metric(cluster.members[0].client, &format!("conclave_throttle_wait_seconds_total{{class=\"{class}\"}}"))
}

/// Starts a member with 1.5 MB of data, and copies that to a learner.
async fn with_learner(flags: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, flags).await?;
    for key in ["a", "b", "c"] {
        put(&cluster.client(0).await?, key, "v".repeat(500_000), 0).await?;
    }
    // After a restart, old entries are read from disk.
    let mut server = cluster.members[0].server.take().context("the member runs")?;
    tokio::task::spawn_blocking(move || server.stop()).await??;
    cluster.start_member(0).await?;
    let learner = cluster.add(0, true).await?;
    eventually("the last key on the learner", async || {
        let request = pb::RangeRequest { key: "c".into(), serializable: true, ..Default::default() };
        cluster.client(learner).await?.kv.range(request).await?.into_inner().kvs.pop().context("not copied yet")
    })
    .await?;
    Ok(cluster)
}

#[tokio::test]
async fn recovery_is_unthrottled_by_default() -> Result<()> {
    ensure!(waited(&with_learner(&[]).await?, "recovery")? == 0.0);
    Ok(())
}

/// Each job's first charge exceeds the burst, so it is delayed however slow the machine is.
#[tokio::test]
async fn throttled_jobs_finish_and_report_their_delay() -> Result<()> {
    let cluster = with_learner(&LOW_RATES).await?;
    ensure!(waited(&cluster, "recovery")? > 0.0);

    let (mut client, before) = (cluster.client(0).await?, waited(&cluster, "background")?);
    let mut backup = client.maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    while backup.message().await?.is_some() {}
    ensure!(waited(&cluster, "background")? > before);

    for id in 1..=5 {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 2 }).await?;
    }
    eventually("all leases expire", async || {
        (metric(cluster.members[0].client, "conclave_leases")? == 0.0).then_some(()).context("some are left")
    })
    .await?;
    ensure!(waited(&cluster, "lease_expiry")? > 0.0);
    Ok(())
}
