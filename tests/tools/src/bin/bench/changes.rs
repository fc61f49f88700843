//! Measures client latency during leadership transfer, member addition and backup.
//!
//! *Transfers.* 64 clients write to all three members at full speed while leadership rotates. A gap is the longest time
//! without an acknowledged write around a transfer.
//!
//! *New member, backup.* Puts arrive at a quarter of peak throughput, or as a tenth of 1,000 requests per second.
//! Meanwhile a learner receives a snapshot and is promoted, or a follower is backed up. The result is the median ratio,
//! over several rounds, of that p99 to the baseline p99.
//!
//! A new member on the same machine competes for cores and disk. The `add-isolated` case approximates a separate machine: the
//! data directory is in memory, and the process has the lowest priority.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, Options, Server, conclavectl, metric},
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;
use serde_json::{Value, json};

use super::{
    LARGE_QUOTA,
    background::{Generator, OPEN, PEAK, TIMEOUT, fill, forget, median, wait_one_period},
    cpu, rank,
    sample::{Load, Target, measure},
    tables,
};

const CASES: [&str; 7] = ["move", "add-member", "add-isolated", "backup", "snapshot", "mirror", "compaction"];
/// Clients that write during leadership transfers.
const WRITERS: usize = 64;
/// Acknowledged writes between transfers, to keep their gaps separate.
const BETWEEN: usize = 2_000;
/// Size of a value in the copied state.
const VALUE: usize = 1_024;
/// Puts and linearizable gets a second of the mixed load.
const MIXED: (f64, f64) = (100.0, 900.0);
/// Duration of the peak throughput measurement.
const PEAK_SECONDS: u32 = 10;
/// Interval between promotion attempts. Each connects to all members, so 50 ms would cost a tenth of a core.
const TRY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Number of leadership transfers.
    #[arg(long, default_value_t = 100)]
    moves: usize,
    /// Size of the state that is copied, in megabytes.
    #[arg(long, default_value_t = 1_024)]
    state_mb: u64,
    /// 100 puts and 900 gets a second, instead of puts at a quarter of the peak.
    #[arg(long, conflicts_with = "etcd")]
    mixed: bool,
    /// Seconds per baseline measurement. Use about the duration of a copy.
    #[arg(long, default_value_t = 50)]
    seconds: u32,
    /// Directory for backups and for the member of `add-isolated`. Keep it off the members' disk.
    #[arg(long, default_value = "/dev/shm")]
    backup_to: PathBuf,
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Cases to run; all by default.
    #[arg(long, value_delimiter = ',', value_parser = CASES)]
    only: Vec<String>,
    /// Measure etcd instead, without checking the limits.
    #[arg(long)]
    etcd: bool,
    /// Fail if the p99 write gap of a leadership transfer exceeds this many ms.
    #[arg(long, default_value_t = 300.0)]
    gap_ms: f64,
    /// Fail if the p99 of puts during a copy exceeds this multiple of the baseline.
    #[arg(long, default_value_t = 1.3)]
    most: f64,
    /// Fail if a copy takes more seconds than this.
    #[arg(long, default_value_t = 60.0)]
    copy_s: f64,
}

impl Plan {
    fn kind(&self) -> Kind {
        if self.etcd { Kind::Etcd } else { Kind::Conclave }
    }

    fn was_copied(&self, bytes: u64) -> Result<()> {
        ensure!(bytes >> 20 >= self.state_mb, "the copy has {} MB, not {}", bytes >> 20, self.state_mb);
        Ok(())
    }
}

