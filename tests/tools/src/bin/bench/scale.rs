//! Measures memory, restart time and compaction latency for a member with many keys.
//!
//! `scale --keys 1000000` loads 256 B values, overwrites them, pages through them, compacts under a fixed put rate, and
//! restarts. It prints JSON, and fails if memory or restart time exceed their limits or space is not reclaimed. Latency
//! starts when a put was *due*, so that stalls count in full.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server, peak_memory_mb},
};
use conclave_wire::etcdserverpb as pb;
use serde_json::json;
use tokio::task::JoinSet;

use super::{background::value, many::on_disk, rank};

#[derive(Debug, clap::Args, Clone)]
pub(super) struct Plan {
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Puts per second during compaction; 0 uses a quarter of the load phase's rate.
    #[arg(long, default_value_t = 0)]
    rate: u64,
    /// Seconds per baseline phase and per compaction phase.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of alternating baseline and compaction phases.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// The bound on resident memory.
    #[arg(long, default_value_t = 400)]
    max_memory_mb: u64,
}

/// Concurrent requests while loading, enough to reach peak throughput.
const LOADERS: u64 = 1_000;
const PAGE: i64 = 1_000;
/// Limits on restart time and on the wait for reclaimed space.
const MAX_RESTART: Duration = Duration::from_secs(5);
const MAX_SPACE_WAIT: Duration = Duration::from_secs(60);

pub(super) async fn report(plan: Plan) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = Options { data_dir: Some(dir.path().join("data")), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let client = Client::connect(&server.url()).await?;

    let first = load(&client, &plan, 0).await?;
    let after_load = peak_memory_mb(server.pid())?;
    let second = load(&client, &plan, 1).await?;
    let paged = page(&client).await?;
    ensure!(paged == plan.keys, "{paged} keys were found, {} were written", plan.keys);
    let with_history = dir_mb(&server.data_dir)?;
    let rate = if plan.rate == 0 { (first.min(second) / 4.0) as u64 } else { plan.rate };

    let mut ratios = Vec::new();
    let mut space_back = Duration::ZERO;
    for round in 0..plan.rounds {
        let quiet = open_loop(&client, &plan, rate).await?;
        let revision = revision(&client).await?;
        let before = dir_mb(&server.data_dir)?;
        let compaction = pb::CompactionRequest { revision, physical: false };
        client.kv.clone().compact(compaction).await?;
        let requested_at = Instant::now();
        let busy = open_loop(&client, &plan, rate).await?;
        eprintln!("round {round}: p99 {quiet:.1} ms, and {busy:.1} ms during a compaction");
        ratios.push(json!({"quiet_p99_ms": quiet, "compacting_p99_ms": busy, "ratio": busy / quiet}));
        if round == 0 {
            space_back = wait_for_space(&server.data_dir, before, requested_at).await?;
        }
        // Create history for the next phase to compact.
        load(&client, &plan, 2 + u64::from(round)).await?;
    }
    let high = peak_memory_mb(server.pid())?;
    drop(client);

    // Use another thread, so that the client can close its connection meanwhile.
    let stopping = Instant::now();
    tokio::task::spawn_blocking(move || server.stop()).await??;
    let stopped = stopping.elapsed();
    let starting = Instant::now();
    let server = Server::start(Kind::Conclave, &options)?;
    let client = Client::connect(&server.url()).await?;
    client.kv.clone().range(pb::RangeRequest { key: key(0).into(), ..Default::default() }).await?;
    let back = starting.elapsed();

    let ratio = |row: &serde_json::Value| row["ratio"].as_f64().unwrap_or(f64::INFINITY);
    ratios.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
    let report = json!({
        "keys": plan.keys, "load_puts_per_s": first, "overwrite_puts_per_s": second, "open_loop_rate": rate,
        "vm_hwm_mb_after_load": after_load, "vm_hwm_mb": high, "folder_mb_with_history": with_history,
        "space_back_s": space_back.as_secs_f64(), "stop_s": stopped.as_secs_f64(),
        "restart_to_first_linearizable_get_s": back.as_secs_f64(),
        "compaction_p99": ratios, "compaction_p99_median": ratios[ratios.len() / 2],
    });
    println!("{report:#}");
    ensure!(high <= plan.max_memory_mb, "resident memory reached {high} MB");
    ensure!(stopped + back <= MAX_RESTART, "stop and restart took {:?}", stopped + back);
    Ok(())
}

