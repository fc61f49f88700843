//! Measures lock throughput, compared with etcd and its client library, and failover time after a holder is killed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_client::{Options as ClientOptions, Session, SessionOptions};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{
    rank,
    sample::{Target, load, measure},
};
use crate::{
    holder::Holder,
    process::{Kind, Options, Server},
};

/// Benchmark parameters.
#[derive(Clone, Debug)]
pub struct Plan {
    pub contenders: Vec<u32>,
    pub seconds: u32,
    pub rounds: u32,
    pub kills: u32,
    /// A short and a long wait queue length.
    pub waiters: [u32; 2],
}

const LOCK: &str = "bench";

/// Runs the plan and returns the results as JSON.
///
/// # Errors
/// Fails if a server or a client fails.
pub fn run(plan: &Plan) -> Result<Value> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let etcd = Server::start(Kind::Etcd, &Options::default())?;
    let conclave = Server::start(Kind::Conclave, &Options::default())?;
    let mut cycles = Vec::new();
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
        eprintln!("{contenders} contenders: etcd {theirs:.0}/s, conclave {ours:.0}/s, {:.1} times", ours / theirs);
        cycles.push(
            json!({ "contenders": contenders, "etcd_per_s": theirs, "conclave_per_s": ours, "ratio": ours / theirs }),
        );
    }
    let mut lines = Vec::new();
    for waiters in plan.waiters {
        let us = runtime.block_on(handoff_cpu_us(&conclave, waiters))?;
        eprintln!("{waiters} waiters: {us:.0} µs of server CPU per handoff");
        lines.push(json!({ "waiters": waiters, "cpu_us_per_hand_over": us }));
    }
    let mut gaps = runtime.block_on(kills(&conclave.url(), plan.kills))?;
    let [p50, p99] = [0.5, 0.99].map(|part| rank(&mut gaps, part));
    eprintln!("{} holders killed: failover p50 {p50:.0} ms, p99 {p99:.0} ms", gaps.len());
    Ok(json!({
        "seconds": plan.seconds, "rounds": plan.rounds, "cycles": cycles,
        "lines": lines, "kills": gaps.len(), "failover_p50_ms": p50, "failover_p99_ms": p99,
    }))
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
    let kv = crate::client::Client::connect(&server.url()).await?.kv;
    crate::cluster::eventually("full wait queue", async || {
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
async fn kills(url: &str, kills: u32) -> Result<Vec<f64>> {
    let session = Session::begin(&ClientOptions::new([url]).connect().await?, SessionOptions::default()).await?;
    let mut gaps = Vec::new();
    for _ in 0..kills {
        let holder = Holder::start(&std::env::current_exe()?, url, LOCK)?;
        let token = holder.token;
        let mutex = session.mutex(LOCK);
        let next = tokio::spawn(async move { (mutex.lock().await, Instant::now()) });
        waiting_for(url, 2).await?;
        let killed = Instant::now();
        holder.kill()?;
        let (guard, had) = next.await?;
        let guard = guard?;
        ensure!(guard.token() > token, "a later holder has a lower token");
        gaps.push((had - killed).as_secs_f64() * 1e3);
        guard.release().await?;
    }
    Ok(gaps)
}

async fn waiting_for(url: &str, wanted: i64) -> Result<()> {
    let kv = crate::client::Client::connect(url).await?.kv;
    crate::cluster::eventually("queued waiter", async || {
        let (key, range_end) = (format!("{LOCK}/").into(), format!("{LOCK}0").into());
        let line = conclave_wire::etcdserverpb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        ensure!(kv.clone().range(line).await?.into_inner().count == wanted, "not yet");
        Ok(())
    })
    .await
}