pub(super) fn report(plan: &Plan) -> Result<()> {
    let result = run(plan)?;
    let name = match (plan.etcd, plan.mixed) {
        (true, _) => "changes-etcd",
        (_, true) => "changes-mixed",
        _ => "changes",
    };
    tables::print(name, &result)?;
    if plan.etcd {
        return Ok(());
    }
    if let Some(gap) = result["moves"]["gap_p99_ms"].as_f64() {
        ensure!(gap <= plan.gap_ms, "the p99 write gap of leadership transfers is {gap:.0} ms");
    }
    // A mirror is an ordinary client, so it is not throttled.
    for case in result["copies"].as_array().into_iter().flatten().filter(|case| case["case"] != "mirror") {
        let (name, number) = (&case["case"], |field: &str| case[field].as_f64().unwrap_or(f64::INFINITY));
        let (ratio, elapsed) = (number("p99_ratio_median"), number("took_s_median"));
        ensure!(ratio <= plan.most, "{name}: p99 is {ratio:.2} times the baseline");
        ensure!(elapsed <= plan.copy_s, "{name}: it took {elapsed:.0} s");
    }
    Ok(())
}

/// Runs the plan and returns the results as JSON.
///
/// # Errors
/// Fails if a member or a request fails.
fn run(plan: &Plan) -> Result<Value> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let chosen = |name: &str| plan.only.is_empty() || plan.only.iter().any(|only| name == only);
    let moves = if chosen("move") { runtime.block_on(moves(plan.kind(), plan.moves))? } else { Value::Null };
    // etcd has one kind of backup.
    let has = |name: &&str| chosen(name) && (plan.kind(), *name) != (Kind::Etcd, "backup");
    let cases: Vec<_> = CASES[1..].iter().copied().filter(has).collect();
    let copies = if cases.is_empty() { Vec::new() } else { runtime.block_on(copies(plan, &cases))? };
    Ok(json!({
        "server": plan.kind().name(), "state_mb": plan.state_mb, "seconds": plan.seconds, "rounds": plan.rounds,
        "mixed": plan.mixed, "backup_to": plan.backup_to,
        "moves": moves, "copies": copies,
    }))
}

pub(super) async fn moves(kind: Kind, times: usize) -> Result<Value> {
    let cluster = Cluster::unproxied(kind, 3, Vec::new())?;
    cluster.leader().await?;
    let mut ids = Vec::new();
    for member in &cluster.members {
        let status = conclave_tests::client::Client::connect(&member.url())
            .await?
            .maintenance
            .status(pb::StatusRequest {})
            .await?;
        ids.push(status.into_inner().header.context("a header")?.member_id);
    }
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    let (mut gaps, mut elapsed) = (Vec::new(), Vec::new());
    for _ in 0..times {
        writers.more(BETWEEN).await?;
        let leader = cluster.leader().await?;
        let mut client = conclave_tests::client::Client::connect(&cluster.members[leader].url()).await?;
        let _ = writers.gap();
        let started = Instant::now();
        client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: ids[(leader + 1) % 3] }).await?;
        elapsed.push(started.elapsed().as_secs_f64() * 1e3);
        writers.more(WRITERS).await?;
        gaps.push(writers.gap().as_secs_f64() * 1e3);
    }
    let acknowledged = writers.stop()?;
    for member in &cluster.members {
        cluster.caught_up().await?;
        acknowledged.check(&member.url(), "w/").await?;
    }
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|part| rank(&mut gaps, part));
    eprintln!("{} moves: gap p50 {p50:.0} ms, p99 {p99:.0} ms, longest {max:.0} ms", gaps.len());
    Ok(json!({
        "moves": gaps.len(), "writes": acknowledged.values.len(), "failures": acknowledged.failures,
        "gap_p50_ms": p50, "gap_p99_ms": p99, "gap_max_ms": max,
        "answer_p50_ms": rank(&mut elapsed, 0.5), "answer_max_ms": rank(&mut elapsed, 1.0), "gaps_ms": gaps,
    }))
}

