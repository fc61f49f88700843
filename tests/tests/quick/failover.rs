//! Writes and leases survive when a leader stops or crashes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::Kind,
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

const WRITERS: usize = 16;
/// Limit for shutdown, tripled for a busy machine.
const END: Duration = Duration::from_millis(3 * 1_500);

async fn status(cluster: &Cluster, n: usize) -> Result<pb::StatusResponse> {
    let mut client = Client::connect(&cluster.members[n].url()).await?;
    Ok(client.maintenance.status(pb::StatusRequest {}).await?.into_inner())
}

#[tokio::test]
async fn a_stopping_leader_transfers_leadership() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 22)?;
    for _ in 0..3 {
        let leader = cluster.leader().await?;
        let others = (0..3).filter(|n| *n != leader).map(|n| cluster.members[n].url());
        let writers = Writers::start(others.collect(), WRITERS, "w");
        writers.more(200).await?;
        let term = status(&cluster, leader).await?.raft_term;
        let mut server = cluster.members[leader].server.take().context("the member is not running")?;
        let started = Instant::now();
        let stopping = std::thread::spawn(move || server.stop().map(|ended| (ended, started.elapsed(), server)));
        eventually("leader in the next term", async || {
            let status = status(&cluster, (leader + 1) % 3).await?;
            ensure!(status.raft_term > term && status.leader != 0, "{status:?}");
            Ok(())
        })
        .await?;
        let elected = started.elapsed();
        let (ended, end, server) = stopping.join().expect("stopping does not panic")?;
        assert!(ended.success(), "{ended}");
        // The next term began while the old leader was still serving, so its exit did not cause the election.
        server.wait_for_log(r#""handed-over":true"#).await?;
        drop(server);
        assert!(end < END, "exit after {end:?}");
        assert_eq!(status(&cluster, (leader + 1) % 3).await?.raft_term, term + 1, "expected exactly one election");
        writers.more(200).await?;
        let acknowledged = writers.stop()?;
        println!("new leader after {elected:?}, exit after {end:?}, longest gap {:?}", acknowledged.longest_gap);
        cluster.start_members(&[leader])?;
        cluster.wait_converged().await?;
        acknowledged.check(&cluster.members[leader].url(), "w/").await?;
    }
    Ok(())
}

/// A lease renewed through a follower survives the leader; an unrenewed one expires.
#[tokio::test]
async fn leases_outlive_leaders() -> Result<()> {
    const TTL: i64 = 3;
    let mut cluster = Cluster::start(Kind::Conclave, 3, 23)?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let mut at = Client::connect(&cluster.members[follower].url()).await?;
    for id in [7, 8] {
        at.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await?;
        let put = pb::PutRequest { key: format!("leased-{id}").into(), lease: id, ..Default::default() };
        at.kv.put(put).await?;
    }
    let renewed_at = Instant::now();
    let renewed = at.keep_alive(7).await?;
    assert_eq!((renewed.id, renewed.ttl), (7, TTL));
    assert_eq!(at.keep_alive(9).await?.ttl, 0, "there is no such lease");
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let remaining = at.lease.lease_time_to_live(request).await?.into_inner();
    let min_ttl = TTL - 1 - i64::try_from(renewed_at.elapsed().as_secs())?;
    assert!((min_ttl..=TTL).contains(&remaining.ttl) && remaining.granted_ttl == TTL, "{remaining:?}");
    assert_eq!(remaining.keys, ["leased-7"]);
    cluster.kill(leader)?;
    let started = Instant::now();
    let exists = async |client: &mut Client, key: &str| -> Result<bool> {
        let get = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        Ok(client.kv.range(get).await?.into_inner().count == 1)
    };
    let mut gone = None;
    // Renew periodically, as a client would.
    let mut renewals = tokio::time::interval(Duration::from_millis(200));
    while started.elapsed() < Duration::from_secs(3 * TTL as u64 + 4) {
        assert_eq!(at.keep_alive(7).await?.ttl, TTL, "{:?}", started.elapsed());
        if gone.is_none() && !exists(&mut at, "leased-8").await? {
            gone = Some(started.elapsed());
        }
        renewals.tick().await;
    }
    let gone = gone.context("the unrenewed lease did not expire")?;
    assert!(gone > Duration::from_secs(TTL as u64 - 1), "{gone:?}");
    assert!(exists(&mut at, "leased-7").await?);
    Ok(())
}

#[tokio::test]
async fn acknowledged_writes_survive_leader_crashes() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 2)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    for round in 0..3 {
        writers.more(300).await?;
        let leader = cluster.leader().await?;
        cluster.kill(leader)?;
        writers.more(300).await?;
        assert_ne!(cluster.leader().await?, leader, "round {round}");
        cluster.start_members(&[leader])?;
    }
    writers.more(300).await?;
    let acknowledged = writers.stop()?;
    let revision = cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    println!(
        "{} writes acknowledged at revision {revision}, longest gap {:?}",
        acknowledged.values.len(),
        acknowledged.longest_gap
    );
    Ok(())
}

/// Kills all members together, as in a power failure.
#[tokio::test]
async fn acknowledged_writes_survive_a_crash_of_all_members() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 3)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(500).await?;
    (0..3).try_for_each(|n| cluster.kill(n))?;
    cluster.start_members(&[0, 1, 2])?;
    writers.more(100).await?;
    let acknowledged = writers.stop()?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    Ok(())
}
