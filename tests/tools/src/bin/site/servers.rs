//! The three servers of a site: Conclave's members, or those of a system whose clients Conclave serves.

use std::{fs, net::TcpStream, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::network::ADDRESSES,
    cluster::{Cluster, eventually},
    http1::send_request,
    process::{Kind, Process, script},
    zookeeper,
};

use crate::{
    Args,
    machines::{MEMBER_NAMES, MEMBERS, Machines},
    settings,
};

pub(crate) const ETCD_PORT: u16 = 2379;
pub(crate) const CONSUL_PORT: u16 = 8500;
pub(crate) const CONSUL_TLS_PORT: u16 = 8501;
pub(crate) const ZOOKEEPER_PORT: u16 = 2181;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum System {
    Conclave,
    Etcd,
    Consul,
    Zookeeper,
}

impl System {
    /// Installs the servers that `scripts/site.sh` leaves out.
    pub(crate) fn install(self) -> Result<()> {
        match self {
            Self::Etcd => script("scripts/peers.sh", &[]).map(drop),
            Self::Zookeeper => zookeeper::program("jars").map(drop),
            Self::Conclave | Self::Consul => Ok(()),
        }
    }
}

pub(crate) enum Servers {
    /// Conclave or etcd, with TLS and authentication.
    Cluster(Box<Cluster>),
    /// Consul or ZooKeeper.
    Other { system: System, commands: Vec<Command>, processes: Box<[Option<Process>; 3]> },
}

impl Servers {
    pub(crate) async fn deploy(args: &Args, machines: &Machines, dir: &Path) -> Result<Self> {
        let commands = match args.system {
            System::Conclave => return Self::deploy_cluster(Kind::Conclave, machines, dir).await,
            System::Etcd => return Self::deploy_cluster(Kind::Etcd, machines, dir).await,
            System::Consul => MEMBERS.map(|n| consul_agent(args, machines, n, dir)).collect::<Result<_>>()?,
            System::Zookeeper => MEMBERS.map(|n| zookeeper_server(machines, n, dir)).collect::<Result<_>>()?,
        };
        let mut servers = Self::Other { system: args.system, commands, processes: Default::default() };
        for member in MEMBERS {
            servers.start(member)?;
        }
        Ok(servers)
    }

    async fn deploy_cluster(kind: Kind, machines: &Machines, dir: &Path) -> Result<Self> {
        let (mut cluster, _) = settings::configure(kind, machines, dir)?;
        cluster.resume(MEMBERS).await?;
        cluster.enable_authentication().await?;
        Ok(Self::Cluster(Box::new(cluster)))
    }

    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        if let Self::Cluster(cluster) = self { Some(cluster) } else { None }
    }

    /// Starts a server without waiting for it.
    pub(crate) fn start(&mut self, n: usize) -> Result<()> {
        match self {
            Self::Cluster(cluster) => cluster.spawn(n)?,
            Self::Other { commands, processes, .. } => processes[n] = Some(Process::spawn_group(&mut commands[n])?),
        }
        Ok(())
    }

    pub(crate) fn kill(&mut self, n: usize) -> Result<()> {
        match self {
            Self::Cluster(cluster) => cluster.kill(n)?,
            Self::Other { processes, .. } => processes[n] = None,
        }
        Ok(())
    }

    pub(crate) fn pid(&self, n: usize) -> Result<u32> {
        match self {
            Self::Cluster(cluster) => Ok(cluster.server(n)?.pid()),
            Self::Other { processes, .. } => Ok(processes[n].as_ref().context("the server is not running")?.id()),
        }
    }

    /// Waits until all servers follow a leader, and returns its number.
    pub(crate) async fn leader(&self) -> Result<usize> {
        match self {
            Self::Cluster(cluster) => cluster.leader().await,
            Self::Other { system, .. } => {
                eventually("leader", async || {
                    let roles = MEMBERS.map(|n| is_leader(*system, n)).collect::<Result<Vec<_>>>()?;
                    roles.iter().position(|is_leader| *is_leader).context("no server leads")
                })
                .await
            }
        }
    }
}

/// Fails if the server of Consul or ZooKeeper knows no leader.
fn is_leader(system: System, n: usize) -> Result<bool> {
    if system == System::Consul {
        let stream = TcpStream::connect((ADDRESSES[n], CONSUL_PORT))?;
        let leader = send_request(stream, "GET", "/v1/status/leader", &[], "")?.text()?;
        ensure!(leader.contains(":8300"), "no leader: {leader}");
        return Ok(leader.contains(ADDRESSES[n]));
    }

    let report = zookeeper::four_letter_word(format!("{}:{ZOOKEEPER_PORT}", ADDRESSES[n]).parse()?, "srvr")?;
    ensure!(report.contains("Mode: "), "no leader: {report}");
    Ok(report.contains("Mode: leader"))
}

/// Returns the command of Consul's agent, which is a server on a member's machine.
pub(crate) fn consul_agent(args: &Args, machines: &Machines, machine: usize, dir: &Path) -> Result<Command> {
    let node = format!("m{}", machine + 1);
    let mut agent = machines.command(machine, &args.programs.consul, &dir.join(format!("{node}.log")))?;
    agent.args(["agent", "-node", &node, "-bind", ADDRESSES[machine], "-client=0.0.0.0", "-retry-interval=1s"]);
    agent.args(["-hcl=disable_update_check=true", "-data-dir"]).arg(dir.join(&node));
    agent.args(MEMBER_NAMES.map(|name| format!("-retry-join={name}")));
    if MEMBERS.contains(&machine) {
        agent.args(["-server", "-bootstrap-expect=3"]);
    }
    Ok(agent)
}

fn zookeeper_server(machines: &Machines, n: usize, dir: &Path) -> Result<Command> {
    let data = dir.join(format!("m{}", n + 1));
    fs::create_dir(&data)?;
    fs::write(data.join("myid"), (n + 1).to_string())?;

    // The timeouts are those of ZooKeeper's sample configuration.
    let mut settings = vec!["tickTime=2000\ninitLimit=10\nsyncLimit=5\nadmin.enableServer=false".to_owned()];
    settings.push(format!("dataDir={}\nclientPort={ZOOKEEPER_PORT}", data.display()));
    settings.extend(MEMBERS.map(|member| format!("server.{}={}:2888:3888", member + 1, MEMBER_NAMES[member])));
    fs::write(data.join("zoo.cfg"), settings.join("\n"))?;

    let mut java = machines.command(n, zookeeper::program("jars")?.get_program(), &data.with_extension("log"))?;
    java.args(["-XX:TieredStopAtLevel=1", "org.apache.zookeeper.server.quorum.QuorumPeerMain"]);
    java.arg(data.join("zoo.cfg"));
    Ok(java)
}
