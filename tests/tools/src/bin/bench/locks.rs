//! Measures lock throughput, compared with etcd and its client library, and failover time after a holder is killed.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_client::{Options as ClientOptions, Session, SessionOptions};
use conclave_tests::{
    holder::Holder,
    lock_costs,
    process::{Kind, Options, Server, root},
};
use tokio::task::JoinSet;

use super::{
    rank,
    report::{Column, Report},
    sample::{Target, load, measure},
};

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    #[arg(long, value_delimiter = ',', default_value = "1,16")]
    contenders: Vec<u32>,
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    #[arg(long, default_value_t = 2)]
    rounds: u32,
    /// Number of holders to kill in each language.
    #[arg(long, default_value_t = 100)]
    kills: u32,
    /// Fail if the p99 lock failover time exceeds this many ms.
    #[arg(long, default_value_t = 1_000.0)]
    failover_ms: f64,
}

const QUEUE_LENGTHS: [u32; 2] = [100, 9_000];
const LOCK: &str = "bench";

pub(super) fn report(plan: &Plan) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let etcd = Server::start(Kind::Etcd, &Options::default())?;
    let conclave = Server::start(Kind::Conclave, &Options::default())?;
    let mut report = Report::default();
    let column = report.add_column("Result");
    runtime.block_on(count_costs(&conclave, column))?;

    for &contenders in &plan.contenders {
        let (mut theirs, mut ours) = (Vec::new(), Vec::new());
        let target = Target::of(&etcd);
        for _ in 0..plan.rounds {
            let mutex = load("mutex", contenders, 1, 0);
            theirs.push(measure(&target, mutex, None, plan.seconds)?.ops_per_s);
            ours.push(runtime.block_on(acquisition_rate(&conclave.url(), contenders, plan.seconds))?);
            ours.push(runtime.block_on(acquisition_rate(&conclave.url(), contenders, plan.seconds))?);
            theirs.push(measure(&target, mutex, None, plan.seconds)?.ops_per_s);
        }
        let (theirs, ours) = (rank(&mut theirs, 0.5), rank(&mut ours, 0.5));
        column.add(&format!("Cycles/s of {contenders} clients, Conclave"), ours);
        column.add(&format!("Cycles/s of {contenders} clients, etcd"), theirs);
        column.add(&format!("Cycles/s of {contenders} clients, ratio"), ours / theirs);
    }
    for waiters in QUEUE_LENGTHS {
        let cpu_us = runtime.block_on(handoff_cpu_us(&conclave, waiters))?;
        column.add(&format!("Server CPU per handoff with {waiters} waiters, µs"), cpu_us);
    }

    if plan.kills > 0 {
        let url = conclave.url();
        let program = std::env::current_exe()?;
        let gaps = runtime.block_on(kills(&url, plan.kills, || Holder::start(&program, &url, LOCK)))?;
        report_takeovers(plan, "Rust", gaps, column);
        runtime.block_on(package_takeovers(plan, &url, column))?;
    }
    report.finish("locks")
}

fn report_takeovers(plan: &Plan, language: &str, mut gaps: Vec<f64>, column: &mut Column) {
    let name = |quantile| format!("Failover {quantile} after a {language} holder is killed, ms");
    column.add(&name("p50"), rank(&mut gaps, 0.5));
    column.add_limited(&name("p99"), rank(&mut gaps, 0.99).round(), plan.failover_ms);
}

async fn count_costs(server: &Server, column: &mut Column) -> Result<()> {
    let idle_requests = lock_costs::idle_requests(server, 1_000).await?;
    column.add_limited("Requests of an idle client with 1,000 locks, without heartbeats", idle_requests, 0.0);

    let notice = lock_costs::forced_release(server).await?;
    eprintln!("the holder knew of a forced release after {:.1?}", notice.delay);
    column.add_limited("Messages until a holder knows of a forced release", notice.messages, 1.0);

    for waiters in [10, 1_000] {
        let entries = lock_costs::entries_per_handover(server, waiters).await?;
        column.add_limited(&format!("Log entries per handoff with {waiters} waiters"), entries, 2.0);
    }
    Ok(())
}

/// Kills the example holders of the Go and Python packages, which run with the Rust client's default grace period.
async fn package_takeovers(plan: &Plan, url: &str, column: &mut Column) -> Result<()> {
    let packages = tempfile::tempdir()?;
    let built = Command::new(root().join("scripts/clients.sh")).arg("build").arg(packages.path()).status()?;
    ensure!(built.success(), "cannot build the Go and Python packages");
    let go = Command::new(packages.path().join("go-holder"));
    let mut python = Command::new("python3");
    python.arg(root().join("clients/python/examples/holder.py")).env("PYTHONPATH", packages.path().join("python"));

    for (language, mut command) in [("Go", go), ("Python", python)] {
        command.args([url, LOCK, &SessionOptions::FAST_TAKEOVER.grace.as_secs_f64().to_string()]);
        let gaps = kills(url, plan.kills, || Holder::spawn(&mut command)).await?;
        report_takeovers(plan, language, gaps, column);
    }
    Ok(())
}

