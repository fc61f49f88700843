//! Compares the tail latency of puts at fixed rates, so that both servers do the same work.

use anyhow::Result;
use conclave_tests::cluster::Cluster;

use super::{
    Plan,
    discovery::in_parallel,
    goals::{KINDS, on_new_servers},
    one::{HUGE_PUT, PUT},
    page::{
        Goal::{CpuAtMost, P99AtMost},
        Page,
    },
    sample::{Load, Sample, Target, generate, measure},
    three::target,
};

/// The usual write of a coordination service, which shares no sync or wake-up with another.
pub(super) const LONE_PUTS: &str = "3 members: put 256 B, 50 per second";
const LONE_PUT_RATE: f64 = 50.0;
pub(super) const LARGE_PUTS: &str = "1 member: put 100 KiB, 600 per second";
/// About half of etcd's highest rate on two cores, and enough to keep RocksDB's flushes busy.
const LARGE_PUT_RATE: f64 = 600.0;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    if plan.has(LONE_PUTS) {
        page.row(LONE_PUTS, &[CpuAtMost(0.5), P99AtMost(1.0)], lone_puts(plan)?)?;
    }
    if plan.has(LARGE_PUTS) {
        let samples = on_new_servers(plan.rounds, |server| {
            measure(&Target::of(server), HUGE_PUT, Some(LARGE_PUT_RATE), 3 * plan.seconds)
        })?;
        page.row(LARGE_PUTS, &[CpuAtMost(0.5), P99AtMost(1.0)], samples)?;
    }
    Ok(page)
}

/// Loads both clusters at the same time, so that a stall of the machine hits both. The disk's counter cannot tell their
/// writes apart.
fn lone_puts(plan: &Plan) -> Result<[Vec<Sample>; 2]> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let [ours, theirs] = KINDS.map(|kind| Cluster::unproxied(kind, 3, Vec::new()));
    let clusters = [ours?, theirs?];
    let flags_of = |side: usize| anyhow::Ok(runtime.block_on(target(&clusters[side], true))?.flags_without_disk());
    let flags = [flags_of(0)?, flags_of(1)?];

    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..plan.rounds {
        let sample =
            |side: usize| generate(&flags[side], Load { clients: 3, ..PUT }, Some(LONE_PUT_RATE), 5 * plan.seconds);
        let (pair, ()) = in_parallel(0..2, sample, || ())?;
        samples.iter_mut().zip(pair).for_each(|(side, sample)| side.push(sample));
    }
    Ok(samples)
}