fn key(number: u64) -> String {
    format!("/registry/pods/namespace-{:03}/pod-{number:08}", number % 97)
}

/// Writes every key once and returns the puts per second.
async fn load(client: &Client, plan: &Plan, round: u64) -> Result<f64> {
    let next = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut loaders = JoinSet::new();
    for _ in 0..LOADERS {
        let (mut kv, next, plan) = (client.kv.clone(), Arc::clone(&next), plan.clone());
        loaders.spawn(async move {
            loop {
                let number = next.fetch_add(1, Relaxed);
                if number >= plan.keys {
                    return Ok::<_, anyhow::Error>(());
                }
                kv.put(put(number, round, plan.value_bytes)).await?;
            }
        });
    }
    while let Some(done) = loaders.join_next().await {
        done??;
    }
    let rate = plan.keys as f64 / started.elapsed().as_secs_f64();
    eprintln!("{} keys written, {rate:.0} a second", plan.keys);
    Ok(rate)
}

fn put(number: u64, round: u64, bytes: usize) -> pb::PutRequest {
    let value = value(round << 40 | number, bytes);
    pb::PutRequest { key: key(number).into(), value: value.into(), ..Default::default() }
}

/// Reads all keys page by page and returns their number.
async fn page(client: &Client) -> Result<u64> {
    let mut kv = client.kv.clone();
    let mut from = b"/".to_vec();
    let mut seen = 0;
    loop {
        let request =
            pb::RangeRequest { key: from.into(), range_end: b"0".to_vec().into(), limit: PAGE, ..Default::default() };
        let page = kv.range(request).await?.into_inner();
        seen += page.kvs.len() as u64;
        match page.kvs.last() {
            Some(last) if page.more => from = [&last.key[..], b"\0"].concat(),
            _ => return Ok(seen),
        }
    }
}

async fn revision(client: &Client) -> Result<i64> {
    let reply = client.kv.clone().range(pb::RangeRequest { key: b"-".to_vec().into(), ..Default::default() }).await?;
    Ok(reply.into_inner().header.context("a header")?.revision)
}

/// Sends puts at a fixed rate, without waiting for earlier ones. Returns their p99 in milliseconds.
async fn open_loop(client: &Client, plan: &Plan, rate: u64) -> Result<f64> {
    let count = rate * plan.seconds;
    let gap = Duration::from_secs(1) / u32::try_from(rate).context("a rate")?;
    let started = Instant::now();
    let mut puts = JoinSet::new();
    for number in 0..count {
        let due = started + gap * u32::try_from(number).context("a short stretch")?;
        if due > Instant::now() {
            tokio::time::sleep_until(due.into()).await;
        }
        let (mut kv, request) = (client.kv.clone(), put(number % plan.keys, 99, plan.value_bytes));
        puts.spawn(async move { kv.put(request).await.map(|_| due.elapsed()) });
    }
    let mut waits = Vec::with_capacity(usize::try_from(count)?);
    while let Some(done) = puts.join_next().await {
        waits.push(done??.as_secs_f64() * 1_000.0);
    }
    Ok(rank(&mut waits, 0.99))
}

/// Waits until the directory has shrunk by a third. Overwritten data was about half of it.
async fn wait_for_space(dir: &Path, before: u64, requested_at: Instant) -> Result<Duration> {
    let mut ticker = tokio::time::interval(Duration::from_millis(200));
    loop {
        ticker.tick().await;
        let now = dir_mb(dir)?;
        if now * 3 <= before * 2 {
            return Ok(requested_at.elapsed());
        }
        ensure!(
            requested_at.elapsed() < MAX_SPACE_WAIT,
            "{before} MB before the compaction, {now} MB a minute after it"
        );
    }
}

fn dir_mb(dir: &Path) -> Result<u64> {
    Ok(on_disk(dir)? >> 20)
}
