//! One round: deploys a site, applies an event, and collects each application's outcome.

use std::{fmt, path::Path, time::Duration};

use anyhow::Result;
use conclave_tests::{delay::delay, process::Kind};

use crate::{
    Args,
    applications::{Application, Library, start_all},
    beacon::Beacon,
    events::{Event, Victim},
    losses::Baseline,
    machines::{MEMBERS, Machines},
    name, refusals,
    routes::{Route, start_relays},
    servers::{Servers, System},
    verdict,
};

/// How long the applications are observed after the member is back.
const AFTERMATH: Duration = Duration::from_secs(6);

/// A round has only one route, because the applications of all five would overload a host with two cores.
#[derive(Clone, Copy)]
pub(crate) struct Round {
    event: Event,
    role: Victim,
    route: Route,
}

impl Round {
    /// Returns each selected combination that has applications.
    pub(crate) fn plan(args: &Args) -> Vec<Self> {
        let mut rounds = Vec::new();
        for &route in args.routes.iter().filter(|route| !Application::plan(args, **route).is_empty()) {
            for &event in &args.events {
                rounds.extend(args.victims.iter().map(|&role| Self { event, role, route }));
            }
        }
        rounds
    }
}

/// Shows the arguments that select this round.
impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--routes={} --events={} --victims={}", name(self.route), name(self.event), name(self.role))
    }
}

pub(crate) async fn run(args: &Args, machines: &Machines, round: Round, dir: &Path) -> Result<()> {
    let Round { event, role, route } = round;
    let mut applications = Application::plan(args, route);
    let mut servers = Servers::deploy(args, machines, dir).await?;
    let expected_victim = role.find(&servers).await?;
    let _relays = start_relays(args, machines, &servers, route, expected_victim, dir).await?;
    start_all(&mut applications, args, machines, expected_victim, dir).await?;

    let victim = role.find(&servers).await?;
    let observer = match servers.cluster() {
        Some(cluster) => Some(cluster.root((victim + 1) % MEMBERS.len()).await?),
        None => None,
    };
    let mut beacon = Beacon { client: observer, written: Vec::new() };
    let baseline = Baseline::take(&applications, &mut beacon).await?;

    check_refusals(&servers).await?;

    let has_slow_locks = applications.iter().any(|application| application.library == Library::ConsulLock);
    let length = Duration::from_secs(args.seconds.unwrap_or(if has_slow_locks { 50 } else { 15 }));
    let has_returned = beacon.during(event.apply(machines, &mut servers, victim, length, dir)).await?;
    beacon.during(delay(AFTERMATH, "the member's return must cost nothing either")).await?;

    let outcomes = baseline.outcomes(&applications, &beacon).await?;
    verdict::print(&outcomes);
    has_returned?;
    check_refusals(&servers).await?;
    if args.system == System::Conclave { verdict::check(Some(event), &outcomes) } else { Ok(()) }
}

async fn check_refusals(servers: &Servers) -> Result<()> {
    match servers.cluster() {
        Some(cluster) if cluster.kind == Kind::Conclave => refusals::check(cluster).await,
        _ => Ok(()),
    }
}
