//! Measures the client impact of faults in a three-member cluster, against target limits.
//!
//! A gap is the longest time without an acknowledged write. [`WRITERS`] clients write [`RATE`] times per second in
//! total and fail over on errors. Timers are the defaults.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, SlowDisk, peak_memory_mb},
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;

use super::{
    background::{fill, wait_one_period},
    changes::moves,
    impact::{OPEN, Traffic},
    rank,
    report::{Column, Report},
    sample::{Target, measure},
    storms::Storm,
};

const WRITERS: u32 = 20;
const RATE: f64 = 1_000.0;
const READERS: usize = 16;
/// Acknowledged writes around each event.
const STEADY: usize = 500;
/// Seconds until a storm peaks.
const STORM_RISES: u32 = 5;
const VALUE: usize = 1_024;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Number of leader kills, of follower kills and of leadership transfers.
    #[arg(long, default_value_t = 50)]
    times: usize,
    /// Seconds per p99 measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// Store size when all members are killed together, in megabytes.
    #[arg(long, default_value_t = 1_024)]
    state_mb: u64,
    /// Run only this group of scenarios.
    #[arg(long, value_parser = ["kills", "degraded", "storms"])]
    only: Option<String>,
}

pub(super) async fn report(plan: &Plan) -> Result<()> {
    ensure!(plan.times > 0, "--times must be at least 1");
    let mut report = Report::default();
    let column = report.add_column("Conclave");

    let is_chosen = |name| plan.only.as_ref().is_none_or(|only| only == name);
    if is_chosen("kills") {
        leaders_killed(plan, column).await?;
        moves(Kind::Conclave, plan.times, Some(300.0), column).await?;
        followers_killed(plan, column).await?;
        all_killed(plan, column).await?;
    }
    if is_chosen("degraded") {
        with_disk_faults(plan, column).await?;
    }
    if is_chosen("storms") {
        storms(plan, column).await?;
    }
    report.finish("availability")
}

async fn leaders_killed(plan: &Plan, column: &mut Column) -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let pause = Duration::from_secs(1).mul_f64(f64::from(WRITERS) / RATE);
    let writers = Writers::throttled(cluster.urls(), WRITERS as usize, "w", pause);
    let mut gaps = Vec::new();
    for _ in 0..plan.times {
        writers.more(STEADY).await?;
        let leader = cluster.leader().await?;
        let _ = writers.gap();
        cluster.kill(leader)?;
        writers.more(STEADY).await?;
        gaps.push(writers.gap().as_secs_f64() * 1e3);
        cluster.start_members(&[leader])?;
        cluster.caught_up().await?;
    }
    let acknowledged = writers.stop()?;
    for url in cluster.urls() {
        cluster.caught_up().await?;
        acknowledged.check(&url, "w/").await?;
    }
    column.add_limited("the leader is killed: write gap, median, ms", rank(&mut gaps, 0.5), 1_300.0);
    column.add_limited("the leader is killed: write gap, p99, ms", rank(&mut gaps, 0.99), 2_000.0);
    Ok(())
}

/// State shared by the readers.
#[derive(Debug, Default)]
struct Reads {
    stop: AtomicBool,
    done: AtomicU64,
    /// Reads that also failed on a second member.
    failed: AtomicU64,
}

/// Sends linearizable reads in a loop. Retries a failed read once, on the next member.
async fn read(urls: Vec<String>, mut at: usize, reads: Arc<Reads>) -> Result<()> {
    let mut client = Client::connect(&urls[at % urls.len()]).await?;
    while !reads.stop.load(SeqCst) {
        let get = || pb::RangeRequest { key: "w/0".into(), ..Default::default() };
        if client.kv.range(get()).await.is_err() {
            at += 1;
            client = Client::connect(&urls[at % urls.len()]).await?;
            reads.failed.fetch_add(u64::from(client.kv.range(get()).await.is_err()), Relaxed);
        }
        reads.done.fetch_add(1, Relaxed);
    }
    Ok(())
}

async fn followers_killed(plan: &Plan, column: &mut Column) -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let reads = Arc::<Reads>::default();
    let urls = cluster.urls();
    let mut readers: JoinSet<_> = (0..READERS).map(|at| read(urls.clone(), at, Arc::clone(&reads))).collect();
    for n in 0..plan.times {
        let follower = (cluster.leader().await? + 1 + n % 2) % 3;
        cluster.kill(follower)?;
        let enough = reads.done.load(Relaxed) + STEADY as u64;
        eventually("progress of the readers", async || {
            let done = reads.done.load(Relaxed);
            ensure!(done >= enough, "{done} of {enough}");
            Ok(())
        })
        .await?;
        cluster.start_members(&[follower])?;
        cluster.caught_up().await?;
    }
    reads.stop.store(true, SeqCst);
    while let Some(reader) = readers.join_next().await {
        reader??;
    }
    let (done, failed) = (reads.done.load(Relaxed), reads.failed.load(Relaxed));
    eprintln!("{} followers killed: {failed} of {done} linearizable reads failed twice", plan.times);
    column.add_limited("a follower is killed: linearizable reads that fail twice", failed as f64, 0.0);
    Ok(())
}

