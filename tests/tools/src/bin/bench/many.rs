//! Benchmarks single members with one to ten million keys.

use anyhow::Result;

use super::{
    LARGE_QUOTA, Plan,
    goals::KINDS,
    page::{Goal, Page, each, interleaved},
    sample::Sample,
    store::Store,
};

const SIZES: [(&str, u32); 3] = [("1 M", 1_000_000), ("3 M", 3_000_000), ("10 M", 10_000_000)];
const CATCH_UP: &str = "1,000 watchers catch up from 1 M revisions back";
const VALUE: u32 = 256;

/// The costs of a store at one of the [`SIZES`].
struct Costs {
    growth: Sample,
    gets: Sample,
    peak_memory_mb: f64,
    disk_mb: f64,
    restart_seconds: f64,
}

/// Takes each sample on a new store.
pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let start = |side: usize| {
        // Otherwise the removal of the previous store would count as bytes written by this one.
        rustix::fs::sync();
        runtime.block_on(Store::start(KINDS[side], &[LARGE_QUOTA], VALUE))
    };

    for (size, keys) in SIZES.into_iter().filter(|(size, _)| plan.has(size)) {
        let samples = interleaved(plan.rounds, |side| {
            let mut store = start(side)?;
            store.keys = keys / plan.shrink;
            Ok(Costs {
                growth: store.pass("grow-batched")?,
                gets: store.sample("get", 64, plan.seconds)?,
                peak_memory_mb: store.peak_memory_mb()? as f64,
                disk_mb: store.disk_mb()? as f64,
                restart_seconds: runtime.block_on(store.restart())?,
            })
        })?;
        page.row(&format!("growing to {size} keys"), &[], each(&samples, |costs| costs.growth.clone()))?;
        let gets = each(&samples, |costs| costs.gets.clone());
        page.row(&format!("random get from {size} keys, 64 clients"), &[Goal::CpuAtMost(0.5)], gets)?;

        let name = |figure| format!("{size} keys: {figure}");
        page.measurement(&name("peak memory, MB"), each(&samples, |costs| costs.peak_memory_mb));
        page.measurement(&name("on disk, MB"), each(&samples, |costs| costs.disk_mb));
        page.measurement(&name("restart after SIGKILL, s"), each(&samples, |costs| costs.restart_seconds));
    }

    if plan.has(CATCH_UP) {
        let samples = interleaved(plan.rounds, |side| {
            let mut store = start(side)?;
            store.grow_to(1_000_000 / plan.shrink)?;
            store.pass("catch-up")
        })?;
        page.row(CATCH_UP, &[], samples)?;
    }
    Ok(page)
}
