//! Measures what resting applications cost three members with mutual TLS.
//!
//! `clients/go/internal/fleet` runs the applications. Each fleet has a new cluster and the machine to itself, because
//! resting costs are mostly wake-ups, which are cheaper on a busy machine.

use std::time::Instant;

use anyhow::Result;
use conclave_tests::{cluster::Cluster, process::Kind};

use super::{
    Plan,
    background::wait_one_period,
    deployed::{certificate_flags, start_with_tls},
    load_program::{Language, LoadProgram},
    middle,
    page::Page,
    sample::Target,
};

/// The name and size of each fleet of applications, and whether its CPU time has a goal.
const APPLICATIONS: [(&str, u32, bool); 2] = [("100 applications", 100, false), ("1,000 applications", 1_000, true)];
const ETCD_CLIENT_CPU_GOAL: f64 = 0.4;
const ON_PACKAGE: &[&str] = &["-package"];

/// These use etcd's client. Afterwards, 100 of them are rewritten per second, to measure the cost of a change.
const REGISTRATIONS: (&str, u32) = ("3,000 registrations", 3_000);
const WITHOUT_LOCKS: &[&str] = &["-locks=false", "-ttl=15s"];
const REGISTRATIONS_CPU_GOAL: f64 = 0.33;
const CHANGES: u32 = 1_000;

const SAMPLES: usize = 3;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(compare(plan))
}

async fn compare(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    for (name, size, has_goal) in APPLICATIONS.into_iter().filter(|(name, ..)| plan.has(name)) {
        let rest = async |kind, flags| Fleet::start(kind, size / plan.shrink, flags).await?.rest(plan).await;
        let on_package = rest(Kind::Conclave, ON_PACKAGE).await?;
        let etcd = rest(Kind::Etcd, &[]).await?;
        let on_etcd_client = rest(Kind::Conclave, &[]).await?;

        // The package's CPU time is one of the everyday jobs.
        let memory = [&on_package, &etcd].map(|side| side.resident_mb.clone());
        page.measurement(&format!("{name} on Conclave's package: memory, MB"), memory);
        let goal = has_goal.then_some(ETCD_CLIENT_CPU_GOAL);
        add_costs(&mut page, &format!("{name} on etcd's client"), goal, [&on_etcd_client, &etcd]);
    }

    let (name, size) = REGISTRATIONS;
    if plan.has(name) {
        let rest_and_change = async |kind| {
            let fleet = Fleet::start(kind, size / plan.shrink, WITHOUT_LOCKS).await?;
            let costs = fleet.rest(plan).await?;
            anyhow::Ok((vec![fleet.cpu_us_per_change(CHANGES / plan.shrink, &costs)?], costs))
        };
        let (our_changes, ours) = rest_and_change(Kind::Conclave).await?;
        let (their_changes, theirs) = rest_and_change(Kind::Etcd).await?;
        add_costs(&mut page, name, Some(REGISTRATIONS_CPU_GOAL), [&ours, &theirs]);
        page.measurement(&format!("{name}: CPU per change, µs"), [our_changes, their_changes]);
    }
    Ok(page)
}

/// Returns the members' CPU time per second, with Conclave's package on Conclave and etcd's client on etcd.
pub(super) async fn resting_cpu(kind: Kind, size: u32, seconds: u32) -> Result<f64> {
    let fleet = Fleet::start(kind, size, if kind == Kind::Conclave { ON_PACKAGE } else { &[] }).await?;
    // The work of the start must not count.
    wait_one_period(seconds).await;
    let cpu_ms_per_s = fleet.cpu_ms_per_s(seconds).await?;
    fleet.applications.counters().map(|_| cpu_ms_per_s / 1e3)
}

fn add_costs(page: &mut Page, name: &str, cpu_goal: Option<f64>, sides: [&RestingCosts; 2]) {
    page.measurement_with_goal(&format!("{name}: CPU, ms/s"), cpu_goal, sides.map(|side| side.cpu_ms_per_s.clone()));
    page.measurement(&format!("{name}: memory, MB"), sides.map(|side| side.resident_mb.clone()));
}

/// The totals of all members.
struct RestingCosts {
    cpu_ms_per_s: Vec<f64>,
    resident_mb: Vec<f64>,
}

struct Fleet {
    applications: LoadProgram,
    cluster: Cluster,
}

impl Fleet {
    async fn start(kind: Kind, size: u32, flags: &[&str]) -> Result<Self> {
        let cluster = start_with_tls(kind)?;
        let mut command = Language::Go.command("applications", &Target::all(&cluster).endpoints)?;
        command.args(flags).args(certificate_flags(&cluster));
        command.arg(format!("-size={}", size.next_multiple_of(10)));
        Ok(Self { applications: LoadProgram::start(&mut command)?, cluster })
    }

    fn cpu_us(&self) -> Result<f64> {
        Target::all(&self.cluster).cpu_us()
    }

    async fn cpu_ms_per_s(&self, seconds: u32) -> Result<f64> {
        let before_us = self.cpu_us()?;
        wait_one_period(seconds).await;
        Ok((self.cpu_us()? - before_us) / 1e3 / f64::from(seconds))
    }

    async fn rest(&self, plan: &Plan) -> Result<RestingCosts> {
        let seconds = plan.steady.steady_seconds;
        // The work of the start must not count.
        wait_one_period(seconds).await;

        let (mut cpu_ms_per_s, mut resident_mb) = (Vec::new(), Vec::new());
        for _ in 0..SAMPLES {
            cpu_ms_per_s.push(self.cpu_ms_per_s(seconds).await?);
            resident_mb.push(Target::all(&self.cluster).resident_mb()?);
        }

        // The applications answer only if they have lost nothing.
        self.applications.counters()?;
        Ok(RestingCosts { cpu_ms_per_s, resident_mb })
    }

    /// Returns the CPU time beyond that of resting.
    fn cpu_us_per_change(&self, count: u32, resting: &RestingCosts) -> Result<f64> {
        let started = Instant::now();
        let before_us = self.cpu_us()?;
        self.applications.change(count)?;

        let resting_us = middle(&mut resting.cpu_ms_per_s.clone()) * 1e3 * started.elapsed().as_secs_f64();
        Ok((self.cpu_us()? - before_us - resting_us) / f64::from(count))
    }
}
