//! Measures client latency while a lagging member catches up.
//!
//! A follower is killed, misses many entries, and restarts while puts arrive at a quarter of peak throughput. The
//! result is the median ratio, over several rounds, of the p99 during catch-up to the baseline p99. The follower
//! catches up from the log ([`Case::Log`]) or from a snapshot ([`Case::Snapshot`]); its metrics confirm which.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::Cluster,
    process::{Kind, metric},
};
use conclave_wire::etcdserverpb as pb;
use serde_json::{Value, json};

use super::{
    background::{Generator, OPEN, PEAK, TIMEOUT, fill, forget, median},
    sample::{Target, measure},
    tables,
};

/// Size of a missed value. Small, so that the entry count dominates the cost.
const SMALL: usize = 64;
/// Size of a value in the snapshot.
const LARGE: usize = 1_024;
/// Duration of the peak throughput measurement.
const PEAK_S: u32 = 20;
/// Duration of the baseline. At least as long as catch-up, so that it includes as many flushes.
const QUIET_S: u32 = 45;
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
    #[arg(long, default_value_t = 5)]
    rounds: u32,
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

pub(super) fn report(plan: &Plan) -> Result<()> {
    let result = run(plan)?;
    tables::print("catch-up", &result)?;
    for case in result["cases"].as_array().into_iter().flatten() {
        let ratio = case["p99_ratio_median"].as_f64().unwrap_or(f64::INFINITY);
        ensure!(ratio <= plan.most, "{}: p99 is {ratio:.2} times the baseline", case["case"]);
    }
    Ok(())
}

/// Runs the plan and returns the results as JSON.
///
/// # Errors
/// Fails if a member fails, does not catch up, catches up the wrong way, or diverges.
fn run(plan: &Plan) -> Result<Value> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut cases = Vec::new();
    for &case in &plan.only {
        cases.push(runtime.block_on(one_case(plan, case)).with_context(|| case.name())?);
    }
    Ok(json!({
        "entries": plan.entries, "state_mb": plan.state_mb, "rounds": plan.rounds,
        "cases": cases,
    }))
}

async fn one_case(plan: &Plan, case: Case) -> Result<Value> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, case.flags(plan))?;
    cluster.leader().await?;
    if case == Case::Snapshot {
        fill(&cluster.urls(), "state", plan.state_mb * 1_024, LARGE).await?;
        cluster.caught_up().await?;
    }
    let peak = measure(&all(&cluster), PEAK, None, PEAK_S)?.ops_per_s;
    let rate = peak / 4.0;
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        let round = one_round(plan, case, &mut cluster, rate).await?;
        eprintln!("{:<14} {round}", case.name());
        rounds.push(round);
    }
    Ok(json!({
        "case": case.name(), "peak": peak, "rate": rate, "rounds": rounds,
        "p99_ratio_median": median(&rounds, "ratio"), "took_s_median": median(&rounds, "took_s"),
    }))
}

async fn one_round(plan: &Plan, case: Case, cluster: &mut Cluster, rate: f64) -> Result<Value> {
    let leader = cluster.leader().await?;
    let victim = (0..cluster.members.len()).find(|n| *n != leader).context("a follower")?;
    let quiet = measure(&all(cluster), OPEN, Some(rate), QUIET_S)?;
    // Compacting earlier would disturb the baseline.
    forget(&cluster.members[leader].url()).await?;
    let had = raft_index(&cluster.members[leader].url()).await?;
    cluster.kill(victim)?;
    fill(&cluster.urls(), "missed", plan.entries, SMALL).await?;

    let survivors = cluster.urls();
    let generator = Generator::start(&survivors, rate)?;
    // Exclude the generator's start-up from the measurement.
    generator.warm().await;
    let started = Instant::now();
    let behind = raft_index(&survivors[0]).await? - had;
    cluster.spawn(victim)?;
    caught_up(&cluster.members[victim].url(), &survivors).await?;
    let elapsed = started.elapsed();
    let busy = generator.finish()?;

    let installed = metric(cluster.members[victim].client, "conclave_archives_installed_total")?;
    ensure!((installed > 0.0) == (case == Case::Snapshot), "{installed} snapshots were installed");
    cluster.leader().await?;
    cluster.caught_up().await?;
    cluster.wait_converged().await?;
    let number = |value: &Value, name: &str| value[name].as_f64().with_context(|| format!("no {name}"));
    let p99 = number(&busy, "p99_ms")?;
    Ok(json!({
        "quiet_p50_ms": quiet.p50_ms, "quiet_p99_ms": quiet.p99_ms,
        "busy_p50_ms": number(&busy, "p50_ms")?, "busy_p99_ms": p99, "busy_max_ms": number(&busy, "max_ms")?,
        "ratio": p99 / quiet.p99_ms, "errors": number(&busy, "errors")?,
        "took_s": elapsed.as_secs_f64(), "entries_behind": behind, "archives": installed,
    }))
}

fn all(cluster: &Cluster) -> Target<'_> {
    let servers = cluster.members.iter().filter_map(|member| member.server.as_ref()).collect();
    Target { servers, endpoints: cluster.urls() }
}

async fn status(url: &str) -> Result<pb::StatusResponse> {
    Ok(Client::connect(url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner())
}

async fn raft_index(url: &str) -> Result<u64> {
    Ok(status(url).await?.raft_index)
}

/// Waits until the member's applied index is close to the cluster's Raft index.
async fn caught_up(url: &str, survivors: &[String]) -> Result<()> {
    /// About 100 ms of writes at a quarter of peak throughput.
    const NEAR: u64 = 1_000;
    let until = Instant::now() + TIMEOUT;
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let (mut last, mut near) = (0, 0);
    while near < 3 {
        ticker.tick().await;
        ensure!(Instant::now() < until, "the follower did not catch up: {last} applied");
        let Ok(Ok(existing)) = tokio::time::timeout(Duration::from_secs(5), status(url)).await else { continue };
        last = existing.raft_applied_index;
        let behind = raft_index(&survivors[0]).await?.saturating_sub(last);
        near = if behind < NEAR { near + 1 } else { 0 };
    }
    Ok(())
}
