//! Compares the memory of three members after equal work: none, and fixed numbers of puts and overwrites.

use anyhow::Result;
use conclave_tests::process::Kind;

use super::{
    Plan,
    background::wait_one_period,
    deployed::{flags, row_name, start},
    goals::KINDS,
    page::{Page, interleaved},
    sample::{Target, generate, load},
};

const EMPTY: &str = "plain: empty, MiB";
const EMPTY_GOAL: f64 = 1.1;
const PUTS: u32 = 50_000;
const PEAK_GOAL: f64 = 0.9;
pub(super) const OVERWRITES: &str = "plain: peak after 300,000 overwrites, MiB";
const OVERWRITTEN_KEYS: u32 = 10_000;
/// Enough for the store to pass 64 MiB, where the server's allocator starts to keep free pages.
const OVERWRITES_PER_KEY: u32 = 30;
const MB_PER_MIB: f64 = 1.048_576;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if plan.has(EMPTY) {
        let samples = interleaved(plan.rounds, |side| runtime.block_on(empty_mib(KINDS[side], plan)))?;
        page.measurement_with_goal(EMPTY, Some(EMPTY_GOAL), samples);
    }

    for is_secured in [false, true] {
        let name = row_name(is_secured, "peak after 50,000 puts, MiB");
        if plan.has(&name) {
            let samples = interleaved(plan.rounds, |side| runtime.block_on(peak_mib(KINDS[side], is_secured, plan)))?;
            page.measurement_with_goal(&name, Some(PEAK_GOAL), samples);
        }
    }

    if plan.has(OVERWRITES) {
        let samples = interleaved(plan.rounds, |side| runtime.block_on(overwritten_peak_mib(KINDS[side], plan)))?;
        page.measurement(OVERWRITES, samples);
    }
    Ok(page)
}

async fn empty_mib(kind: Kind, plan: &Plan) -> Result<f64> {
    let cluster = start(kind, false).await?;
    cluster.leader().await?;
    wait_one_period(plan.seconds).await;
    Ok(Target::all(&cluster).resident_mb()? / MB_PER_MIB)
}

async fn peak_mib(kind: Kind, is_secured: bool, plan: &Plan) -> Result<f64> {
    let cluster = start(kind, is_secured).await?;
    generate(&flags(&cluster, true).await?, load("grow", 64, PUTS / plan.shrink, 256), None, 0)?;
    Ok(Target::all(&cluster).memory()? as f64)
}

async fn overwritten_peak_mib(kind: Kind, plan: &Plan) -> Result<f64> {
    let cluster = start(kind, false).await?;
    let flags = flags(&cluster, true).await?;
    for _ in 0..OVERWRITES_PER_KEY {
        generate(&flags, load("overwrite", 1_000, OVERWRITTEN_KEYS / plan.shrink, 256), None, 0)?;
    }
    Ok(Target::all(&cluster).memory()? as f64)
}
