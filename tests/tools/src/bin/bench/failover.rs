//! Measures the write gap after a leader is killed, and the time it takes to rejoin.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    cpu,
    one::PUT,
    sample::{Target, measure},
};

/// Interval between probes (open loop), and so the precision of a gap.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Probe timeout, longer than any election. Lost probes are ignored.
const LOST: Duration = Duration::from_secs(10);
/// etcd can need more than half a minute to replay its log on a small machine.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// Acknowledgements to wait for before and after the kill.
const STEADY: usize = 200;

/// When each acknowledged probe began and ended.
type Acks = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// Kills and restarts the leader. Returns the write gap in ms.
pub(super) async fn write_gap(cluster: &mut Cluster) -> Result<f64> {
    let leader = cluster.leader().await?;
    let gap = gap(cluster, leader).await?;
    rejoin(cluster, leader).await.map(|_| gap)
}

/// Kills the leader, and restarts it after two seconds with so many writes. Returns its time and CPU time in seconds
/// until it has applied them. The rate is fixed, so that both stores miss the same amount and neither is saturated.
pub(super) async fn catch_up(cluster: &mut Cluster, writes: u32) -> Result<(f64, f64)> {
    const OUTAGE_SECONDS: u32 = 2;
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    cluster.leader().await?;
    measure(&Target::all(cluster), PUT, Some((writes / OUTAGE_SECONDS).into()), OUTAGE_SECONDS)?;

    let milliseconds = rejoin(cluster, leader).await?;
    Ok((milliseconds / 1e3, cpu::threads_us(cluster.server(leader)?.pid(), "")? / 1e6))
}

async fn gap(cluster: &mut Cluster, leader: usize) -> Result<f64> {
    let acks = Acks::default();
    let mut survivors = Vec::new();
    for (_, member) in cluster.members.iter().enumerate().filter(|(n, _)| *n != leader) {
        survivors.push(Client::connect(&member.url()).await?);
    }
    let probes = tokio::spawn(probe(survivors, Arc::clone(&acks)));
    after(&acks, STEADY, None).await?;
    let killed = Instant::now();
    cluster.kill(leader)?;
    after(&acks, STEADY, Some(killed)).await?;
    probes.abort();
    let acks = acks.lock().expect("the lock is not poisoned").clone();
    let mut ended: Vec<_> = acks.iter().map(|(_, ended)| *ended).collect();
    ended.sort_unstable();
    let context = ended.windows(2).filter(|pair| pair[1] > killed);
    let max = context.map(|pair| pair[1] - pair[0]).max().context("writes went on")?;
    Ok(max.as_secs_f64() * 1_000.0)
}

async fn probe(survivors: Vec<Client>, acks: Acks) {
    let mut every = tokio::time::interval(PROBE_INTERVAL);
    let mut in_progress = tokio::task::JoinSet::new();
    for n in 0..u64::MAX {
        every.tick().await;
        while in_progress.try_join_next().is_some() {}
        let (mut client, acks) = (survivors[n as usize % survivors.len()].clone(), Arc::clone(&acks));
        in_progress.spawn(async move {
            let started = Instant::now();
            let put =
                pb::PutRequest { key: format!("probe/{}", n % 100).into(), value: "x".into(), ..Default::default() };
            if let Ok(Ok(_)) = tokio::time::timeout(LOST, client.kv.put(put)).await {
                acks.lock().expect("the lock is not poisoned").push((started, Instant::now()));
            }
        });
    }
}

/// Waits for `enough` acknowledged probes that started after `started`.
async fn after(acks: &Acks, enough: usize, started: Option<Instant>) -> Result<()> {
    eventually("acknowledged probes", async || {
        let acks = acks.lock().expect("the lock is not poisoned");
        let count = acks.iter().filter(|(at, _)| started.is_none_or(|started| *at > started)).count();
        ensure!(count >= enough, "{count} of {enough}");
        Ok(())
    })
    .await
}

async fn rejoin(cluster: &mut Cluster, n: usize) -> Result<f64> {
    let mut committed = 0;
    for url in cluster.urls() {
        let status = Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner();
        committed = status.raft_index.max(committed);
    }
    let url = cluster.members[n].url();
    let started = Instant::now();
    cluster.spawn(n)?;
    let mut ticker = tokio::time::interval(Duration::from_millis(2));
    let caught_up = async {
        loop {
            ticker.tick().await;
            let check =
                async { anyhow::Ok(Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?) };
            let Ok(Ok(status)) = tokio::time::timeout(LOST, check).await else { continue };
            if status.into_inner().raft_applied_index >= committed {
                return;
            }
        }
    };
    let server = cluster.members[n].server.as_ref().context("it was started")?;
    let late = || format!("{} does not catch up; its log:\n{}", server.kind.name(), server.log());
    tokio::time::timeout(REJOIN_TIMEOUT, caught_up).await.with_context(late)?;
    Ok(started.elapsed().as_secs_f64() * 1_000.0)
}
