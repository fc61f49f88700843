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

use super::{
    LARGE_QUOTA,
    background::{TIMEOUT, fill, forget, wait_one_period},
    impact::{OPEN, Round, Traffic},
    rank,
    report::{Column, Report},
    sample::Load,
};

const CASES: [&str; 7] = ["move", "add-member", "add-isolated", "backup", "snapshot", "mirror", "compaction"];
/// Clients that write during leadership transfers.
const WRITERS: usize = 64;
/// Acknowledged writes between transfers, to keep their gaps separate.
const BETWEEN: usize = 2_000;
/// Size of a value in the copied state.
const VALUE: usize = 1_024;
/// The two parts of the mixed load.
const MIXED_PUTS: Traffic = Traffic { load: OPEN, rate: 100.0 };
const MIXED_GETS: Traffic = Traffic { load: Load { load: "get", ..OPEN }, rate: 900.0 };
/// The longest duration of the peak throughput measurement, and of the warm-up.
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
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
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

pub(super) async fn report(plan: &Plan) -> Result<()> {
    let mut report = Report::default();
    let is_chosen = |name: &str| plan.only.is_empty() || plan.only.iter().any(|only| name == only);
    if is_chosen("move") {
        moves(plan.kind(), plan.moves, (!plan.etcd).then_some(plan.gap_ms), report.add_column("move")).await?;
    }

    // etcd has one kind of backup.
    let can_run = |name: &str| !plan.etcd || name != "backup";
    let cases: Vec<_> = CASES[1..].iter().copied().filter(|name| is_chosen(name) && can_run(name)).collect();
    if !cases.is_empty() {
        copies(plan, &cases, &mut report).await?;
    }

    report.finish(match (plan.etcd, plan.mixed) {
        (true, _) => "changes-etcd",
        (_, true) => "changes-mixed",
        _ => "changes",
    })
}

pub(super) async fn moves(kind: Kind, times: usize, max_gap_ms: Option<f64>, column: &mut Column) -> Result<()> {
    let cluster = Cluster::unproxied(kind, 3, Vec::new())?;
    cluster.leader().await?;
    let mut ids = Vec::new();
    for n in 0..3 {
        ids.push(cluster.status(n).await?.header.context("a header")?.member_id);
    }
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    let (mut gaps, mut elapsed) = (Vec::new(), Vec::new());
    for _ in 0..times {
        writers.more(BETWEEN).await?;
        let leader = cluster.leader().await?;
        let mut client = cluster.client(leader).await?;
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

    column.add("leadership transfer: write gap, median, ms", rank(&mut gaps, 0.5));
    column.add_limited("leadership transfer: write gap, p99, ms", rank(&mut gaps, 0.99), max_gap_ms);
    column.add("leadership transfer: call, median, ms", rank(&mut elapsed, 0.5));
    Ok(())
}

async fn copies(plan: &Plan, names: &[&str], report: &mut Report) -> Result<()> {
    let mut cluster = Cluster::bootstrap(plan.kind(), 3, &[LARGE_QUOTA]).await?;
    fill(&cluster.urls(), "state", plan.state_mb * 1_024, VALUE).await?;
    let seconds = PEAK_SECONDS.min(plan.seconds);
    // The mixed load needs this too, to create the keys that it reads.
    let quarter = Traffic::quarter_of_peak(&cluster, seconds)?;
    let puts = if plan.mixed { MIXED_PUTS } else { quarter };
    // Compact the fill's history before measuring.
    forget(&cluster.urls()[0]).await?;
    puts.run_for(&cluster.urls(), seconds).await?;

    for name in names {
        let column = report.add_column(name);
        for _ in 0..plan.rounds {
            one_round(plan, name, &mut cluster, puts, column).await?;
        }
    }
    Ok(())
}

async fn one_round(plan: &Plan, name: &str, cluster: &mut Cluster, puts: Traffic, column: &mut Column) -> Result<()> {
    let urls = cluster.urls();
    if name == "compaction" {
        fill(&urls, "state", plan.state_mb * 1_024, VALUE).await?;
    } else {
        forget(&urls[0]).await?;
    }
    let gets = if plan.mixed { Some(MIXED_GETS.start(&urls).await?) } else { None };
    let baseline = puts.run_for(&urls, plan.seconds).await?;
    if name != "compaction" {
        forget(&urls[0]).await?;
    }

    let elsewhere = tempfile::tempdir_in(&plan.backup_to)
        .with_context(|| format!("cannot create a directory in {}", plan.backup_to.display()))?;
    let recording = puts.start(&urls).await?;
    let seconds = work(cluster, plan, name, &elsewhere.path().join("copy")).await?;
    let round = Round { baseline, during: recording.finish()?, seconds };

    // A mirror is an ordinary client, so it is not throttled.
    let is_limited = !plan.etcd && name != "mirror";
    round.report(column, is_limited.then_some(plan.most), is_limited.then_some(plan.copy_s));
    if name == "add-member" {
        let afterwards = puts.run_for(&urls, plan.seconds).await?;
        column.add("p99 with four members / baseline", afterwards.p99_ms() / round.baseline.p99_ms());
    }
    if let Some(gets) = gets {
        column.add("Get p99, ms", gets.finish()?.p99_ms());
    }

    if ["add-member", "add-isolated"].contains(&name) {
        remove_member(cluster).await?;
    }
    Ok(())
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
