//! A read replica with wrong data, a low quota or an alarm affects only itself.

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    corruption::tamper,
    process::Kind,
};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};

const VOTER: usize = 0;

async fn add_replica(cluster: &mut Cluster, flags: &[&str]) -> Result<usize> {
    let replica = cluster.plan_read_replica(VOTER).await?;
    cluster.members[replica].flags.extend(flags.iter().map(ToString::to_string));
    cluster.spawn(replica)?;
    eventually("read on the replica", async || cluster.ctl(replica, &["get", "k"])).await?;
    Ok(replica)
}

async fn wait_until_fenced(cluster: &Cluster, member: usize) -> Result<()> {
    eventually("fence", async || {
        let get = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let read = cluster.client(member).await?.kv.range(get).await;
        ensure!(read.as_ref().is_err_and(|error| error.message().contains("differs from the majority")), "{read:?}");
        Ok(())
    })
    .await
}

/// Gives the replicas the same wrong value for `k`, and starts them again.
async fn tamper_with(cluster: &mut Cluster, replicas: &[usize]) -> Result<()> {
    cluster.wait_converged().await?;
    for &replica in replicas {
        cluster.stop(replica).await?;
        tamper(&cluster.members[replica].data_dir, b"k")?;
    }
    replicas.iter().try_for_each(|replica| cluster.spawn(*replica))
}

#[tokio::test]
async fn wrong_replicas_are_repaired_or_fenced_while_the_voter_keeps_writing() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &["--corrupt-check-time=500ms"]).await?;
    // After a compaction the hash covers the current value instead of its history.
    for command in [&["put", "k", "right"][..], &["put", "other", "v"], &["compaction", "3"]] {
        cluster.ctl(VOTER, command)?;
    }
    let repaired = add_replica(&mut cluster, &[]).await?;
    let fenced = add_replica(&mut cluster, &["--self-heal=false"]).await?;

    tamper_with(&mut cluster, &[repaired, fenced]).await?;
    wait_until_fenced(&cluster, fenced).await?;
    cluster.ctl(VOTER, &["put", "no", "alarm"])?;
    cluster.kill(fenced)?;
    ensure!(cluster.ended(repaired).await?.1.contains("data-damaged"));
    cluster.spawn(repaired)?;
    ensure!(eventually("repair", async || cluster.ctl(repaired, &["get", "k"])).await?.contains("right"));

    // This store came from a snapshot. Its fence must outlast a restart, with no voter left to renew it.
    cluster.members[repaired].flags.push("--self-heal=false".to_owned());
    tamper_with(&mut cluster, &[repaired]).await?;
    let marker = cluster.members[repaired].data_dir.join("kv/diverged");
    eventually("marker file", async || Ok(std::fs::metadata(&marker)?)).await?;
    cluster.kill(VOTER)?;
    cluster.kill(repaired)?;
    cluster.members[repaired].flags.pop();
    cluster.spawn(repaired)?;
    cluster.wait_for_log(repaired, "keeping the store").await?;
    wait_until_fenced(&cluster, repaired).await?;

    cluster.spawn(VOTER)?;
    ensure!(cluster.ended(repaired).await?.1.contains("data-damaged"), "it gives up its store once a quorum is back");
    Ok(())
}

#[tokio::test]
async fn a_replicas_quota_and_alarms_do_not_stop_the_voter() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let replica = add_replica(&mut cluster, &["--quota-backend-bytes=1"]).await?;
    ensure!(cluster.rejected(replica, &["put", "k", "v"])?.contains("space exceeded"));
    cluster.ctl(VOTER, &["put", "k", "v"])?;

    let member_id = cluster.has_started(VOTER, replica).await?;
    for kind in [pb::AlarmType::Corrupt, pb::AlarmType::Nospace] {
        let alarm = pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: kind.into() };
        cluster.client(VOTER).await?.maintenance.alarm(alarm).await?;
    }
    eventually("write", async || cluster.ctl(VOTER, &["put", "k", "newer"])).await?;
    ensure!(cluster.ctl(replica, &["get", "k"])?.contains("newer"));
    Ok(())
}

#[tokio::test]
async fn a_sole_voter_keeps_a_damaged_store_that_no_replica_can_repair() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    add_replica(&mut cluster, &[]).await?;
    cluster.stop(VOTER).await?;
    let data_dir = cluster.members[VOTER].data_dir.clone();
    std::fs::remove_file(data_dir.join("kv/CURRENT"))?;

    cluster.spawn(VOTER)?;
    let (_, log) = cluster.ended(VOTER).await?;
    ensure!(log.contains("CURRENT is missing") && !data_dir.join("kv.aside").exists(), "{log}");
    Ok(())
}
