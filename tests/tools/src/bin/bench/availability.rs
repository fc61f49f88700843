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
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{
    background::{Generator, OPEN, fill, wait_one_period},
    changes::moves,
    rank,
    sample::{Target, measure},
    storms::Storm,
    tables,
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

/// An event, its measurement and the target limit.
struct Row {
    event: &'static str,
    description: &'static str,
    measured: f64,
    max: f64,
}

pub(super) fn report(plan: &Plan) -> Result<()> {
    ensure!(plan.times > 0, "--times must be at least 1");
    let result = run(plan)?;
    tables::print("availability", &result)?;
    for row in result["rows"].as_array().into_iter().flatten() {
        let (measured, max) = (row["measured"].as_f64(), row["most"].as_f64());
        ensure!(measured <= max, "{}: {}: {measured:?}, at most {max:?}", row["event"], row["measure"]);
    }
    Ok(())
}

/// Runs the plan and returns the results as JSON.
///
/// # Errors
/// Fails if a member or a request fails.
fn run(plan: &Plan) -> Result<Value> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let rows = runtime.block_on(async {
        let (mut rows, chosen) = (Vec::new(), |name| plan.only.as_ref().is_none_or(|only| only == name));
        if chosen("kills") {
            rows.extend(leaders_killed(plan).await?);
            let moved = moves(Kind::Conclave, plan.times).await?["gap_p99_ms"].as_f64().context("a gap")?;
            rows.push(Row {
                event: "leadership is transferred",
                description: "write gap, p99, ms",
                measured: moved,
                max: 300.0,
            });
            rows.extend([followers_killed(plan).await?, all_killed(plan).await?]);
        }
        if chosen("degraded") {
            rows.extend(with_disk_faults(plan).await?);
        }
        if chosen("storms") {
            rows.extend(storms(plan).await?);
        }
        Ok::<_, anyhow::Error>(rows)
    })?;
    let rows: Vec<_> = rows
        .iter()
        .map(|row| json!({ "event": row.event, "measure": row.description, "measured": row.measured, "most": row.max }))
        .collect();
    Ok(json!({
        "times": plan.times, "seconds": plan.seconds, "state_mb": plan.state_mb,
        "rows": rows,
    }))
}

async fn leaders_killed(plan: &Plan) -> Result<Vec<Row>> {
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
    let [half, p99] = [0.5, 0.99].map(|part| rank(&mut gaps, part));
    eprintln!("{} leaders killed: gap p50 {half:.0} ms, p99 {p99:.0} ms", gaps.len());
    let event = "the leader is killed (SIGKILL)";
    Ok(vec![
        Row { event, description: "write gap, median, ms", measured: half, max: 1_300.0 },
        Row { event, description: "write gap, p99, ms", measured: p99, max: 2_000.0 },
    ])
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

async fn followers_killed(plan: &Plan) -> Result<Row> {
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
    let description = "linearizable reads that fail twice";
    Ok(Row { event: "a follower is killed", description, measured: failed as f64, max: 0.0 })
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

async fn with_disk_faults(plan: &Plan) -> Result<Vec<Row>> {
    let (cluster, mut rows) = (Cluster::start(Kind::Conclave, 3, 1)?, Vec::new());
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
            rows.push(Row {
                event,
                description: "time to a new leader, s",
                measured: started.elapsed().as_secs_f64(),
                max: 5.0,
            });
            writers.stop()?;
        }
        let busy = p99_without(&cluster, faulty, plan)?;
        let changes = term(&observer).await? - before;
        member.proxy.faults.heal();
        drop(disk);
        eprintln!("{event}: p99 {busy:.1} ms, {quiet:.1} ms before; {changes} elections");
        rows.push(Row { event, description: "put p99 on other members / baseline", measured: busy / quiet, max: 1.2 });
        rows.push(Row { event, description: "elections", measured: changes as f64, max: 1.0 });
        cluster.caught_up().await?;
    }
    Ok(rows)
}

/// Runs each storm against a new cluster's leader, alongside well-behaved clients.
async fn storms(plan: &Plan) -> Result<Vec<Row>> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let mut rows = Vec::new();
    for (storm, event) in Storm::ALL {
        let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
        let (leader, urls) = (cluster.leader().await?, cluster.urls());
        let p99 = async || {
            let generator = Generator::start(&urls, RATE)?;
            generator.warm().await;
            wait_one_period(plan.seconds).await;
            generator.finish()?["p99_ms"].as_f64().context("a p99")
        };
        let quiet = p99().await?;
        let busy = tokio::select! {
            busy = async { wait_one_period(STORM_RISES).await; p99().await } => busy?,
            Err(error) = storm.run(urls[leader].clone()) => return Err(error.context(event)),
        };
        let memory =
            peak_memory_mb(cluster.members[leader].server.as_ref().context("the member is not running")?.pid())?;
        eprintln!("{event}: p99 {busy:.1} ms, {quiet:.1} ms before; {memory} MB");
        rows.push(Row { event, description: "put p99 of other clients / baseline", measured: busy / quiet, max: 2.0 });
        rows.push(Row { event, description: "peak memory of the leader, MB", measured: memory as f64, max: 400.0 });
    }
    Ok(rows)
}

async fn all_killed(plan: &Plan) -> Result<Row> {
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
    eprintln!("all killed with {} MB: a write succeeds after {elapsed:.1} s", plan.state_mb);
    Ok(Row {
        event: "all members are killed and restarted",
        description: "time to the first write, s",
        measured: elapsed,
        max: 5.0,
    })
}
