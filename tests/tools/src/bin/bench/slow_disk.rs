//! Compares Conclave and etcd when every sync is delayed, as on a cloud disk.

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, Layout, MemberAddresses},
    process::{Kind, free_ports},
};

use super::{
    Plan,
    one::PUT,
    page::{Goal, Page, interleaved},
    sample::{Load, measure},
    three::target,
    tool,
};

const DELAYS_MS: [u32; 2] = [1, 5];
const SIZES: [(usize, &str); 2] = [(1, "one member"), (3, "three members")];
const CLIENTS: [(u32, &str); 3] = [(1, "1 client"), (64, "64 clients"), (1_000, "1,000 clients")];

fn start(kind: Kind, size: usize, delay_ms: u32) -> Result<Cluster> {
    let under = vec![tool("slow-sync")?.display().to_string(), format!("{delay_ms}ms")];
    let member = |_| free_ports().map(|(client, peer)| MemberAddresses { client, peer, under: under.clone() });
    let addresses = (0..size).map(member).collect::<Result<_>>()?;
    let mut cluster = Cluster::configure(&Layout { kind, size, seed: 0, flags: Vec::new(), dir: None, addresses })?;
    cluster.start_members(&(0..size).collect::<Vec<_>>())?;
    Ok(cluster)
}

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for (delay_ms, (size, members)) in DELAYS_MS.into_iter().flat_map(|delay| SIZES.map(|size| (delay, size))) {
        let mut rows =
            CLIENTS.map(|(clients, label)| (format!("{delay_ms} ms per sync, {members}, {label}"), clients)).to_vec();
        rows.retain(|(name, _)| plan.has(name));
        if rows.is_empty() {
            continue;
        }
        let clusters = [start(Kind::Conclave, size, delay_ms)?, start(Kind::Etcd, size, delay_ms)?];
        for (name, clients) in rows {
            let samples = interleaved(plan.rounds, |side| {
                let leader = runtime.block_on(target(&clusters[side], false))?;
                let sample = measure(&leader, Load { clients, ..PUT }, None, plan.seconds)?;
                ensure!(sample.p50_ms >= f64::from(delay_ms), "{name}: puts did not wait for a delayed sync");
                Ok(sample)
            })?;
            page.row(&name, &[Goal::RateAtLeast(1.0)], samples)?;
        }
    }
    Ok(page)
}
