//! Tests running members with corrupt, diverged or slow storage. The tests restart members as systemd or Kubernetes
//! would.

use std::{fs, os::unix::fs::FileExt, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually, wait_converged},
    corruption::tamper,
    process::{Kind, SlowDisk, metric, skip},
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

use super::{all_keys, fill, put};

const SCRUB: &str = "--scrub-interval=1s";

async fn filled(size: usize, flags: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::bootstrap(Kind::Conclave, size, flags).await?;
    fill(&cluster.client(0).await?, "k", 20_000, 0).await?;
    wait_converged(&cluster.urls()).await?;
    Ok(cluster)
}

/// Stops a member with its state in tables that no compaction will read.
async fn stop(cluster: &mut Cluster, n: usize) -> Result<()> {
    cluster.client(n).await?.maintenance.defragment(pb::DefragmentRequest {}).await?;
    cluster.wait_for_log(n, "compacted the whole store").await?;
    let mut server = cluster.members[n].server.take().context("the member is not running")?;
    tokio::task::spawn_blocking(move || server.stop()).await?.map(drop)
}

/// Corrupts the largest file of a directory in place.
fn corrupt(cluster: &Cluster, n: usize, dir: &str) -> Result<()> {
    let files = cluster.members[n].data_dir.join(dir).read_dir()?.flatten().map(|file| file.path());
    let written =
        files.filter(|file| file.ends_with("00000000.seg") || file.extension().is_some_and(|end| end == "sst"));
    let file = written.max_by_key(|file| file.metadata().map_or(0, |file| file.len())).context("no file found")?;
    Ok(fs::OpenOptions::new().write(true).open(file)?.write_all_at(b"not what was written", 100_000)?)
}

async fn reaches(cluster: &Cluster, n: usize, name: &str, min: f64) -> Result<()> {
    eventually(name, async || (metric(cluster.members[n].client, name)? >= min).then_some(()).context("too low")).await
}

async fn heals(cluster: &mut Cluster, n: usize, reason: &str) -> Result<()> {
    let words = cluster.members[n].server.take().context("the member is not running")?.final_log()?;
    ensure!(words.contains("data-damaged") && words.contains(reason), "{words}");
    cluster.start_member(n).await?;
    let output = fs::read_to_string(cluster.members[n].log.as_ref().context("no log file")?)?;
    ensure!(output.contains("has recovered") && !cluster.members[n].data_dir.join("kv.aside").exists(), "{output}");
    ensure!(all_keys(&cluster.client(n).await?, 0).await? == all_keys(&cluster.client(0).await?, 0).await?);
    wait_converged(&cluster.urls()).await.map(drop)
}

#[tokio::test]
async fn scrub_detects_corruption_and_repair_waits_for_a_spare_quorum() -> Result<()> {
    let mut cluster = filled(3, &[SCRUB]).await?;
    stop(&mut cluster, 1).await?;
    cluster.start_member(1).await?;
    // This loads all data into its cache.
    wait_converged(&cluster.urls()).await?;
    cluster.kill(2)?;
    cluster.leader().await?;
    reaches(&cluster, 1, "conclave_scrubs_total", metric(cluster.members[1].client, "conclave_scrubs_total")? + 2.0)
        .await?;
    corrupt(&cluster, 1, "kv")?;
    reaches(&cluster, 1, "conclave_data_damaged", 1.0).await?;
    put(&cluster.client(0).await?, "needs", "its vote", 0).await?;
    cluster.start_member(2).await?;
    heals(&mut cluster, 1, ".sst").await?;
    corrupt(&cluster, 2, "log")?;
    heals(&mut cluster, 2, ".seg").await
}

/// Its flags do not list the other members.
#[tokio::test]
async fn a_read_detects_corruption_in_a_member_that_joined_later() -> Result<()> {
    let mut cluster = filled(2, &[]).await?;
    let n = cluster.add(0, false).await?;
    cluster.has_started(0, n).await?;
    wait_converged(&cluster.urls()).await?;
    stop(&mut cluster, n).await?;
    corrupt(&cluster, n, "kv")?;
    cluster.start_member(n).await?;
    ensure!(cluster.client(n).await?.maintenance.hash(pb::HashRequest {}).await.is_err());
    heals(&mut cluster, n, "checksum").await
}

