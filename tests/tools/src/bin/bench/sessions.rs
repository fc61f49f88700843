//! Measures many resting sessions on three members, and what an application costs in each language.
//!
//! Each case has a new cluster and the machine to itself. `docs/internals/measurements.md` has the method.

use std::{slice, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::Kind,
};
use conclave_wire::etcdserverpb as pb;

use super::{
    background::wait_one_period,
    deployed::{certificate_flags, start_with_tls},
    discovery::in_parallel,
    load_program::{Counters, Language, LoadProgram},
    report::{Column, MissedLimits, Report},
    sample::Target,
};

/// A column's name, its server, and whether its clients use Conclave's package.
type Case = (&'static str, Kind, bool);

const ON_PACKAGE: Case = ("Conclave's Go package", Kind::Conclave, true);
const ON_ETCD_CLIENT: Case = ("Conclave, etcd's client", Kind::Conclave, false);
const ETCD: Case = ("etcd", Kind::Etcd, false);

const SAMPLES: usize = 3;

const COST_SESSIONS: u32 = 10_000;
/// A store that never changed would hide the work after each change, and many writes would drown the result in noise.
const COST_WRITES_PER_SECOND: u32 = 4;
const MAX_CPU_MULTIPLE: f64 = 3.0;
const MAX_MEMORY_MULTIPLE: f64 = 2.5;

const CAPACITY_SESSIONS: u32 = 100_000;
const CAPACITY_WRITES_PER_SECOND: u32 = 50;
const MAX_WRITE_P99_MS: f64 = 100.0;
/// The time beyond a TTL in which a new leader is elected, and expires the sessions that were not renewed.
const EXPIRY_MARGIN_SECONDS: u32 = 5;

const APPLICATIONS: u32 = 100;
/// Each has its own threads, and a Python process with a thousand threads misses its heartbeats.
const PYTHON_APPLICATIONS_PER_PROCESS: u32 = 10;
/// Covers one renewal of every application's session.
const APPLICATION_SAMPLE_SECONDS: u32 = 7;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Part {
    /// What 10,000 sessions cost, beside plain leases
    Cost,
    /// 100,000 sessions and a writer, through the leader's death
    Capacity,
    /// What 100,000 resting sessions cost, without a failure
    Rest,
    /// What a resting Go, Rust and Python application costs
    Applications,
}

// clap would use a doc comment as the program's description.
#[derive(Debug, clap::Args)]
pub(super) struct Plan {
    /// The parts to run.
    #[arg(long, value_delimiter = ',', default_value = "cost,capacity,applications")]
    part: Vec<Part>,
    /// Divide the numbers of sessions and applications by this, for a quick run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    shrink: u32,
    /// Seconds of each sample. A third of the TTL covers one renewal of every session.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    seconds: u32,
    /// The sessions' TTL in seconds. Applications use their defaults.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(2..=3_600))]
    ttl: u32,
    /// Leave out etcd.
    #[arg(long)]
    without_etcd: bool,
}

impl Plan {
    pub(super) fn published(shrink: u32) -> Self {
        let (seconds, ttl) = if shrink == 1 { (10, 30) } else { (1, 10) };
        Self { part: Vec::new(), shrink, seconds, ttl, without_etcd: false }
    }

    fn open_sessions(&self, cluster: &Cluster, size: u32, uses_package: bool) -> Result<LoadProgram> {
        let mut command = Language::Go.command("sessions", &Target::all(cluster).endpoints)?;
        command.args([format!("--size={size}"), format!("--ttl={}s", self.ttl), format!("--package={uses_package}")]);
        LoadProgram::start(&mut command)
    }
}

/// Prints a table for each part.
///
/// # Errors
/// Fails if a load does, or a result exceeds its limit.
pub(super) async fn report(plan: &Plan) -> Result<()> {
    let mut missed = Vec::new();
    for &part in &plan.part {
        missed.extend(measure(plan, part).await?.print(&format!("{part:?}")));
    }
    ensure!(missed.is_empty(), MissedLimits(missed));
    Ok(())
}

pub(super) async fn measure(plan: &Plan, part: Part) -> Result<Report> {
    let mut report = Report::default();
    let etcd = (!plan.without_etcd).then_some(ETCD);
    match part {
        Part::Cost => {
            let leases = cost(plan, ON_ETCD_CLIENT, &mut report).await?;
            let sessions = cost(plan, ON_PACKAGE, &mut report).await?;
            if let Some(case) = etcd {
                cost(plan, case, &mut report).await?;
            }

            // With few sessions, the leases' share can vanish in the noise.
            let column = report.column(ON_PACKAGE.0);
            for (sessions, leases) in sessions.iter().zip(leases) {
                if leases.members_ms_per_s > 0.0 {
                    let multiple = sessions.members_ms_per_s / leases.members_ms_per_s;
                    column.add_limited("Added CPU, as a multiple of leases", multiple, MAX_CPU_MULTIPLE);
                }
                if leases.members_mb > 0.0 {
                    let multiple = sessions.members_mb / leases.members_mb;
                    column.add_limited("Added memory, as a multiple of leases", multiple, MAX_MEMORY_MULTIPLE);
                }
            }
        }
        Part::Capacity => {
            for case in [ON_PACKAGE].into_iter().chain(etcd) {
                capacity(plan, case, report.column(case.0)).await.context(case.0)?;
            }
        }
        Part::Rest => {
            for case in [ON_PACKAGE].into_iter().chain(etcd) {
                rest(plan, case, report.column(case.0)).await.context(case.0)?;
            }
        }
        Part::Applications => {
            for language in [Language::Go, Language::Rust, Language::Python] {
                let name = format!("{language:?}");
                applications(plan, language, report.column(&name)).await.context(name)?;
            }
        }
    }
    Ok(report)
}

/// The members' totals, and the load's CPU time.
#[derive(Clone, Copy)]
struct Usage {
    members_ms_per_s: f64,
    members_mb: f64,
    load_ms_per_s: f64,
}

impl Usage {
    async fn sample(cluster: &Cluster, load: &[LoadProgram], seconds: u32) -> Result<Self> {
        let members = Target::all(cluster);
        let load_us = || total(load, |counters| counters.cpu_us);
        let load_before_us = load_us()?;
        let members_before_us = members.cpu_us()?;
        let started = Instant::now();

        wait_one_period(seconds).await;
        let elapsed_ms = started.elapsed().as_secs_f64() * 1e3;
        Ok(Self {
            members_ms_per_s: (members.cpu_us()? - members_before_us) / elapsed_ms,
            members_mb: members.resident_mb()?,
            load_ms_per_s: (load_us()? - load_before_us) / elapsed_ms,
        })
    }

    async fn samples(cluster: &Cluster, load: &[LoadProgram], seconds: u32) -> Result<Vec<Self>> {
        let mut samples = Vec::new();
        for _ in 0..SAMPLES {
            samples.push(Self::sample(cluster, load, seconds).await?);
        }
        Ok(samples)
    }

    /// Returns what the load that `start` returns adds to a cluster that has just started.
    async fn added(
        cluster: &Cluster,
        seconds: u32,
        start: impl FnOnce() -> Result<Vec<LoadProgram>>,
    ) -> Result<(Vec<Self>, Vec<LoadProgram>)> {
        // The work of either start must not count.
        let settle_seconds = seconds.div_ceil(5);
        wait_one_period(settle_seconds).await;
        let base = Self::sample(cluster, &[], seconds.div_ceil(2)).await?;

        let load = start()?;
        wait_one_period(settle_seconds).await;
        let mut samples = Self::samples(cluster, &load, seconds).await?;
        for usage in &mut samples {
            usage.members_ms_per_s -= base.members_ms_per_s;
            usage.members_mb -= base.members_mb;
        }

        let lost = total(&load, |counters| counters.lost)?;
        ensure!(lost == 0.0, "{lost} sessions or locks were lost");
        Ok((samples, load))
    }
}

fn total(programs: &[LoadProgram], field: fn(Counters) -> f64) -> Result<f64> {
    programs.iter().map(|program| program.counters().map(field)).sum()
}

fn start_writer(cluster: &Cluster, per_second: u32) -> Result<LoadProgram> {
    let mut command = Language::Go.command("write", &Target::all(cluster).endpoints)?;
    LoadProgram::start(command.arg(format!("--size={per_second}")))
}

async fn cost(plan: &Plan, (name, kind, uses_package): Case, report: &mut Report) -> Result<Vec<Usage>> {
    let size = COST_SESSIONS / plan.shrink;
    let cluster = Cluster::unproxied(kind, 3, Vec::new())?;
    let _writer = start_writer(&cluster, COST_WRITES_PER_SECOND)?;
    let open = || Ok(vec![plan.open_sessions(&cluster, size, uses_package)?]);
    let (samples, sessions) = Usage::added(&cluster, plan.seconds, open).await.context(name)?;
    let opened = total(&sessions, |counters| counters.opened)?;
    ensure!(opened == f64::from(size), "{name}: only {opened} of {size} sessions were opened");

    let column = report.column(name);
    for usage in &samples {
        column.add("Members' added CPU, ms/s", usage.members_ms_per_s);
        column.add("Members' added memory, MB", usage.members_mb);
        column.add("Clients' CPU, ms/s", usage.load_ms_per_s);
    }
    Ok(samples)
}

async fn rest(plan: &Plan, (_, kind, uses_package): Case, column: &mut Column) -> Result<()> {
    let size = CAPACITY_SESSIONS / plan.shrink;
    let cluster = Cluster::unproxied(kind, 3, Vec::new())?;
    let writer = start_writer(&cluster, CAPACITY_WRITES_PER_SECOND)?;
    let sessions = plan.open_sessions(&cluster, size, uses_package)?;
    // The work of the start must not count.
    wait_one_period(plan.seconds.div_ceil(2)).await;
    writer.counters()?;

    add_resting_costs(plan, &cluster, &sessions, column).await?;
    let writes = writer.counters()?;
    let p99_ms = writes.p99_ms.context("no write ended")?;
    column.add_p99("Writes beside resting sessions: p99, ms", p99_ms, writes.recent_writes, None);
    let Counters { opened, lost, .. } = sessions.counters()?;
    column.add("Sessions not opened, or lost", f64::from(size) - opened + lost);
    Ok(())
}

/// By default, 1,500 writes are due meanwhile. That leaves the 1,000 of a percentile even if the busy writer skips some.
async fn add_resting_costs(plan: &Plan, cluster: &Cluster, sessions: &LoadProgram, column: &mut Column) -> Result<()> {
    for usage in Usage::samples(cluster, slice::from_ref(sessions), plan.seconds).await? {
        column.add("Members' CPU, ms/s", usage.members_ms_per_s);
        column.add("Members' memory, MB", usage.members_mb);
        column.add("Clients' CPU, ms/s", usage.load_ms_per_s);
    }
    Ok(())
}

async fn capacity(plan: &Plan, (_, kind, uses_package): Case, column: &mut Column) -> Result<()> {
    let limit = |value: f64| (kind == Kind::Conclave).then_some(value);
    let size = CAPACITY_SESSIONS / plan.shrink;
    let mut cluster = Cluster::unproxied(kind, 3, Vec::new())?;
    let writer = start_writer(&cluster, CAPACITY_WRITES_PER_SECOND)?;
    let add_write_latency = |column: &mut Column, period: &str, limit: Option<f64>| {
        let counters = writer.counters()?;
        // A cluster that has collapsed may complete no write in the period.
        let Some(p99_ms) = counters.p99_ms else {
            ensure!(kind == Kind::Etcd, "no write ended {period}");
            return Ok(());
        };
        column.add_p99(&format!("Writes {period}: p99, ms"), p99_ms, counters.recent_writes, limit);
        anyhow::Ok(())
    };

    let started = Instant::now();
    let sessions = plan.open_sessions(&cluster, size, uses_package)?;
    let opened = sessions.counters()?.opened;
    column.add("Sessions opened", opened);
    column.add_limited("Sessions not opened", f64::from(size) - opened, limit(0.0));
    column.add("Time to open them, s", started.elapsed().as_secs_f64());
    add_write_latency(column, "while they open", None)?;

    add_resting_costs(plan, &cluster, &sessions, column).await?;
    add_write_latency(column, "beside resting sessions", limit(MAX_WRITE_P99_MS))?;
    let lost = sessions.counters()?.lost;
    column.add_limited("Sessions lost before any failure", lost, limit(0.0));
    if lost > 0.0 {
        return Ok(());
    }

    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    let expiry_seconds = plan.ttl + EXPIRY_MARGIN_SECONDS;
    wait_one_period(expiry_seconds).await;
    add_write_latency(column, "after the leader's death", None)?;
    column.add("Writes that failed", writer.counters()?.failed);
    let counters = sessions.counters()?;
    // A client may not know yet that its session has expired.
    let expired =
        if counters.lost == 0.0 { opened - count_session_keys(&cluster, (leader + 1) % 3).await? } else { 0.0 };
    column.add_limited("Sessions lost after the leader's death", counters.lost.max(expired), limit(0.0));
    if uses_package {
        column.add_limited("Locks that lapsed", counters.lapsed, 0.0);
    }
    Ok(())
}

async fn count_session_keys(cluster: &Cluster, member: usize) -> Result<f64> {
    let request =
        pb::RangeRequest { key: "alive/".into(), range_end: "alive0".into(), count_only: true, ..Default::default() };
    eventually("count of the sessions' keys", async || {
        Ok(cluster.client(member).await?.kv.range(request.clone()).await?.into_inner().count as f64)
    })
    .await
}

async fn applications(plan: &Plan, language: Language, column: &mut Column) -> Result<()> {
    let size = (APPLICATIONS / plan.shrink).next_multiple_of(10);
    let cluster = start_with_tls(Kind::Conclave)?;
    let per_process = if matches!(language, Language::Python) { PYTHON_APPLICATIONS_PER_PROCESS } else { size };
    let command = |_| {
        let mut command = language.command("applications", &Target::all(&cluster).endpoints)?;
        command.arg(format!("--size={per_process}")).args(certificate_flags(&cluster));
        command.args(matches!(language, Language::Go).then_some("--package"));
        Ok(command)
    };
    let commands = (0..size / per_process).map(command).collect::<Result<Vec<_>>>()?;
    let start_all = || Ok(in_parallel(commands, |mut command| LoadProgram::start(&mut command), || ())?.0);

    let (samples, _) = Usage::added(&cluster, plan.seconds.min(APPLICATION_SAMPLE_SECONDS), start_all).await?;
    let per_application = 1e3 / f64::from(size);
    for usage in samples {
        column.add("Members' CPU per application, µs/s", usage.members_ms_per_s * per_application);
        column.add("The application's own CPU, µs/s", usage.load_ms_per_s * per_application);
    }
    Ok(())
}
