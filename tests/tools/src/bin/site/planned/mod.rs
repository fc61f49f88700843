//! Planned work under a `fleet` of applications, none of which may lose anything.
//!
//! Each round deploys one site under one condition, and does all `work` on its `members` in turn. The applications
//! are never restarted, so later work also shows that they reconnect with renewed certificates and passwords.

mod cpu_limit;
mod fleet;
mod members;
mod work;

use std::{fmt, path::Path, time::Duration};

use anyhow::{Context, Result};
use clap::ValueEnum;
use conclave_client::Options;
use conclave_tests::{cluster::Cluster, delay::delay, process::Kind, release::Release};

use crate::{
    Args,
    beacon::Beacon,
    credentials,
    losses::Baseline,
    machines::{MEMBERS, Machines},
    name, refusals,
    routes::Route,
    servers::ETCD_PORT,
    settings, verdict,
};
use fleet::Fleet;
use members::Members;
use work::Work;

const PREVIOUS_RELEASE: Release = Release::LATEST;
/// Longer than the default grace period, so that a lost lock appears in the row of the work that caused it.
const PAUSE: Duration = Duration::from_secs(6);
/// Longer than the default TTL, so that an abandoned registration has expired.
const LAST_PAUSE: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Condition {
    /// The host as it is.
    Ordinary,
    /// Each sync of a member takes 100 ms longer.
    SlowSyncs,
    /// Each member has a quarter of a core. The only work is the restart.
    LimitedCpu,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// The work, in the order in which it is done.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Work::value_variants().to_vec())]
    work: Vec<Work>,
    /// The conditions, each of which gets a new site.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Condition::value_variants().to_vec())]
    conditions: Vec<Condition>,
    /// The size of the fleet, rounded down to whole pairs. The default is 300, or 80 with limited CPU.
    #[arg(long, value_parser = clap::value_parser!(u16).range(14..=2_000))]
    applications: Option<u16>,
}

impl Selection {
    pub(crate) fn rounds(&self) -> Vec<Round> {
        let round = |&condition: &Condition| {
            let is_limited = condition == Condition::LimitedCpu;
            let work = self.work.iter().copied().filter(|work| !is_limited || *work == Work::Restart).collect();
            let applications = self.applications.unwrap_or(if is_limited { 80 } else { 300 }).into();
            Round { condition, work, applications }
        };
        self.conditions.iter().map(round).filter(|round| !round.work.is_empty()).collect()
    }

    /// Builds the release that an upgrade starts from, which cannot be done without a network.
    pub(crate) fn install(&self) -> Result<()> {
        if self.rounds().iter().any(|round| round.work.contains(&Work::Upgrade)) {
            PREVIOUS_RELEASE.programs()?;
        }
        Ok(())
    }
}

pub(crate) struct Round {
    condition: Condition,
    work: Vec<Work>,
    applications: usize,
}

/// Shows the arguments that select this round.
impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "planned --conditions={} --applications={}", name(self.condition), self.applications)
    }
}

impl Round {
    pub(crate) async fn run(&self, args: &Args, machines: &Machines, dir: &Path) -> Result<()> {
        let (cluster, authorities) = settings::configure(Kind::Conclave, machines, dir)?;
        let mut members = self.deploy(args, cluster).await?;
        let fleet = Fleet::start(args, machines, &members.cluster, self.applications).await?;

        let observer = Options::new(Route::List.endpoints("https://", ETCD_PORT, 0).split(',')).mutual_tls_from_pem(
            dir.join("authority.pem"),
            dir.join("root.pem"),
            dir.join("root.key"),
        )?;
        let mut beacon = Beacon { client: Some(observer.connect().await?), written: Vec::new() };
        let baseline = Baseline::take(&fleet.applications, &mut beacon).await?;
        if self.condition == Condition::LimitedCpu {
            members.limit_cpu()?;
        }

        println!("  totals after        time  {}", verdict::COLUMNS);
        let mut outcomes = Vec::new();
        for (number, &work) in (1..).zip(&self.work) {
            let done = beacon.during(work.perform(&mut members, &authorities)).await?;
            let pause = if number == self.work.len() { LAST_PAUSE } else { PAUSE };
            beacon.during(delay(pause, "a loss takes this long to show")).await?;

            outcomes = baseline.outcomes(&fleet.applications, &beacon).await?;
            let seconds = baseline.taken_at.elapsed().as_secs();
            println!("  {:<18}{seconds:>4} s  {}", name(work), verdict::columns(&Vec::from_iter(&outcomes)));
            done.with_context(|| name(work))?;
            refusals::check(&members.cluster).await?;
        }
        verdict::check(None, &outcomes)
    }

    async fn deploy(&self, args: &Args, mut cluster: Cluster) -> Result<Members> {
        if self.condition == Condition::SlowSyncs {
            let prefix = [args.programs.slow_sync.display().to_string(), "100ms".to_owned()];
            cluster.members.iter_mut().for_each(|member| member.under.extend_from_slice(&prefix));
        }
        if self.work.contains(&Work::Upgrade) {
            let released = PREVIOUS_RELEASE.programs()?.join("conclave");
            cluster.members.iter_mut().for_each(|member| member.program = Some(released.clone()));
        }

        cluster.resume(MEMBERS).await?;
        cluster.enable_authentication().await?;
        credentials::create_users(&cluster).await?;
        Ok(Members::new(cluster))
    }
}