/// Returns acquisitions per second. Each contender has its own session and connection.
async fn acquisition_rate(url: &str, contenders: u32, seconds: u32) -> Result<f64> {
    let (stop, held) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
    let mut tasks = JoinSet::new();
    for _ in 0..contenders {
        let session = Session::begin(&ClientOptions::new([url]).connect().await?, SessionOptions::default()).await?;
        let (stop, held) = (Arc::clone(&stop), Arc::clone(&held));
        tasks.spawn(async move {
            let mutex = session.mutex(LOCK);
            while !stop.load(Relaxed) {
                drop(mutex.lock().await?);
                held.fetch_add(1, Relaxed);
            }
            session.close().await;
            Ok::<_, anyhow::Error>(())
        });
    }
    let begin = tokio::time::Instant::now() + Duration::from_secs(1);
    tokio::time::sleep_until(begin).await;
    let (started, before) = (Instant::now(), held.load(Relaxed));
    tokio::time::sleep_until(begin + Duration::from_secs(seconds.into())).await;
    let per_s = (held.load(Relaxed) - before) as f64 / started.elapsed().as_secs_f64();
    stop.store(true, Relaxed);
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(per_s)
}

/// Returns the server's CPU microseconds per lock handoff with `waiters` queued.
async fn handoff_cpu_us(server: &Server, waiters: u32) -> Result<f64> {
    const HANDOFFS: u32 = 1_000;
    let session =
        Session::begin(&ClientOptions::new([server.url()]).connect().await?, SessionOptions::default()).await?;
    let first = session.mutex("crowd").lock().await?;
    let (stop, held) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
    let mut tasks = JoinSet::new();
    for _ in 0..waiters {
        let (mutex, stop, held) = (session.mutex("crowd"), Arc::clone(&stop), Arc::clone(&held));
        tasks.spawn(async move {
            // Each holder queues again, which keeps the queue length constant.
            while !stop.load(Relaxed) {
                drop(mutex.lock().await?);
                held.fetch_add(1, Relaxed);
            }
            Ok::<_, conclave_client::Error>(())
        });
    }
    waiting(server, waiters + 1).await?;
    let before = super::cpu::seconds_of(server.pid())?;
    drop(first);
    let mut ticker = tokio::time::interval(Duration::from_millis(1));
    while held.load(Relaxed) < HANDOFFS.into() {
        ticker.tick().await;
        if let Some(failed) = tasks.try_join_next() {
            failed??;
        }
    }
    let spent = super::cpu::seconds_of(server.pid())? - before;
    let handed = held.load(Relaxed);
    stop.store(true, Relaxed);
    tasks.abort_all();
    while tasks.join_next().await.is_some() {}
    session.close().await;
    Ok(spent * 1e6 / handed as f64)
}

/// Waits until the queue has `wanted` entries.
async fn waiting(server: &Server, wanted: u32) -> Result<()> {
    let kv = conclave_tests::client::Client::connect(&server.url()).await?.kv;
    conclave_tests::cluster::eventually("full wait queue", async || {
        let line = conclave_wire::etcdserverpb::RangeRequest {
            key: "crowd/".into(),
            range_end: "crowd0".into(),
            count_only: true,
            ..Default::default()
        };
        let count = kv.clone().range(line).await?.into_inner().count;
        ensure!(count == i64::from(wanted), "{count} keys are queued");
        Ok(())
    })
    .await
}

/// Milliseconds from when a holder is killed until the next one has the lock.
async fn kills(url: &str, kills: u32, mut start_holder: impl FnMut() -> Result<Holder>) -> Result<Vec<f64>> {
    let client = ClientOptions::new([url]).connect().await?;
    let mut gaps = Vec::new();
    for _ in 0..kills {
        let holder = start_holder()?;
        let token = holder.token;
        let killed = Instant::now();
        holder.kill()?;

        let guard = Session::begin(&client, SessionOptions::default()).await?.mutex(LOCK).lock().await?;
        gaps.push(killed.elapsed().as_secs_f64() * 1e3);
        ensure!(guard.token() > token, "a later holder has a lower token");
        guard.release().await?;
    }
    Ok(gaps)
}
