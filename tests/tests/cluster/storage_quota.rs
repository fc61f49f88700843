//! The cluster's storage quota overrides every member's flag, and stays with the data. Its alarm ends once space has
//! returned.

use anyhow::{Result, bail, ensure};
use conclave_client::{Client, Keys};
use conclave_tests::{
    client::TIMEOUT,
    cluster::{Cluster, eventually},
    process::{Kind, metric},
    zookeeper::{
        Session,
        request::{self, Request},
        start_member,
    },
};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use conclave_zookeeper::codec::Opcode;

const SELF_DISARMING: [&str; 2] = ["--quota-backend-bytes=4194304", "--auto-compaction-retention=3s"];
/// Sixteen of these fill the quota, which even a busy machine does between two compactions.
const VALUE_BYTES: usize = 256 << 10;
const MAX_WRITES: usize = 200;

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

/// Writes incompressible values under the keys that `key` returns, until the quota refuses one.
async fn fill(client: &Client, key: impl Fn(usize) -> String) -> Result<()> {
    for number in 0..MAX_WRITES {
        match client.put(key(number), noise()).await {
            Err(error) if error.to_string().contains("database space exceeded") => return Ok(()),
            outcome => outcome?,
        };
    }
    bail!("the quota refused no write")
}

fn noise() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::fill(&mut value[..]);
    value
}

async fn wait_for_alarms(client: &Client, expected: &[(u64, i32)]) -> Result<()> {
    eventually("the alarm's end", async || {
        let alarms: Vec<_> =
            client.admin().alarms().await?.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
        ensure!(alarms == expected, "{alarms:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_waiting_candidate_leads_once_compaction_has_freed_the_space_of_a_burst() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &SELF_DISARMING).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    let client = cluster.root(follower).await?;
    fill(&client, |_| "burst".to_owned()).await?;
    ensure!(!client.admin().alarms().await?.is_empty());

    let latch = client.leader_latch("election", "candidate");
    tokio::time::timeout(TIMEOUT, latch.run(|_| async { Ok(()) })).await??;
    wait_for_alarms(&client, &[]).await
}

#[tokio::test]
async fn the_leader_disarms_for_a_stopped_member_and_keeps_other_alarms() -> Result<()> {
    const NOSPACE: i32 = pb::AlarmType::Nospace as i32;
    const OTHER_TYPE: i32 = 7;

    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &SELF_DISARMING).await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    fill(&cluster.root(follower).await?, |number| format!("burst/{number}")).await?;

    let leader_id = cluster.status(leader).await?.header.unwrap_or_default().member_id;
    let by_hand = [(0, NOSPACE), (leader_id, OTHER_TYPE)];
    for (member_id, alarm) in by_hand {
        let raise = pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm };
        cluster.client(leader).await?.maintenance.alarm(raise).await?;
    }
    cluster.kill(follower)?;

    let client = cluster.root(leader).await?;
    client.delete(&Keys::prefix("burst/")).await?;
    wait_for_alarms(&client, &by_hand).await
}

#[tokio::test]
async fn deleting_znodes_ends_the_alarm() -> Result<()> {
    let (server, address) = start_member(&SELF_DISARMING[..1]).await?;
    let mut session = Session::open(address).await?;
    let mut created = 0;
    while created < MAX_WRITES && session.call(&request::create(&format!("/{created}"), &noise(), 0)).await?.code == 0 {
        created += 1;
    }

    let client = conclave_client::Options::new([server.url()]).connect().await?;
    ensure!(!client.admin().alarms().await?.is_empty());
    for number in 0..created {
        session.succeed(&Request::new(Opcode::Delete, |out| out.string(&format!("/{number}")).i32(-1))).await?;
    }
    wait_for_alarms(&client, &[]).await
}