async fn copies(plan: &Plan, names: &[&str]) -> Result<Vec<Value>> {
    let mut cluster = Cluster::bootstrap(plan.kind(), 3, &[LARGE_QUOTA]).await?;
    fill(&cluster.urls(), "state", plan.state_mb * 1_024, VALUE).await?;
    let peak = measure(&all(&cluster), PEAK, None, PEAK_SECONDS)?.ops_per_s;
    let rate = if plan.mixed { MIXED.0 } else { peak / 4.0 };
    // Compact the fill's history before measuring.
    forget(&cluster.urls()[0]).await?;
    measure(&all(&cluster), OPEN, Some(rate), PEAK_SECONDS)?;
    let mut cases = Vec::new();
    for &name in names {
        let mut rounds = Vec::new();
        for _ in 0..plan.rounds {
            if name == "compaction" {
                fill(&cluster.urls(), "state", plan.state_mb * 1_024, VALUE).await?;
            } else {
                forget(&cluster.urls()[0]).await?;
            }
            let gets = || Generator::of(Load { load: "get", ..OPEN }, &cluster.urls(), MIXED.1);
            let readers = plan.mixed.then(gets).transpose()?;
            if let Some(readers) = &readers {
                readers.warm().await;
            }
            let before = cpu::Ticks::now()?;
            let quiet = measure(&all(&cluster), OPEN, Some(rate), plan.seconds)?;
            let quiet_stolen = before.stolen_since()?;
            if name != "compaction" {
                forget(&cluster.urls()[0]).await?;
            }
            let generator = Generator::start(&cluster.urls(), rate)?;
            generator.warm().await;
            let before = cpu::Ticks::now()?;
            let elsewhere = tempfile::tempdir_in(&plan.backup_to)
                .with_context(|| format!("cannot create a directory in {}", plan.backup_to.display()))?;
            let elapsed = work(&mut cluster, plan, name, &elsewhere.path().join("copy")).await?;
            let stolen = before.stolen_since()?;
            let busy = generator.finish()?;
            let number = |field: &str| busy[field].as_f64().with_context(|| format!("no {field}"));
            let p99 = number("p99_ms")?;
            let mut round = json!({
                "quiet_p50_ms": quiet.p50_ms, "quiet_p99_ms": quiet.p99_ms, "busy_p50_ms": number("p50_ms")?,
                "busy_p99_ms": p99, "busy_max_ms": number("max_ms")?, "errors": number("errors")?,
                "ratio": p99 / quiet.p99_ms, "took_s": elapsed, "stolen": stolen, "quiet_stolen": quiet_stolen,
                "quiet_cores": (quiet.server_cpu_us + quiet.client_cpu_us) * quiet.ops_per_s / 1e6,
            });
            if name == "add-member" {
                let four = Target { endpoints: cluster.urls()[..3].to_vec(), ..all(&cluster) };
                round["four_ratio"] = json!(measure(&four, OPEN, Some(rate), plan.seconds)?.p99_ms / quiet.p99_ms);
            }
            round["gets"] = json!(readers.map(Generator::finish).transpose()?);
            if ["add-member", "add-isolated"].contains(&name) {
                remove_member(&mut cluster).await?;
            }
            eprintln!("{name:<9} {round}");
            rounds.push(round);
        }
        cases.push(json!({
            "case": name, "peak": peak, "rate": rate, "p99_ratio_median": median(&rounds, "ratio"),
            "took_s_median": median(&rounds, "took_s"), "rounds": rounds,
        }));
    }
    Ok(cases)
}

fn all(cluster: &Cluster) -> Target<'_> {
    let servers = cluster.members.iter().filter_map(|member| member.server.as_ref()).collect();
    Target { servers, endpoints: cluster.urls() }
}

/// Command prefix for a server that emulates another machine.
fn low_priority_wrapper() -> Vec<String> {
    vec!["nice".into(), "-19".into()]
}