#[tokio::test]
async fn a_sole_member_reports_corruption_and_keeps_its_data() -> Result<()> {
    let mut cluster = filled(1, &[SCRUB]).await?;
    stop(&mut cluster, 0).await?;
    corrupt(&cluster, 0, "kv")?;
    cluster.start_member(0).await?;
    reaches(&cluster, 0, "conclave_data_damaged", 1.0).await?;
    ensure!(cluster.client(0).await?.maintenance.hash(pb::HashRequest {}).await.is_err());
    cluster.ended(0).await?;
    cluster.start_member(0).await?;
    cluster.wait_for_log(0, "cannot form a quorum to repair it").await?;
    put(&cluster.client(0).await?, "z", "still", 0).await.map(drop)
}

/// Starts a cluster in which one member has wrong data with valid checksums, as after a bit flip in memory.
async fn differing(size: usize, flags: &[&str]) -> Result<Cluster> {
    let mut cluster = filled(size, flags).await?;
    stop(&mut cluster, 1).await?;
    tamper(&cluster.members[1].data_dir, b"k000007")?;
    cluster.start_member(1).await?;
    let client = cluster.client(0).await?;
    put(&client, "k000006", "alike", 0).await?;
    reaches(&cluster, 1, "conclave_entries_compared_total", 1.0).await?;
    // If it is the leader, it may exit before responding.
    let _ = put(&client, "k000007", "replaces something else there", 0).await;
    Ok(cluster)
}

#[tokio::test]
async fn an_outvoted_member_repairs_itself() -> Result<()> {
    let mut cluster = differing(3, &[]).await?;
    heals(&mut cluster, 1, "the results of entries").await?;
    put(&cluster.client(1).await?, "no", "alarm", 0).await.map(drop)
}

#[tokio::test]
async fn divergence_raises_an_alarm_without_a_majority_or_self_repair() -> Result<()> {
    for (size, flag) in [(2, "--self-heal=true"), (3, "--self-heal=false")] {
        let cluster = differing(size, &[flag]).await?;
        let member_id = if size == 2 { 0 } else { cluster.id(0, "m2").await? };
        eventually("alarm", async || {
            let alarms =
                cluster.client(1).await?.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms;
            ensure!(alarms == [pb::AlarmMember { member_id, alarm: pb::AlarmType::Corrupt.into() }], "{alarms:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn slow_disk(cluster: &Cluster, n: usize, delay: Duration) -> Option<SlowDisk> {
    let server = cluster.members[n].server.as_ref().expect("the member is not running");
    SlowDisk::of(server, delay)
        .inspect_err(|reason| skip(&format!("no usable strace: slow disks are not tested ({reason:#})")))
        .ok()
}

/// `make availability` measures the delay and the impact on clients.
#[tokio::test]
async fn a_leader_with_a_slow_disk_transfers_leadership() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let (slow, writers) =
        (cluster.leader().await?, Writers::throttled(cluster.urls(), 6, "w", Duration::from_millis(20)));
    let Some(_disk) = slow_disk(&cluster, slow, Duration::from_millis(500)) else { return Ok(()) };
    reaches(&cluster, slow, "conclave_slow_disk_hand_overs_total", 1.0).await?;
    eventually("new leader", async || (cluster.leader().await? != slow).then_some(()).context("leader unchanged"))
        .await?;
    writers.more(100).await?;
    let (acknowledged, url) = (writers.stop()?, cluster.urls().remove((slow + 1) % 3));
    // The last writes may have been acknowledged by a member that is ahead of this one.
    eventually("replication of all writes", async || acknowledged.check(&url, "w/").await).await
}

/// A slow disk keeps the write slots occupied.
#[tokio::test]
async fn a_write_flood_does_not_block_other_clients_or_urgent_requests() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &["--max-writes=10"]).await?;
    let (flood, mut other) = (cluster.client(0).await?, cluster.client(0).await?);
    other.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await?;
    let Some(disk) = slow_disk(&cluster, 0, Duration::from_secs(60)) else { return Ok(()) };
    let mut puts = tokio::task::JoinSet::new();
    for (client, rejections) in [(&flood, 12), (&other, 18)] {
        for client in std::iter::repeat_n(client.clone(), 20) {
            puts.spawn(async move { put(&client, "a", 1, 0).await });
        }
        for _ in 0..rejections {
            let response = puts.join_next().await.context("no response")??;
            ensure!(format!("{response:?}").contains("too many requests"), "{response:?}");
        }
    }
    ensure!(other.keep_alive(7).await?.ttl > 0);
    let revoked = tokio::spawn(async move { other.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await });
    reaches(&cluster, 0, "etcd_server_proposals_pending", 11.0).await?;
    drop(disk);
    revoked.await??;
    puts.join_all().await.into_iter().try_for_each(|put| put.map(drop))
}
