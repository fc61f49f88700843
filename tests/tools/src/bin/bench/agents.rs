//! Compares `conclavectl consul agent` with Consul's agent. Each figure has a new server, and each agent is a process.

use std::{
    net::Ipv4Addr,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    consul::{Connection, Ports},
    consul_agent::{Agent, Upstream},
    drop_in::{Started, retry_until_ok},
    process::{Kind, Options, Server, metric, script},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{
    background::wait_one_period,
    cpu,
    discovery::{raise_file_limit, resident_mb},
    middle,
    page::first_line,
    report::{MissedLimits, table},
};

const SERVICES: usize = 20;
const DEATHS: u32 = 3;
const FAILED_CHECKS: u32 = 5;
const INSTANCES_PER_NODE: u32 = 5;
/// Agents that start at the same time.
const START_BATCH: usize = 25;
const IDLE_PERIOD: Duration = Duration::from_millis(500);

// clap would use a doc comment as the program's description.
#[derive(Debug, clap::Args)]
pub(super) struct Plan {
    /// Number of Conclave's idle agents.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1500))]
    agents: u32,
    /// Number of Consul's idle agents, whose gossip needs more of the machine.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1500))]
    consul_agents: u32,
    /// Number of nodes in the catalog, and of node watchers.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=5000))]
    nodes: u32,
    /// Seconds for which agents run while log entries are counted, and before memory is read.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Figures to measure.
    #[arg(long, value_delimiter = ',', default_value = "death,log,memory,watchers")]
    figure: Vec<Figure>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Figure {
    Death,
    Log,
    Memory,
    Watchers,
}

impl Figure {
    /// Returns the figure's description, and the highest value that meets the goal.
    fn goal(self, plan: &Plan, of_consul: f64) -> (String, f64) {
        let Plan { agents, consul_agents, nodes, seconds, .. } = plan;
        match self {
            Self::Death => (format!("Seconds until a dead machine has no lock or traffic, worst of {DEATHS}"), 15.0),
            Self::Log => (format!("Log entries in {seconds} s, {agents} idle agents (Consul: {consul_agents})"), 0.0),
            Self::Memory => (format!("Resident MB of an agent with {SERVICES} services"), of_consul / 2.0),
            Self::Watchers => (format!("CPU ms for a failed check, {nodes} nodes and watchers"), of_consul * 2.0),
        }
    }

    async fn measure(self, plan: &Plan, system: System) -> Result<f64> {
        match self {
            Self::Death => system.seconds_to_notice_death(),
            Self::Log => system.idle_log_entries(plan).await,
            Self::Memory => system.agent_mb(plan).await,
            Self::Watchers => system.failed_check_cpu_ms(plan.nodes),
        }
    }
}

/// # Errors
/// Fails if a request does, or a goal is missed.
pub(super) async fn report(plan: &Plan) -> Result<()> {
    raise_file_limit()?;
    let consul = script("scripts/applications.sh", &["consul"])?;
    let version = first_line(Command::new(&consul).arg("version"))?;

    let mut rows = Vec::new();
    let mut missed = Vec::new();
    for figure in &plan.figure {
        let ours = figure.measure(plan, System::conclave()?).await.with_context(|| format!("{figure:?}"))?;
        let theirs =
            figure.measure(plan, System::consul(&consul)?).await.with_context(|| format!("Consul: {figure:?}"))?;
        let (name, goal) = figure.goal(plan, theirs);
        missed.extend((ours > goal).then(|| name.clone()));
        rows.push(vec![name, format!("{ours:.1}"), format!("{theirs:.1}"), format!("{goal:.1}")]);
    }

    println!("{}", table(&["Measure", "Conclave", &version, "Goal, at most"], rows.into_iter()));
    ensure!(missed.is_empty(), MissedLimits(missed));
    Ok(())
}

enum ServerProcess {
    Conclave(Server),
    Consul { process: Started, _dir: tempfile::TempDir },
}

struct System {
    upstream: Upstream,
    server: ServerProcess,
}

impl System {
    fn conclave() -> Result<Self> {
        let ports = Ports::free()?;
        let server = Server::start(Kind::Conclave, &Options { flags: ports.flags(), ..Options::default() })?;
        ports.wait_until_writable()?;
        Ok(Self { upstream: Upstream { ports, consul: None }, server: ServerProcess::Conclave(server) })
    }

    fn consul(program: &Path) -> Result<Self> {
        let ports = Ports::free()?;
        let dir = tempfile::tempdir()?;
        let server = ServerProcess::Consul { process: ports.start_consul(program, dir.path())?, _dir: dir };
        Ok(Self { upstream: Upstream { ports, consul: Some(program.to_owned()) }, server })
    }

    fn pid(&self) -> u32 {
        match &self.server {
            ServerProcess::Conclave(server) => server.pid(),
            ServerProcess::Consul { process, .. } => process.pid(),
        }
    }

    fn committed_entries(&self) -> Result<f64> {
        if let ServerProcess::Conclave(server) = &self.server {
            return metric(server.client, "etcd_server_proposals_committed_total");
        }
        let description = self.upstream.ports.get("agent/self")?;
        Ok(description["Stats"]["raft"]["commit_index"].as_str().context("no commit index")?.parse()?)
    }

    /// Starts agents with these instances of `web`, and waits until all instances pass.
    fn start_agents(&self, count: u32, instances: &[Value]) -> Result<Vec<Agent>> {
        let definitions = json!({ "services": instances });
        let mut agents = Vec::new();
        for numbers in (1..=count).collect::<Vec<_>>().chunks(START_BATCH) {
            let batch = numbers.iter().map(|number| Agent::spawn(&self.upstream, *number, &definitions));
            for mut agent in batch.collect::<Result<Vec<_>>>()? {
                agent.wait_until_registered()?;
                agents.push(agent);
            }
        }
        retry_until_ok(|| self.expect_passing(agents.len() * instances.len()))?;
        Ok(agents)
    }

    fn expect_passing(&self, count: usize) -> Result<()> {
        let found = self.upstream.ports.get("health/service/web?passing")?.as_array().map_or(0, Vec::len);
        ensure!(found == count, "{found} instances pass instead of {count}");
        Ok(())
    }

    /// Freezes agents one by one. Like a machine without power, a frozen process closes no connection.
    fn seconds_to_notice_death(&self) -> Result<f64> {
        // Consul declares a failure sooner if two other agents confirm it.
        let agents = self.start_agents(DEATHS + 2, &[json!({ "name": "web" })])?;
        let mut worst = Duration::ZERO;
        for (dead_before, agent) in agents.iter().take(DEATHS as usize).enumerate() {
            let key = format!("kv/{}", agent.node);
            let is_locked = || anyhow::Ok(self.upstream.ports.get(&key)?[0]["Session"].is_string());
            let session = agent.ports.call("PUT", "session/create", "")?.ok()?.json()?;
            agent.ports.put(&format!("{key}?acquire={}", session["ID"].as_str().context("no session ID")?), "")?;
            ensure!(is_locked()?, "the machine did not get its lock");

            kill_process(Pid::from_raw(agent.process.pid().try_into()?).context("no process ID")?, Signal::STOP)?;
            let died = Instant::now();
            retry_until_ok(|| {
                ensure!(!is_locked()?, "the dead machine has its lock");
                self.expect_passing(agents.len() - dead_before - 1)
            })?;
            worst = worst.max(died.elapsed());
        }
        Ok(worst.as_secs_f64())
    }

    /// Returns an instance with a check that the agent runs. The server's port stands in for the application's.
    fn checked_instance(&self, number: usize) -> Value {
        let check = json!({ "tcp": self.upstream.ports.http, "interval": "10s" });
        json!({ "name": "web", "id": format!("web-{number}"), "port": 8000 + number, "check": check })
    }

    async fn idle_log_entries(&self, plan: &Plan) -> Result<f64> {
        let count = if self.upstream.consul.is_some() { plan.consul_agents } else { plan.agents };
        let agents = self.start_agents(count, &[self.checked_instance(0)])?;

        let entries_before = self.committed_entries()?;
        let cpu_before = cpu::seconds_of(self.pid())?;
        wait_one_period(plan.seconds).await;
        let entries = self.committed_entries()? - entries_before;
        let cores = (cpu::seconds_of(self.pid())? - cpu_before) / f64::from(plan.seconds);
        eprintln!("{count} idle agents: {entries} log entries, and the server used {cores:.3} cores");
        self.expect_passing(agents.len()).map(|()| entries)
    }

    async fn agent_mb(&self, plan: &Plan) -> Result<f64> {
        let instances: Vec<_> = (0..SERVICES).map(|number| self.checked_instance(number)).collect();
        let agents = self.start_agents(1, &instances)?;
        wait_one_period(plan.seconds).await;
        resident_mb(agents[0].process.pid())
    }

    /// The nodes are catalog entries without agents. Returns the median of the server's CPU time until it is idle again.
    fn failed_check_cpu_ms(&self, nodes: u32) -> Result<f64> {
        let mut writer = Connection::open(self.upstream.ports.http)?;
        for instance in 0..nodes * INSTANCES_PER_NODE {
            register(&mut writer, instance % nodes, instance / nodes, "passing")?;
        }

        let mut costs = Vec::new();
        for failing in 0..FAILED_CHECKS {
            let mut watchers = self.watch_nodes(nodes, failing)?;
            cpu::wait_until_idle(self.pid(), IDLE_PERIOD)?;
            let before = cpu::threads_us(self.pid(), "")?;
            register(&mut writer, failing, 0, "critical")?;
            ensure!(watchers[failing as usize].receive()?.ok()?.body.contains("critical"), "a watcher missed its node");
            cpu::wait_until_idle(self.pid(), IDLE_PERIOD)?;
            costs.push((cpu::threads_us(self.pid(), "")? - before) / 1e3);
        }
        eprintln!("CPU ms for each failed check: {costs:.1?}");
        Ok(middle(&mut costs))
    }

    /// Blocks one query per node, on the three routes for nodes in turn. That of `failing` is for its health.
    fn watch_nodes(&self, nodes: u32, failing: u32) -> Result<Vec<Connection>> {
        let list_index = self.upstream.ports.call("GET", "catalog/nodes", "")?.ok()?.index;
        let watch = |node: u32| {
            let mut connection = Connection::open(self.upstream.ports.http)?;
            let mut blocking = |path: String| {
                let index = connection.send("GET", &path, "")?.receive()?.ok()?.index;
                anyhow::Ok(format!("{path}?index={index}"))
            };
            let query = match node.abs_diff(failing) % 3 {
                0 => blocking(format!("health/node/n{node}"))?,
                1 => blocking(format!("catalog/node/n{node}"))?,
                _ => format!("catalog/nodes?index={list_index}"),
            };
            connection.send("GET", &query, "")?;
            Ok(connection)
        };
        (0..nodes).map(watch).collect()
    }
}

fn register(connection: &mut Connection, node: u32, service: u32, status: &str) -> Result<()> {
    let service = format!("s{service}");
    let entry = json!({
        "Node": format!("n{node}"),
        "Address": Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + node),
        "Service": { "Service": service, "Port": 80 },
        "Check": { "CheckID": service, "Name": service, "ServiceID": service, "Status": status },
    });
    connection.send("PUT", "catalog/register", &entry.to_string())?.receive()?.ok().map(drop)
}