/// Adds a member and returns the seconds until it votes and serves. `apart` is its data directory if it emulates
/// another machine.
pub(super) async fn add_member(cluster: &mut Cluster, apart: Option<&Path>) -> Result<f64> {
    let started = Instant::now();
    let leader = cluster.leader().await?;
    let n = cluster.plan_added(leader, true).await?;
    if let Some(dir) = apart {
        let member = &mut cluster.members[n];
        dir.clone_into(&mut member.data_dir);
        member.under = low_priority_wrapper();
    }
    cluster.spawn(n)?;
    let id = cluster.table(leader).await?.iter().find(|member| member.is_learner).context("the learner")?.id;
    let mut tries = tokio::time::interval(TRY);
    loop {
        tries.tick().await;
        // Any voter accepts this. etcd's learner does not respond until it has caught up, so it is not asked for the leader.
        let promoted = cluster.client(leader).await?.cluster.member_promote(pb::MemberPromoteRequest { id }).await;
        match promoted {
            Ok(_) => break,
            Err(status) => ensure!(started.elapsed() < TIMEOUT, "the learner was not promoted: {status}"),
        }
    }
    // The member serves once it has applied the backlog and its promotion.
    while cluster.client(n).await?.kv.range(pb::RangeRequest { key: "-".into(), ..Default::default() }).await.is_err() {
        ensure!(started.elapsed() < TIMEOUT, "the new member does not serve");
        tries.tick().await;
    }
    let elapsed = started.elapsed().as_secs_f64();
    if cluster.members[n].server.as_ref().is_some_and(|server| server.kind == Kind::Conclave) {
        let installed = metric(cluster.members[n].client, "conclave_archives_installed_total")?;
        eprintln!("voter after {elapsed:.1} s, {installed} snapshots installed");
    }
    Ok(elapsed)
}

/// Removes the newest member.
pub(super) async fn remove_member(cluster: &mut Cluster) -> Result<()> {
    let n = cluster.members.len() - 1;
    let id = cluster.id(0, &cluster.members[n].name).await?;
    cluster.remove(0, id).await?;
    cluster.kill(n)?;
    std::fs::remove_dir_all(&cluster.members[n].data_dir)?;
    cluster.leader().await?;
    Ok(())
}

/// Runs one of the [`CASES`] and returns its duration in seconds. `to` receives data meant for another machine.
async fn work(cluster: &mut Cluster, plan: &Plan, name: &str, to: &Path) -> Result<f64> {
    let follower = cluster.members[(cluster.leader().await? + 1) % 3].client.to_string();
    let mut command = Command::new(conclavectl()?);
    command.args(["--endpoints", &follower, "--command-timeout", "600s"]);
    let destination;
    match name {
        "add-member" | "add-isolated" => {
            let elapsed = add_member(cluster, (name == "add-isolated").then_some(to)).await?;
            let mut new_member = cluster.client(cluster.members.len() - 1).await?;
            let status = new_member.maintenance.status(pb::StatusRequest {}).await?.into_inner();
            return plan.was_copied(status.db_size.try_into()?).map(|()| elapsed);
        }
        "compaction" => {
            let (url, started) = (cluster.urls().remove(0), Instant::now());
            let responded = async { forget(&url).await.map(|()| started.elapsed().as_secs_f64()) };
            return tokio::join!(responded, wait_one_period(plan.seconds)).0;
        }
        "mirror" => {
            let (under, flags) = (low_priority_wrapper(), vec![LARGE_QUOTA.into()]);
            destination = Server::start(
                Kind::Conclave,
                &Options { data_dir: Some(to.to_owned()), under, flags, ..Options::default() },
            )?;
            command.args([
                "mirror",
                "--prefix=state",
                "--finish",
                "--quiet-period=0",
                "--allow-broken-recipes",
                &destination.url(),
            ])
        }
        _ => command.args(["snapshot", "save"]).args((name == "backup").then_some("--archive")).arg(to),
    };
    let started = Instant::now();
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    ensure!(output.status.success(), "conclavectl: {}", String::from_utf8_lossy(&output.stderr));
    let elapsed = started.elapsed().as_secs_f64();
    if name != "mirror" {
        plan.was_copied(to.metadata()?.len())?;
    }
    Ok(elapsed)
}
