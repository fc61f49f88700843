//! The cluster's storage quota overrides every member's flag, and stays with the data.

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, metric},
};
use conclave_wire::etcdserverpb as pb;

/// Checks that the member enforces and reports the quota of 1 GiB. Its own flag would refuse any put.
async fn uses_cluster_quota(cluster: &Cluster, member: usize) -> Result<()> {
    eventually("read", async || cluster.ctl(member, &["get", "k"])).await?;
    cluster.ctl(member, &["put", "k", "v"])?;
    let status = cluster.client(member).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner();
    ensure!(status.db_size_quota == 1 << 30, "{status:?}");
    ensure!(metric(cluster.members[member].client, "etcd_server_quota_backend_bytes")? == f64::from(1 << 30));
    Ok(())
}

#[tokio::test]
async fn the_storage_quota_survives_restarts_snapshots_and_restores() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &["--quota-backend-bytes=1"]).await?;
    ensure!(cluster.run_conclavectl(0, &["quota", "storage"])?.contains("unset"));
    ensure!(cluster.rejected(0, &["put", "k", "v"])?.contains("space exceeded"));
    cluster.run_conclavectl(0, &["quota", "storage", "1GiB"])?;
    cluster.ctl(0, &["alarm", "disarm"])?;
    uses_cluster_quota(&cluster, 0).await?;
    for (size, error) in
        [("8", "would stop writes"), ("unset", "would stop writes"), ("0", "ambiguous"), ("8GB", "GiB")]
    {
        let refused = cluster.run_conclavectl(0, &["quota", "storage", size]);
        ensure!(refused.as_ref().is_err_and(|found| found.to_string().contains(error)), "{size}: {refused:?}");
    }

    let backup = cluster.dir().join("backup").display().to_string();
    cluster.run_conclavectl(0, &["snapshot", "save", &backup])?;
    cluster.kill(0)?;
    let member = &cluster.members[0];
    std::fs::remove_dir_all(&member.data_dir)?;
    let data_dir = format!("--data-dir={}", member.data_dir.display());
    let initial = format!("--initial-cluster={}", cluster.initial_cluster([0]));
    let peer_url = format!("--initial-advertise-peer-urls={}", member.peer_url());
    cluster.run_conclavectl(0, &["snapshot", "restore", &backup, "--name=m1", &data_dir, &initial, &peer_url])?;
    cluster.start_member(0).await?;
    uses_cluster_quota(&cluster, 0).await?;

    // A restored log lacks its beginning, so a new member needs a snapshot.
    let replica = cluster.plan_read_replica(0).await?;
    cluster.spawn(replica)?;
    cluster.wait_for_log(replica, "installed snapshot").await?;
    uses_cluster_quota(&cluster, replica).await?;

    cluster.run_conclavectl(replica, &["quota", "storage", "unlimited"])?;
    ensure!(cluster.run_conclavectl(0, &["quota", "storage", "-w", "json"])?.trim() == r#"{"storage_bytes":-1}"#);
    cluster.run_conclavectl(0, &["quota", "storage", "unset", "--force"])?;
    ensure!(cluster.rejected(0, &["put", "k", "v"])?.contains("space exceeded"));
    Ok(())
}
