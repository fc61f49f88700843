//! Tests the operator on a real Kubernetes under continuous client load.
//!
//! `scripts/lab.sh` starts Kubernetes (`tests/lab`) and runs the `lab` binary where it can reach Pods and services. The
//! operator runs there as a process that can be killed at any time ([`Operator`]). One cluster goes through all
//! scenarios ([`scenarios`]) while clients use its service ([`Load`]). As in [`conclave_tests::chaos`], their history must be
//! strictly serializable, with no acknowledged write lost. Before that, the lab tests Helm installation ([`charts`]),
//! monitoring ([`monitoring`]), and what releases of the charts meet in production ([`production`]).

mod backups;
mod charts;
#[path = "../../control_plane.rs"]
mod control_plane;
mod hosted_control_plane;
mod load;
mod many;
mod misconfiguration;
mod monitoring;
mod operator;
mod pauses;
mod production;
mod scenarios;
mod test_cluster;
mod users;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use serde_json::json;

use load::Load;
use operator::Operator;
use production::Scenario;
use test_cluster::TestCluster;

#[derive(Debug, Parser)]
#[command(about = "Runs a cluster through its lifecycle under load, and checks the clients' histories")]
struct Args {
    /// Seed for the load and for the timing of operator kills.
    #[arg(long)]
    seed: Option<u64>,
    /// Run only these parts.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Scenarios of the `production` part [default: all but ipv6].
    #[arg(long, value_enum, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Number of clusters in the `many` part.
    #[arg(long, default_value_t = 200)]
    many: usize,
    /// Directory for dashboard images; the lab's directory by default.
    #[arg(long)]
    pictures: Option<PathBuf>,
    /// Do not kill the operator every few seconds.
    #[arg(long)]
    calm: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Install the operator and a cluster from the charts, and check their permissions.
    Charts,
    /// Alerts and dashboards, on a real Prometheus.
    Watched,
    /// Evictions, restores, upgrades and more, on releases of the charts; see `--scenarios`.
    Production,
    /// The full cluster lifecycle under load.
    Life,
    /// Loss of a node, and permanent loss of a majority.
    Loss,
    /// A backup, and a cluster restored from it.
    Restore,
    /// Common user errors and their reporting.
    Mistakes,
    /// A Kubernetes API server backed by an operator-managed cluster.
    Circle,
    /// The operator's resource use with hundreds of clusters.
    Many,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let seed = args.seed.unwrap_or(now);
    println!("seed {seed}");
    let state = PathBuf::from(std::env::var_os("LAB_STATE").context("run this through `scripts/lab.sh`")?);
    let client = kube::Client::try_default().await?;
    let does = |part| args.only.is_empty() || args.only.contains(&part);
    if does(Part::Charts) {
        charts::install(&client, &state).await?;
    }
    if does(Part::Watched) {
        monitoring::watch(&client, &state, args.pictures.as_deref().unwrap_or(&state)).await?;
    }
    if does(Part::Production) {
        let all = Scenario::value_variants().iter().copied().filter(|scenario| *scenario != Scenario::Ipv6);
        let chosen = if args.scenarios.is_empty() { all.collect() } else { args.scenarios.clone() };
        production::run_all(&client, &state, &chosen, seed).await?;
    }
    define()?;
    let kills = (!args.calm).then_some(seed);
    if does(Part::Life) {
        let killed = operated(&state, kills, live(&TestCluster::new(&client, "default", "orders"), seed)).await?;
        println!("the operator was killed {killed} times\n");
        ensure!(args.calm || killed > 10, "the operator was killed too rarely");
    }
    if does(Part::Loss) {
        // The operator replaces a member only after it has observed the full timeout itself, so it must not be killed.
        operated(&state, None, lose(&TestCluster::new(&client, "default", "books"))).await?;
    }
    if does(Part::Restore) {
        operated(&state, kills, backups::restore(&client, "default")).await?;
    }
    if does(Part::Mistakes) {
        operated(&state, None, misconfiguration::check_reported(&client)).await?;
    }
    if does(Part::Circle) {
        operated(&state, None, run_hosted_control_plane(&TestCluster::new(&client, "default", "control"))).await?;
    }
    if does(Part::Many) {
        operated(&state, None, many::manage_clusters(&client, &state, args.many)).await?;
    }
    let log = fs::read_to_string(state.join("logs/apiserver.log"))?;
    ensure!(!log.contains("Cache consistency check failed"), "the API server's cache differed from its store");
    Ok(())
}

