//! The operator's trials, in the Kubernetes that `scripts/lab.sh` begins.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use conclave_tests::lab::{Load, Operator, Subject, backups, charts, circle, many, mistakes, trials, watched};
use serde_json::json;

#[derive(Debug, Parser)]
#[command(
    about = "Takes a cluster through everything that clusters go through, under load, and judges what clients saw"
)]
struct Args {
    /// Of the load, and of when the operator is killed.
    #[arg(long)]
    seed: Option<u64>,
    /// Only these parts of it.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// So many clusters in the part of that name.
    #[arg(long, default_value_t = 200)]
    many: usize,
    /// Where pictures of the dashboards go; into the lab's own folder, if nothing is said.
    #[arg(long)]
    pictures: Option<PathBuf>,
    /// Leave the operator alone; otherwise it is killed every few seconds.
    #[arg(long)]
    calm: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Operator and cluster by their charts, and the rights that they need.
    Charts,
    /// Alerts and dashboards, on a real Prometheus.
    Watched,
    /// Everything that a cluster goes through, under load.
    Life,
    /// A node that is gone, and a majority that is gone for good.
    Loss,
    /// A backup, and a cluster that begins with it.
    Restore,
    /// What people get wrong, and whether they are told.
    Mistakes,
    /// A Kubernetes that stores in a cluster which the operator runs.
    Circle,
    /// Hundreds of clusters, and what the operator needs for them.
    Many,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let seed = args.seed.unwrap_or(now);
    println!("seed {seed}");
    let state = PathBuf::from(std::env::var_os("LAB_STATE").context("this runs in `scripts/lab.sh`")?);
    let client = kube::Client::try_default().await?;
    let does = |part| args.only.is_empty() || args.only.contains(&part);
    if does(Part::Charts) {
        charts::install(&client, &state).await?;
    }
    if does(Part::Watched) {
        watched::watch(&client, &state, args.pictures.as_deref().unwrap_or(&state)).await?;
    }
    define()?;
    let kills = (!args.calm).then_some(seed);
    if does(Part::Life) {
        let killed = operated(&state, kills, live(&Subject::new(&client, "default", "orders"), seed)).await?;
        println!("the operator was killed {killed} times\n");
        ensure!(args.calm || killed > 10, "the operator was left in peace");
    }
    if does(Part::Loss) {
        // It gives up on nobody whom it has not missed for long itself, so it has to live as long.
        operated(&state, None, lose(&Subject::new(&client, "default", "books"))).await?;
    }
    if does(Part::Restore) {
        operated(&state, kills, backups::restore(&client, "default")).await?;
    }
    if does(Part::Mistakes) {
        operated(&state, None, mistakes::are_said(&client)).await?;
    }
    if does(Part::Circle) {
        operated(&state, None, close_circle(&Subject::new(&client, "default", "control"))).await?;
    }
    if does(Part::Many) {
        operated(&state, None, many::look_after(&client, &state, args.many)).await?;
    }
    let log = std::fs::read_to_string(state.join("logs/apiserver.log"))?;
    ensure!(!log.contains("Cache consistency check failed"), "the API server saw something else than its store has");
    Ok(())
}

/// Has an operator at work meanwhile. How often it was killed, if `kills` has a seed for that.
async fn operated(state: &Path, kills: Option<u64>, trial: impl Future<Output = Result<()>>) -> Result<usize> {
    let operator = Operator::start(state, kills)?;
    trial.await.with_context(|| format!("the operator logged last:\n{}", operator.log()))?;
    Ok(operator.kills())
}

/// The load knows no TLS; what has it is tried by the charts.
fn plain() -> serde_json::Value {
    json!({ "version": env!("CARGO_PKG_VERSION"), "tls": { "mode": "Disabled" } })
}

/// Images are there, so this is for the machine.
const FROM_NOTHING: Duration = Duration::from_secs(300);

async fn begin(subject: &Subject, spec: serde_json::Value) -> Result<()> {
    subject.create(spec).await?;
    subject.settled(FROM_NOTHING).await?;
    Ok(())
}

async fn lose(subject: &Subject) -> Result<()> {
    let mut spec = plain();
    spec["repair"] = json!({ "silentSeconds": 120 });
    begin(subject, spec).await?;
    trials::lose_node(subject).await?;
    trials::lose_majority(subject).await
}

async fn close_circle(subject: &Subject) -> Result<()> {
    begin(subject, plain()).await?;
    circle::close(subject).await
}

async fn live(subject: &Subject, seed: u64) -> Result<()> {
    let began = Instant::now();
    begin(subject, plain()).await?;
    println!("{:>6.1} s  three members, from nothing", began.elapsed().as_secs_f32());
    trials::refusals(subject).await?;
    let load = Load::start(&subject.url().await?, seed);
    let rows = trials::all(subject).await?;
    let seen = load.judge().await?;
    println!("\nlongest time in which nobody could write or read what is new:");
    for row in rows {
        println!("{:>6.2} s  {}", seen.longest_silence(row.from, row.to)?.as_secs_f32(), row.what);
    }
    println!("{:?}", seen.history);
    Ok(())
}

/// As a user does it: `conclave-operator crd | kubectl apply --server-side -f -`.
fn define() -> Result<()> {
    let mut crd = Command::new("conclave-operator").arg("crd").stdout(Stdio::piped()).spawn()?;
    let definitions = crd.stdout.take().context("it is piped")?;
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
