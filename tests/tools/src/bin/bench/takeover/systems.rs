//! The servers of the four systems, and each one's command for running a program under a lock.

use std::{
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::network::{ADDRESSES, MAX_MEMBERS, Network, run},
    cluster::{Cluster, MemberAddresses},
    drop_in::retry_until_ok,
    process::{Kind, Process, conclavectl, free_ports, peers, root, script},
    zookeeper::{Ensemble, LIGHT_JVM},
};
use tempfile::TempDir;

use super::work::HEALTH_ADDRESS;

const SERVERS: usize = 3;
/// The machines reach the servers' loopback ports at this address.
const FORWARDED_ADDRESS: &str = "10.97.0.1";
/// Consul's servers gossip with its agents, so they need a real address.
const CONSUL_ADDRESS: &str = "10.97.0.2";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum System {
    Conclave,
    ZooKeeper,
    Etcd,
    Consul,
}

impl System {
    pub(super) const ALL: [Self; 4] = [Self::Conclave, Self::ZooKeeper, Self::Etcd, Self::Consul];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Conclave => "`conclavectl lock`",
            Self::ZooKeeper => "ZooKeeper with kazoo",
            Self::Etcd => "`etcdctl lock`",
            Self::Consul => "`consul lock`",
        }
    }
}

/// The programs of the other systems.
pub(super) struct Programs {
    consul: PathBuf,
    python_with_kazoo: PathBuf,
}

pub(super) struct Servers {
    conclave: Cluster,
    etcd: Cluster,
    zookeeper: Ensemble,
    consul_servers: Vec<Process>,
    /// Consul's agent on each machine.
    agents: Vec<Process>,
    /// The flags with which a Consul process finds the servers.
    join_flags: Vec<String>,
    machines: Vec<MemberAddresses>,
    programs: Programs,
    consul_dir: TempDir,
}

impl Servers {
    /// Installs what is missing. Nothing can be downloaded inside the namespaces.
    pub(super) fn install() -> Result<Programs> {
        peers()?;
        script("scripts/zookeeper.sh", &["jars"])?;
        let consul = script("scripts/applications.sh", &["consul"])?;
        Ok(Programs { consul, python_with_kazoo: script("scripts/zookeeper.sh", &["kazoo"])? })
    }

    /// Starts all servers in this process's namespace, and waits until they serve.
    pub(super) async fn start(network: &Network) -> Result<Self> {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1")?;
        run(&format!("iptables -w -t nat -A PREROUTING -d {FORWARDED_ADDRESS} -j DNAT --to-destination 127.0.0.1"))?;
        run(&format!("ip address add {CONSUL_ADDRESS}/32 dev lo"))?;

        let mut servers = Self {
            conclave: Cluster::bootstrap(Kind::Conclave, SERVERS, &[]).await?,
            etcd: Cluster::bootstrap(Kind::Etcd, SERVERS, &[]).await?,
            zookeeper: Ensemble::start(SERVERS, LIGHT_JVM).await?,
            consul_servers: Vec::new(),
            agents: Vec::new(),
            join_flags: Vec::new(),
            machines: network.addresses(),
            programs: Self::install()?,
            consul_dir: tempfile::tempdir()?,
        };
        servers.start_consul()?;
        Ok(servers)
    }

    fn start_consul(&mut self) -> Result<()> {
        for number in 0..SERVERS {
            let (raft, gossip) = free_ports().map(|(raft, gossip)| (raft.port(), gossip.port()))?;
            let (http, _) = free_ports()?;
            self.join_flags.push(format!("-retry-join={CONSUL_ADDRESS}:{gossip}"));
            let settings = format!(
                "server=true bootstrap_expect={SERVERS} \
                 ports {{ server={raft} serf_lan={gossip} http={} serf_wan=-1 dns=-1 }}",
                http.port()
            );
            let server =
                self.spawn_consul(Command::new("env"), &format!("server-{number}"), CONSUL_ADDRESS, &settings)?;
            self.consul_servers.push(server);
        }
        self.agents = (0..MAX_MEMBERS).map(|machine| self.spawn_agent(machine)).collect::<Result<_>>()?;
        (0..MAX_MEMBERS).try_for_each(|machine| self.wait_for_agent(machine))
    }

