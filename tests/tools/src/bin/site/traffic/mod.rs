//! Counts the requests that fail on each route while instances and members come and go.
//!
//! One application machine runs the `instances`. The other runs the proxies and resolvers of all `routes`, configured
//! from the manual's text, and their `callers`. One site goes through all `events`. It has neither TLS nor
//! authentication, like the manual's examples. With `--handovers`, the service is a leader with two standbys instead.

mod callers;
mod events;
mod handovers;
mod instances;
mod routes;

use std::{
    fmt,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use conclave_tests::{
    chaos::network::ADDRESSES,
    cluster::{Cluster, Layout},
    delay::delay,
    process::{Kind, Process},
};

use crate::{
    Args,
    machines::{APPLICATIONS, MEMBERS, Machines},
    name,
    servers::{CONSUL_PORT, Servers, System, consul_agent},
};
use callers::Caller;
use events::Event;
use instances::Instances;
use routes::Route;

const INSTANCE_MACHINE: usize = APPLICATIONS.start;
const CALLER_MACHINE: usize = APPLICATIONS.start + 1;
const POLL_PAUSE: Duration = Duration::from_millis(200);
/// Gives Consul's zone the name and the TTLs of Conclave's, so that the same configurations fit.
const CONSUL_DNS_FLAGS: [&str; 2] =
    ["-domain=conclave", r#"-hcl=dns_config { service_ttl { "*" = "1s" } soa { min_ttl = 1 } }"#];

#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// The events, in the order in which they happen.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Event::value_variants().to_vec())]
    events: Vec<Event>,
    /// Instead of the events, hand a leader's lock over this often behind HAProxy, and compare that with planned stops.
    #[arg(long, conflicts_with = "events", value_parser = clap::value_parser!(u16).range(4..))]
    handovers: Option<u16>,
}

/// Shows the arguments that select this round.
impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(count) = self.handovers {
            return write!(f, "traffic --handovers={count}");
        }
        let events: Vec<_> = self.events.iter().copied().map(name).collect();
        write!(f, "traffic --events={}", events.join(","))
    }
}

/// Installs the routes' programs, which cannot be done without a network.
pub(crate) fn install(selection: &Selection, system: System) -> Result<()> {
    if selection.handovers.is_some() {
        ensure!(system == System::Conclave, "only conclave has handovers");
        return Ok(());
    }
    ensure!(matches!(system, System::Conclave | System::Consul), "traffic runs only on conclave and consul");
    Route::of(system).try_for_each(|route| route.program().map(drop))
}

/// What all parts of a round need to start a process.
#[derive(Clone, Copy)]
struct Site<'a> {
    args: &'a Args,
    machines: &'a Machines,
    dir: &'a Path,
}

impl Selection {
    pub(crate) async fn run(&self, args: &Args, machines: &Machines, dir: &Path) -> Result<()> {
        let site = Site { args, machines, dir };
        let (mut servers, _agents) = site.deploy_servers()?;
        servers.leader().await?;
        if let Some(count) = self.handovers {
            return handovers::measure(site, count.into()).await;
        }

        let mut instances = Instances::deploy(site).await?;
        let routes: Vec<_> = Route::of(args.system).collect();
        let mut callers = routes.iter().map(|route| route.start(site)).collect::<Result<Vec<_>>>()?;
        wait_until_balanced(&callers, &instances).await?;
        callers.iter_mut().try_for_each(Caller::skip_requests)?;

        print_row("event", "requests", routes.iter().map(|route| name(*route)));
        let mut misses = Vec::new();
        for &event in &self.events {
            let began = SystemTime::now();
            event.apply(site, &mut servers, &mut instances).await.with_context(|| name(event))?;
            delay(event.aftermath(), "a failure takes this long to show").await;
            wait_until_balanced(&callers, &instances).await.with_context(|| name(event))?;

            let counts = callers.iter_mut().map(|caller| caller.count(began, event.allowance()));
            let counts = counts.collect::<Result<Vec<_>>>()?;
            let fewest = counts.iter().map(|count| count.requests).min().unwrap_or_default();
            print_row(&name(event), &fewest.to_string(), counts.iter().map(ToString::to_string));
            for (route, count) in routes.iter().zip(&counts) {
                misses.extend(count.late.first().map(|first| format!("{}, {}: {first}", name(event), name(*route))));
            }
        }

        ensure!(args.system == System::Consul || misses.is_empty(), "requests failed:\n{}", misses.join("\n"));
        Ok(())
    }
}

impl Site<'_> {
    /// Starts the servers. Consul also gets an agent on each application machine.
    fn deploy_servers(self) -> Result<(Servers, Vec<Process>)> {
        let mut agents = Vec::new();
        let mut servers = if self.args.system == System::Consul {
            let mut commands = Vec::new();
            for machine in MEMBERS.chain(APPLICATIONS) {
                let mut command = consul_agent(self.args, self.machines, machine, self.dir)?;
                command.args(CONSUL_DNS_FLAGS);
                commands.push(command);
            }
            for mut command in commands.split_off(MEMBERS.end) {
                agents.push(Process::spawn_group(&mut command)?);
            }
            Servers::Other { system: System::Consul, commands, processes: Default::default() }
        } else {
            Servers::Cluster(Box::new(self.configure_cluster()?))
        };

        MEMBERS.into_iter().try_for_each(|member| servers.start(member))?;
        Ok((servers, agents))
    }

    fn configure_cluster(self) -> Result<Cluster> {
        let mut cluster = Cluster::configure(&Layout {
            kind: Kind::Conclave,
            size: MEMBERS.len(),
            seed: 0,
            flags: vec!["--auto-compaction-retention=1h".to_owned()],
            dir: Some(self.dir.to_owned()),
            addresses: self.machines.member_addresses(),
        })?;
        for (member, host) in cluster.members.iter_mut().zip(ADDRESSES) {
            member.flags.push(format!("--listen-dns={host}:8600"));
            member.flags.push(format!("--listen-xds-urls=http://{host}:18000"));
            member.flags.push(format!("--listen-consul-urls=http://{host}:{CONSUL_PORT}"));
        }
        Ok(cluster)
    }
}

/// Waits until every route reaches every instance. A route that has missed a change must not pass unnoticed.
async fn wait_until_balanced(callers: &[Caller], instances: &Instances<'_>) -> Result<()> {
    for caller in callers {
        caller.wait_until_it_reaches(&instances.addresses()).await?;
    }
    Ok(())
}

fn print_row(event: &str, requests: &str, cells: impl Iterator<Item = String>) {
    let cells: Vec<_> = cells.map(|cell| format!("{cell:>10}")).collect();
    println!("  {event:<15}{requests:>9}{}", cells.concat());
}
