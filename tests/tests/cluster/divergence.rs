//! A member whose data differs from the majority's although its checksums are valid.

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually, wait_converged},
    corruption::tamper,
    process::Kind,
};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};

/// Three members. Member 1 is stopped and holds a wrong value for the key `k`.
async fn tampered(flags: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, flags).await?;
    cluster.ctl(0, &["put", "k", "right"])?;
    cluster.ctl(0, &["put", "other", "v"])?;
    // After a compaction the hash covers the current value instead of its history.
    cluster.ctl(1, &["compaction", "3"])?;
    wait_converged(&cluster.urls()).await?;
    cluster.stop(1).await?;
    tamper(&cluster.members[1].data_dir, b"k")?;
    cluster.leader().await?;
    Ok(cluster)
}

async fn raise_corrupt(cluster: &Cluster, name: &str) -> Result<u64> {
    let member_id = cluster.id(0, name).await?;
    let alarm =
        pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: pb::AlarmType::Corrupt.into() };
    cluster.client(0).await?.maintenance.alarm(alarm).await?;
    Ok(member_id)
}

async fn is_fenced(cluster: &Cluster) -> Result<()> {
    let get = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let read = eventually("connection", async || cluster.client(1).await).await?.kv.range(get).await;
    ensure!(read.as_ref().is_err_and(|error| error.message().contains("differs from the majority")), "{read:?}");
    Ok(())
}

#[tokio::test]
async fn the_hash_check_makes_an_outvoted_member_repair_itself() -> Result<()> {
    let mut cluster = tampered(&["--corrupt-check-time=1s"]).await?;
    cluster.spawn(1)?;
    let (_, log) = cluster.ended(1).await?;
    ensure!(log.contains("data-damaged"), "{log}");
    // A linearizable read waits until this member has applied the clearing of the alarm.
    cluster.table(0).await?;
    cluster.ctl(0, &["put", "no", "alarm"])?;
    cluster.start_member(1).await?;
    ensure!(cluster.ctl(1, &["get", "k"])?.contains("right"));
    Ok(())
}

#[tokio::test]
async fn the_fence_ends_streams_and_outlasts_the_alarm_and_a_restart() -> Result<()> {
    let mut cluster = tampered(&["--self-heal=false"]).await?;
    cluster.start_member(1).await?;
    let mut watch = cluster.client(1).await?.watch.watch(tokio_stream::pending()).await?.into_inner();
    raise_corrupt(&cluster, "m2").await?;
    let ended = conclave_tests::client::in_time("the end of the watch", watch.message()).await?;
    ensure!(ended.is_err_and(|error| error.code() == tonic::Code::Unavailable));
    is_fenced(&cluster).await?;
    // The member stops serving first, and then persists the fence.
    let marker = cluster.members[1].data_dir.join("kv/diverged");
    eventually("marker file", async || Ok(std::fs::metadata(&marker)?)).await?;
    cluster.ctl(0, &["alarm", "disarm"])?;
    cluster.ctl(0, &["put", "k", "newer"])?;
    cluster.kill(1)?;
    cluster.spawn(1)?;
    is_fenced(&cluster).await?;
    cluster.ctl(0, &["put", "k", "newest"]).map(drop)
}

#[tokio::test]
async fn the_continuous_comparison_fences_too() -> Result<()> {
    let mut cluster = tampered(&["--self-heal=false"]).await?;
    cluster.start_member(1).await?;
    cluster.ctl(0, &["put", "k", "newer"])?;
    eventually("fence", async || is_fenced(&cluster).await).await
}

#[tokio::test]
async fn a_false_alarm_discards_nothing_and_is_cleared_with_its_member() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &["--strict-reconfig-check=false", "--bcrypt-cost=4"]).await?;
    cluster.ctl(0, &["put", "k", "right"])?;
    let id = raise_corrupt(&cluster, "m3").await?;
    cluster.wait_for_log(2, "keys match the majority").await?;
    ensure!(cluster.ctl(2, &["get", "k"])?.contains("right"));
    for command in [
        &["user", "add", "root:pw"][..],
        &["auth", "enable"],
        &["--user=root:pw", "member", "remove", &format!("{id:x}")],
    ] {
        cluster.ctl(0, command)?;
    }
    eventually("write", async || cluster.ctl(0, &["--user=root:pw", "put", "k", "newer"]).map(drop)).await
}