    /// `runner` runs its further arguments.
    fn spawn_consul(&self, mut runner: Command, node: &str, address: &str, settings: &str) -> Result<Process> {
        let data = self.consul_dir.path().join(node);
        runner.arg(&self.programs.consul).args(["agent", "-node", node, "-bind", address, "-hcl", settings]);
        runner.args(["-hcl", "disable_update_check=true", "-retry-interval=1s", "-data-dir"]).arg(&data);
        Process::spawn_logged(runner.args(&self.join_flags).stdin(Stdio::null()), &data.with_extension("log"))
    }

    fn spawn_agent(&self, machine: usize) -> Result<Process> {
        self.spawn_consul(self.enter(machine), &format!("machine-{machine}"), ADDRESSES[machine], "server=false")
    }

    fn wait_for_agent(&self, machine: usize) -> Result<()> {
        retry_until_ok(|| {
            // A holder that has failed would delay the next one, so each attempt has its own lock.
            let lock = format!("ready-{}", rand::random::<u32>());
            let output = self.enter(machine).arg(&self.programs.consul).args(["lock", &lock, "true"]).output()?;
            let log = self.agents[machine].output()?;
            ensure!(output.status.success(), "{}\n{log}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        })
    }

    /// Consul is slow to take back a machine that was cut off, unless its agent joins again.
    pub(super) fn restart_agent(&mut self, machine: usize) -> Result<()> {
        self.agents[machine].kill()?;
        self.agents[machine] = self.spawn_agent(machine)?;
        self.wait_for_agent(machine)
    }

    /// Returns a command that runs its further arguments on a machine.
    pub(super) fn enter(&self, machine: usize) -> Command {
        let words = &self.machines[machine].under;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command
    }

    /// Returns the command line that works under `lock`, and logs to `steps`. Only Conclave's can check its program.
    pub(super) fn lock_command(
        &self,
        system: System,
        lock: &str,
        steps: &Path,
        is_checked: bool,
    ) -> Result<Vec<String>> {
        let text = |path: &Path| path.display().to_string();
        let endpoints_flag = |cluster: &Cluster| {
            format!("--endpoints={}", forwarded(cluster.members.iter().map(|member| member.client)))
        };
        let (lock, steps) = (lock.to_owned(), text(steps));
        let mut work = vec![text(&env::current_exe()?), "lead".to_owned(), steps.clone()];

        let mut command = match system {
            System::Conclave => vec![text(&conclavectl()?), endpoints_flag(&self.conclave), "lock".to_owned(), lock],
            System::Etcd => vec![text(&peers()?.join("etcdctl")), endpoints_flag(&self.etcd), "lock".to_owned(), lock],
            System::Consul => {
                let command = vec![text(&self.programs.consul), "lock".to_owned(), "-shell=false".to_owned(), lock];
                return Ok([command, work].concat());
            }
            System::ZooKeeper => {
                let leader = text(&root().join("tests/foreign/zookeeper/kazoo/leader.py"));
                let servers = forwarded(self.zookeeper.addresses.iter().copied());
                return Ok(vec![text(&self.programs.python_with_kazoo), leader, servers, lock, steps]);
            }
        };
        if is_checked && system == System::Conclave {
            command.extend(flags_of_the_manuals_unit()?);
            work.push("--serve".to_owned());
        }
        Ok([command, vec!["--".to_owned()], work].concat())
    }
}

/// Lists loopback addresses as the machines reach them.
fn forwarded(addresses: impl Iterator<Item = SocketAddr>) -> String {
    addresses.map(|address| format!("{FORWARDED_ADDRESS}:{}", address.port())).collect::<Vec<_>>().join(",")
}

fn flags_of_the_manuals_unit() -> Result<Vec<String>> {
    let page = fs::read_to_string(root().join("docs/deployments.md"))?.replace("\\\n", " ");
    let line = page.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/conclavectl lock "));
    let words = line.context("the manual has no unit for a leader")?.split_whitespace();
    let flags: Vec<_> = words.take_while(|word| *word != "--").filter(|word| word.starts_with("--")).collect();
    ensure!(flags.iter().any(|flag| flag.contains(HEALTH_ADDRESS)), "the unit does not check {HEALTH_ADDRESS}");
    Ok(flags.into_iter().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manuals_unit_checks_the_benchmarks_program() -> anyhow::Result<()> {
        assert!(super::flags_of_the_manuals_unit()?.iter().any(|flag| flag.starts_with("--check=")));
        Ok(())
    }
}
