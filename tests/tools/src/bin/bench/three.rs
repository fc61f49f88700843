//! Compares three-member clusters of Conclave and etcd.

use anyhow::Result;
use conclave_tests::{cluster::Cluster, process::Kind};

use super::{
    Plan, failover,
    one::{GET, PUT},
    page::{Goal, Page, interleaved},
    sample::{Load, Target, idle_cpu, load, measure},
};

const QUARTER: &[Goal] = &[Goal::CpuAtMost(0.25)];

/// Every row, in the order of the table, and whether it goes to all members or to the leader only.
const ROWS: [(&str, Load, bool, &[Goal]); 7] = [
    ("put 256 B, 1 client, to the leader", Load { clients: 1, ..PUT }, false, &[]),
    ("put 256 B, 64 clients, to the leader", PUT, false, QUARTER),
    ("put 256 B, 64 clients, to all members", PUT, true, QUARTER),
    ("put 256 B, 1,000 clients, to the leader", Load { clients: 1_000, ..PUT }, false, QUARTER),
    ("put 256 B, 1,000 clients, to all members", Load { clients: 1_000, ..PUT }, true, QUARTER),
    ("get, 64 clients, to all members", GET, true, &[]),
    ("lease keepalive, 1 client, to the leader", load("keepalive", 1, 1, 1), false, &[]),
];
pub(super) const IDLE: &str = "CPU of all members while idle, ms/s";
pub(super) const GAP: &str = "write gap after the leader is killed, ms";

/// Targets all members, or only the leader. All must be running.
pub(super) async fn target(cluster: &Cluster, all: bool) -> Result<Target<'_>> {
    let mut target = Target::all(cluster);
    // The first endpoint may get one more connection, so it must have the same role in both clusters.
    target.endpoints.swap(0, cluster.leader().await?);
    if !all {
        target.endpoints.truncate(1);
    }
    Ok(target)
}

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let start = |kind| Cluster::unproxied(kind, 3, Vec::new());
    let clusters = [start(Kind::Conclave)?, start(Kind::Etcd)?];
    if plan.has(IDLE) {
        let [ours, theirs] = clusters.each_ref().map(|cluster| runtime.block_on(target(cluster, false)));
        page.measurement_with_goal(IDLE, Some(0.7), runtime.block_on(idle_cpu(&[ours?, theirs?], plan.seconds))?);
    }
    for (name, load, all, goals) in ROWS.into_iter().filter(|(name, ..)| plan.has(name)) {
        let sample = |side: usize| measure(&runtime.block_on(target(&clusters[side], all))?, load, None, plan.seconds);
        page.row(name, goals, interleaved(plan.rounds, sample)?)?;
    }
    drop(clusters);

    if plan.has(GAP) {
        // After the loads above, the faster server would have more log to replay.
        let mut clusters = [start(Kind::Conclave)?, start(Kind::Etcd)?];
        let kill = |side: usize| runtime.block_on(failover::write_gap(&mut clusters[side]));
        page.measurement(GAP, interleaved(plan.rounds, kill)?);
    }
    Ok(page)
}
