//! Measures memory, restart time and compaction latency for a member with many keys.
//!
//! `scale --keys 1000000` loads 256 B values, overwrites them, pages through them, compacts under a fixed put rate, and
//! restarts. It prints JSON, and fails if memory or restart time exceed their limits or space is not reclaimed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{client::Client, process::Kind};
use conclave_wire::etcdserverpb as pb;
use serde_json::json;

use super::{
    background::wait_one_period,
    impact::{OPEN, Traffic},
    report::MissedLimits,
    sample::Load,
    store::{MAX_MEMORY_MB, MAX_RESTART_SECONDS, Store, key},
};

#[derive(Debug, clap::Args, Clone)]
pub(super) struct Plan {
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    #[arg(long, default_value_t = 256)]
    value_bytes: u32,
    /// Puts per second during compaction; 0 uses a quarter of the load phase's rate.
    #[arg(long, default_value_t = 0)]
    rate: u64,
    /// Seconds per baseline phase and per compaction phase.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
    /// Number of alternating baseline and compaction phases.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The bound on resident memory.
    #[arg(long, default_value_t = MAX_MEMORY_MB)]
    max_memory_mb: u64,
}

const PAGE: i64 = 1_000;
/// The longest wait for reclaimed space.
const MAX_SPACE_WAIT: Duration = Duration::from_secs(60);

pub(super) async fn report(plan: Plan) -> Result<()> {
    let mut store = Store::start(Kind::Conclave, &[], plan.value_bytes).await?;
    let first = store.grow_to(plan.keys)?.ops_per_s;
    let after_load = store.peak_memory_mb()?;
    let second = store.pass("overwrite")?.ops_per_s;
    let paged = page(&store.cluster.client(0).await?).await?;
    ensure!(paged == u64::from(plan.keys), "{paged} keys were found, {} were written", plan.keys);
    let with_history = store.disk_mb()?;

    let rate = if plan.rate == 0 { (first.min(second) / 4.0) as u64 } else { plan.rate };
    let load = Load { keys: plan.keys.min(OPEN.keys), value: plan.value_bytes, ..OPEN };
    let puts = Traffic { load, rate: rate as f64 };
    let mut ratios = Vec::new();
    let mut space_back = None;
    for round in 0..plan.rounds {
        let baseline = puts.run_for(&[store.url()], plan.seconds).await?;
        let recording = puts.start(&[store.url()]).await?;
        let revision = store.cluster.status(0).await?.header.context("a header")?.revision;
        let before = store.disk_mb()?;
        store.cluster.client(0).await?.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        let requested_at = Instant::now();
        wait_one_period(plan.seconds).await;
        let during = recording.finish()?;
        ensure!(baseline.failed() + during.failed() == 0, "puts failed in round {round}");

        let [quiet, busy] = [baseline, during].map(|timeline| timeline.p99_ms());
        eprintln!("round {round}: p99 {quiet:.1} ms, and {busy:.1} ms during a compaction");
        ratios.push(json!({"quiet_p99_ms": quiet, "compacting_p99_ms": busy, "ratio": busy / quiet}));
        if round == 0 {
            space_back = wait_for_space(&store, before, requested_at).await?;
        }
        // Create history for the next phase to compact.
        store.pass("overwrite")?;
    }
    let high = store.peak_memory_mb()?;

    let stopping = Instant::now();
    store.cluster.stop(0).await?;
    let stopped = stopping.elapsed().as_secs_f64();
    let back = store.restart().await?;

    let ratio = |row: &serde_json::Value| row["ratio"].as_f64().unwrap_or(f64::INFINITY);
    ratios.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
    let report = json!({
        "keys": plan.keys, "load_puts_per_s": first, "overwrite_puts_per_s": second, "open_loop_rate": rate,
        "vm_hwm_mb_after_load": after_load, "vm_hwm_mb": high, "folder_mb_with_history": with_history,
        "space_back_s": space_back.map(|time| time.as_secs_f64()), "stop_s": stopped,
        "restart_to_first_linearizable_get_s": back,
        "compaction_p99": ratios, "compaction_p99_median": ratios[ratios.len() / 2],
    });
    println!("{report:#}");

    let mut missed = Vec::new();
    if space_back.is_none() {
        missed.push(format!("the directory did not shrink by a third within {MAX_SPACE_WAIT:?} of a compaction"));
    }
    if high > plan.max_memory_mb {
        missed.push(format!("resident memory reached {high} MB"));
    }
    if stopped + back > MAX_RESTART_SECONDS {
        missed.push(format!("stop and restart took {:.1} s", stopped + back));
    }
    ensure!(missed.is_empty(), MissedLimits(missed));
    Ok(())
}

/// Reads all keys page by page and returns their number.
async fn page(client: &Client) -> Result<u64> {
    let mut kv = client.kv.clone();
    let mut from = key(0).to_vec();
    let mut seen = 0;
    loop {
        let request =
            pb::RangeRequest { key: from.into(), range_end: "bench0".into(), limit: PAGE, ..Default::default() };
        let page = kv.range(request).await?.into_inner();
        seen += page.kvs.len() as u64;
        match page.kvs.last() {
            Some(last) if page.more => from = [&last.key[..], b"\0"].concat(),
            _ => return Ok(seen),
        }
    }
}

/// Waits until the directory has shrunk by a third. Overwritten data was about half of it, unless the store is tiny.
/// Returns `None` if that takes too long.
async fn wait_for_space(store: &Store, before: u64, requested_at: Instant) -> Result<Option<Duration>> {
    let mut ticker = tokio::time::interval(Duration::from_millis(200));
    loop {
        ticker.tick().await;
        if store.disk_mb()? * 3 <= before * 2 {
            return Ok(Some(requested_at.elapsed()));
        }
        if requested_at.elapsed() >= MAX_SPACE_WAIT {
            return Ok(None);
        }
    }
}