/// Runs a scenario with an operator, killed at random if `kills` has a seed. Returns the number of kills.
async fn operated(state: &Path, kills: Option<u64>, scenario: impl Future<Output = Result<()>>) -> Result<usize> {
    let operator = Operator::start(state, kills)?;
    scenario.await.with_context(|| format!("last operator log lines:\n{}", operator.log()))?;
    Ok(operator.kills())
}

/// The load generator has no TLS support; the chart scenarios cover TLS.
fn plain() -> serde_json::Value {
    json!({ "version": env!("CARGO_PKG_VERSION"), "tls": { "mode": "Disabled" } })
}

/// Images are already present, so this only allows for a slow machine.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(300);

async fn begin(subject: &TestCluster, spec: serde_json::Value) -> Result<()> {
    subject.create(spec).await?;
    subject.settled(BOOTSTRAP_TIMEOUT).await?;
    Ok(())
}

async fn lose(subject: &TestCluster) -> Result<()> {
    let mut spec = plain();
    spec["repair"] = json!({ "silentSeconds": 120 });
    begin(subject, spec).await?;
    scenarios::lose_node(subject).await?;
    scenarios::lose_majority(subject).await
}

async fn run_hosted_control_plane(subject: &TestCluster) -> Result<()> {
    begin(subject, plain()).await?;
    hosted_control_plane::close(subject).await
}

async fn live(subject: &TestCluster, seed: u64) -> Result<()> {
    let started = Instant::now();
    begin(subject, plain()).await?;
    println!("{:>6.1} s  created three members", started.elapsed().as_secs_f32());
    scenarios::check_rejections(subject).await?;
    let load = Load::start(&subject.url().await?, seed);
    let rows = scenarios::all(subject).await?;
    let seen = load.check().await?;
    println!("{:?}", seen.history);
    for row in rows {
        row.step.check(row.description, seen.longest_gap(row.from, row.to)?)?;
    }
    Ok(())
}

/// As a user does it: `conclave-operator crd | kubectl apply --server-side -f -`.
fn define() -> Result<()> {
    let mut crd = Command::new("conclave-operator").arg("crd").stdout(Stdio::piped()).spawn()?;
    let definitions = crd.stdout.take().context("stdout is not piped")?;
    let applied = Command::new("kubectl").args(["apply", "--server-side", "-f", "-"]).stdin(definitions).status()?;
    ensure!(crd.wait()?.success() && applied.success(), "the definitions were refused");
    let established = [
        "wait",
        "--for=condition=established",
        "--timeout=30s",
        "crd/conclaveclusters.conclave.dev",
        "crd/conclaveoperations.conclave.dev",
        "crd/conclavebackups.conclave.dev",
        "crd/conclavebackupschedules.conclave.dev",
    ];
    ensure!(Command::new("kubectl").args(established).status()?.success(), "the definition is not served");
    Ok(())
}

/// Finds the first process with matching arguments. All lab processes are visible here.
fn process(predicate: impl Fn(&[&[u8]]) -> bool) -> Result<u32> {
    for process in fs::read_dir("/proc")? {
        let Some(id) = process?.file_name().to_str().and_then(|id| id.parse().ok()) else { continue };
        let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        if predicate(&line.split(|byte| *byte == 0).collect::<Vec<_>>()) {
            return Ok(id);
        }
    }
    bail!("no such process")
}