async fn term(url: &str) -> Result<u64> {
    Ok(Client::connect(url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner().raft_term)
}

/// Returns the p99 of puts to all members except `faulty`, in ms.
fn p99_without(cluster: &Cluster, faulty: usize, plan: &Plan) -> Result<f64> {
    let healthy = cluster.members.iter().enumerate().filter(|(n, _)| *n != faulty);
    let servers: Vec<_> = healthy.filter_map(|(_, member)| member.server.as_ref()).collect();
    let endpoints = servers.iter().map(|server| server.url()).collect();
    Ok(measure(&Target { servers, endpoints }, OPEN, Some(RATE), plan.seconds)?.p99_ms)
}

/// Faults: name, whether it hits the leader, and sync delay in ms. With no delay, the member can send but not receive.
const DISK_FAULTS: [(&str, bool, Option<u64>); 4] = [
    ("a follower receives no messages", false, None),
    ("a follower's disk takes 100 ms for each sync", false, Some(100)),
    ("a follower's disk takes 500 ms for each sync", false, Some(500)),
    ("the leader's disk takes 500 ms for each sync", true, Some(500)),
];

async fn with_disk_faults(plan: &Plan, column: &mut Column) -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    for (event, is_leader, sync_ms) in DISK_FAULTS {
        let leader = cluster.leader().await?;
        let faulty = if is_leader { leader } else { (leader + 1) % 3 };
        let (member, observer) = (&cluster.members[faulty], cluster.members[(faulty + 1) % 3].url());
        // The baseline also targets the leader and one follower.
        let (quiet, before) = (p99_without(&cluster, (leader + 1) % 3, plan)?, term(&observer).await?);
        let server = member.server.as_ref().context("the member is not running")?;
        let disk = sync_ms.map(|ms| SlowDisk::of(server, Duration::from_millis(ms))).transpose()?;
        member.proxy.faults.black_hole.store(disk.is_none(), SeqCst);
        if is_leader {
            let (started, writers) =
                (Instant::now(), Writers::throttled(cluster.urls(), 6, "w", Duration::from_millis(6)));
            eventually("other leader", async || (cluster.leader().await? != leader).then_some(()).context("the same"))
                .await?;
            column.add_limited(&format!("{event}: time to a new leader, s"), started.elapsed().as_secs_f64(), 5.0);
            writers.stop()?;
        }
        let busy = p99_without(&cluster, faulty, plan)?;
        let changes = term(&observer).await? - before;
        member.proxy.faults.heal();
        drop(disk);
        eprintln!("{event}: p99 {busy:.1} ms, {quiet:.1} ms before; {changes} elections");
        column.add_limited(&format!("{event}: put p99 on other members / baseline"), busy / quiet, 1.2);
        column.add_limited(&format!("{event}: elections"), changes as f64, 1.0);
        cluster.caught_up().await?;
    }
    Ok(())
}

/// Runs each storm against a new cluster's leader, alongside well-behaved clients.
async fn storms(plan: &Plan, column: &mut Column) -> Result<()> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    for (storm, event) in Storm::ALL {
        let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
        let (leader, urls) = (cluster.leader().await?, cluster.urls());
        let p99 = async || anyhow::Ok(Traffic::puts(RATE).run_for(&urls, plan.seconds).await?.p99_ms());
        let quiet = p99().await?;
        let busy = tokio::select! {
            busy = async { wait_one_period(STORM_RISES).await; p99().await } => busy?,
            Err(error) = storm.run(urls[leader].clone()) => return Err(error.context(event)),
        };
        let memory =
            peak_memory_mb(cluster.members[leader].server.as_ref().context("the member is not running")?.pid())?;
        eprintln!("{event}: p99 {busy:.1} ms, {quiet:.1} ms before; {memory} MB");
        column.add_limited(&format!("{event}: put p99 of other clients / baseline"), busy / quiet, 2.0);
        column.add_limited(&format!("{event}: peak memory of the leader, MB"), memory as f64, 400.0);
    }
    Ok(())
}

async fn all_killed(plan: &Plan, column: &mut Column) -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, vec!["--quota-backend-bytes=17179869184".to_owned()])?;
    fill(&cluster.urls(), "state", plan.state_mb * 1_024, VALUE).await?;
    for n in 0..3 {
        cluster.kill(n)?;
    }
    let started = Instant::now();
    for n in 0..3 {
        cluster.spawn(n)?;
    }
    let urls = cluster.urls();
    eventually("a write", async || {
        let put = pb::PutRequest { key: "again".into(), ..Default::default() };
        Client::connect(&urls[0]).await?.kv.put(put).await?;
        Ok(())
    })
    .await?;
    let elapsed = started.elapsed().as_secs_f64();
    column.add_limited("all members are killed and restarted: time to the first write, s", elapsed, 5.0);
    Ok(())
}
