//! Measures client latency while a lagging member catches up.
//!
//! A follower is killed, misses many entries, and restarts while puts arrive at a quarter of peak throughput. The
//! result is the median ratio, over several rounds, of the p99 during catch-up to the baseline p99. The follower
//! catches up from the log ([`Case::Log`]) or from a snapshot ([`Case::Snapshot`]); its metrics confirm which.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, metric},
};

use super::{
    background::{TIMEOUT, fill, forget},
    impact::{Round, Traffic},
    report::{Column, Report},
};

/// Size of a missed value. Small, so that the entry count dominates the cost.
const SMALL: usize = 64;
/// Size of a value in the snapshot.
const LARGE: usize = 1_024;
/// The longest duration of the peak throughput measurement.
const PEAK_S: u32 = 20;
/// Poll interval for the follower's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Entries that the follower misses.
    #[arg(long, default_value_t = 1_000_000)]
    entries: u64,
    /// Size of the snapshot, in megabytes.
    #[arg(long, default_value_t = 300)]
    state_mb: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per baseline. Use at least the duration of a catch-up, so that it includes as many flushes.
    #[arg(long, default_value_t = 45)]
    seconds: u32,
    /// Cases to run.
    #[arg(long, value_delimiter = ',', default_value = "log,snapshot")]
    only: Vec<Case>,
    /// Fail if the p99 exceeds this multiple of the baseline.
    #[arg(long, default_value_t = 1.3)]
    most: f64,
}

/// How the follower catches up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Case {
    Log,
    #[value(alias = "archive")]
    Snapshot,
}

impl Case {
    fn name(self) -> &'static str {
        match self {
            Self::Log => "from the log",
            Self::Snapshot => "from a snapshot",
        }
    }

    fn flags(self, plan: &Plan) -> Vec<String> {
        match self {
            // Retain twice the missed entries, regardless of size.
            Self::Log => {
                vec![
                    format!("--snapshot-catchup-entries={}", 2 * plan.entries + 1_000),
                    "--log-keep-bytes=17179869184".to_owned(),
                ]
            }
            // Retain fewer entries than are missed, in segments small enough to be deleted.
            Self::Snapshot => vec![
                format!("--snapshot-catchup-entries={}", plan.entries / 20 + 1),
                format!("--snapshot-count={}", plan.entries / 20 + 1),
                "--log-segment-bytes=4194304".to_owned(),
            ],
        }
    }
}

/// # Errors
/// Fails if a member fails, does not catch up, catches up the wrong way, or diverges.
pub(super) async fn report(plan: &Plan) -> Result<()> {
    let mut report = Report::default();
    for &case in &plan.only {
        one_case(plan, case, report.add_column(case.name())).await.context(case.name())?;
    }
    report.finish("catch-up")
}

async fn one_case(plan: &Plan, case: Case, column: &mut Column) -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, case.flags(plan))?;
    cluster.leader().await?;
    if case == Case::Snapshot {
        fill(&cluster.urls(), "state", plan.state_mb * 1_024, LARGE).await?;
        cluster.caught_up().await?;
    }

    let traffic = Traffic::quarter_of_peak(&cluster, PEAK_S.min(plan.seconds))?;
    for _ in 0..plan.rounds {
        one_round(plan, case, &mut cluster, traffic).await?.report(column, Some(plan.most), None);
    }
    Ok(())
}

async fn one_round(plan: &Plan, case: Case, cluster: &mut Cluster, traffic: Traffic) -> Result<Round> {
    let leader = cluster.leader().await?;
    let victim = (leader + 1) % 3;
    let baseline = traffic.run_for(&cluster.urls(), plan.seconds).await?;
    // Compacting earlier would disturb the baseline.
    forget(&cluster.members[leader].url()).await?;
    cluster.kill(victim)?;
    fill(&cluster.urls(), "missed", plan.entries, SMALL).await?;

    let recording = traffic.start(&cluster.urls()).await?;
    let started = Instant::now();
    cluster.spawn(victim)?;
    caught_up(cluster, victim, leader).await?;
    let seconds = started.elapsed().as_secs_f64();
    let during = recording.finish()?;

    let installed = metric(cluster.members[victim].client, "conclave_archives_installed_total")?;
    ensure!((installed > 0.0) == (case == Case::Snapshot), "{installed} snapshots were installed");
    cluster.leader().await?;
    cluster.caught_up().await?;
    cluster.wait_converged().await?;
    Ok(Round { baseline, during, seconds })
}

/// Waits until the member's applied index is close to the cluster's Raft index.
async fn caught_up(cluster: &Cluster, follower: usize, leader: usize) -> Result<()> {
    /// About 100 ms of writes at a quarter of peak throughput.
    const NEAR: u64 = 1_000;
    let until = Instant::now() + TIMEOUT;
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let (mut last, mut near) = (0, 0);
    while near < 3 {
        ticker.tick().await;
        ensure!(Instant::now() < until, "the follower did not catch up: {last} applied");
        let Ok(Ok(existing)) = tokio::time::timeout(Duration::from_secs(5), cluster.status(follower)).await else {
            continue;
        };
        last = existing.raft_applied_index;
        let behind = cluster.status(leader).await?.raft_index.saturating_sub(last);
        near = if behind < NEAR { near + 1 } else { 0 };
    }
    Ok(())
}
