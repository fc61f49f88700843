//! Three members with TLS and authentication, and two machines with an agent each. This process is in the hub between
//! their network namespaces.

use std::{
    ffi::OsStr,
    fs,
    net::SocketAddr,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    chaos::network::{ADDRESSES, Network, Rule},
    client::TIMEOUT,
    cluster::{Cluster, Layout, PASSWORD},
    consul_keys::KeyClient,
    drop_in::retry_until_ok,
    process::{Kind, Process, conclavectl, root, succeed},
};
use serde_json::json;

pub(super) const MEMBERS: Range<usize> = 0..3;
/// The machines that run applications.
pub(super) const HOSTS: [usize; 2] = [3, 4];

const FILES: &str = "tests/tests/compat/service_discovery/programs/through_agents/files";
/// The members' Consul ports: the agents use TLS, and the test's own requests do not.
const TLS_PORT: u16 = 8501;
const PLAIN_PORT: u16 = 8500;

pub(super) fn node(host: usize) -> String {
    format!("host{host}")
}

pub(super) fn address(machine: usize, port: u16) -> SocketAddr {
    SocketAddr::new(ADDRESSES[machine].parse().expect("an IP address"), port)
}

pub(super) struct Machines {
    network: Network,
    /// Each program, with its machine.
    processes: Vec<(usize, Process)>,
    cluster: Cluster,
    /// Calls a running member as root.
    pub admin: KeyClient,
}

impl Machines {
    pub(super) async fn start(network: Network, dir: &Path) -> Result<Self> {
        let flags = vec![format!("--listen-consul-urls=http://0.0.0.0:{PLAIN_PORT},https://0.0.0.0:{TLS_PORT}")];
        let addresses = network.addresses();
        let layout =
            Layout { kind: Kind::Conclave, size: MEMBERS.len(), seed: 0, flags, dir: Some(dir.into()), addresses };
        let mut cluster = Cluster::configure(&layout)?;
        cluster.secure_with_new_authority(ADDRESSES[MEMBERS].to_vec())?;
        network.heal(&cluster)?;
        cluster.resume(MEMBERS).await?;

        let admin = KeyClient { address: address(0, PLAIN_PORT), token: String::new(), timeout: TIMEOUT };
        retry_until_ok(|| admin.put("ready", ""))?;
        cluster.enable_authentication().await?;
        let mut machines = Self { network, processes: Vec::new(), cluster, admin };
        machines.admin.token = machines.create_token("root").await?;

        for host in HOSTS {
            machines.copy_files(host)?;
            machines.start_agent(host).await?;
        }
        Ok(machines)
    }

    pub(super) fn dir(&self, host: usize) -> PathBuf {
        self.cluster.dir().join(node(host))
    }

    fn copy_files(&self, host: usize) -> Result<()> {
        let dir = self.dir(host);
        fs::create_dir(&dir)?;
        for file in fs::read_dir(root().join(FILES))? {
            let file = file?;
            let text = fs::read_to_string(file.path())?.replace("$NODE", &node(host));
            let text = text.replace("$ADDRESS", ADDRESSES[host]).replace("$DIR", &dir.to_string_lossy());
            fs::write(dir.join(file.file_name()), text)?;
        }
        Ok(())
    }

    async fn start_agent(&mut self, host: usize) -> Result<()> {
        let dir = self.dir(host).join("consul.d");
        let tokens =
            json!({ "agent": self.token(host, "agent").await?, "default": self.token(host, "default").await? });
        let settings =
            json!({ "node_name": node(host), "data_dir": dir.with_file_name("agent"), "acl": { "tokens": tokens } });
        fs::create_dir(&dir)?;
        fs::write(dir.join("agent.json"), settings.to_string())?;

        let members: Vec<_> = MEMBERS.map(|member| format!("https://{}", address(member, TLS_PORT))).collect();
        let mut agent = self.command(host, conclavectl()?);
        agent.args(["consul", "agent", "consul.d", "--cacert=../authority.pem", "--to", &members.join(",")]);
        self.spawn(host, "agent", &mut agent)?;
        retry_until_ok(|| {
            let checks = self.admin.json("GET", &format!("health/node/{}", node(host)), "")?;
            ensure!(checks[0]["Status"] == "passing", "the agent has not registered: {checks}");
            Ok(())
        })
    }

    /// Creates a token with the rules of `NAME-policy.hcl`.
    pub(super) async fn token(&self, host: usize, name: &str) -> Result<String> {
        let node = node(host);
        self.create_token(&format!("{name}-{node} --rules={node}/{name}-policy.hcl")).await
    }

    async fn create_token(&self, arguments: &str) -> Result<String> {
        let command =
            self.cluster.conclavectl(0, &format!("--user=root:{PASSWORD} consul token create {arguments}"))?;
        Ok(succeed(command).await?.trim().to_owned())
    }

    /// Returns a command that runs in a machine's network and directory, with none of the user's settings.
    pub(super) fn command(&self, host: usize, program: impl AsRef<OsStr>) -> Command {
        let prefix = &self.network.addresses()[host].under;
        let mut command = Command::new(&prefix[0]);
        command.args(&prefix[1..]).arg(program).current_dir(self.dir(host));
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", self.dir(host)).env("CHECKPOINT_DISABLE", "1");
        command
    }

    /// Runs a command until its machine loses power, with its output in `NAME.log`.
    pub(super) fn spawn(&mut self, host: usize, name: &str, command: &mut Command) -> Result<()> {
        let log = self.dir(host).join(name).with_extension("log");
        self.processes.push((host, Process::spawn_logged(command, &log)?));
        Ok(())
    }

    /// Drops the machine's packets before killing its processes, so that no other machine sees a connection close.
    pub(super) fn power_off(&mut self, machine: usize) -> Result<()> {
        let links: Vec<_> = MEMBERS.chain(HOSTS).flat_map(|other| [(machine, other), (other, machine)]).collect();
        self.network.rule(Rule::Drop, &links, true)?;

        self.processes.retain(|(host, _)| *host != machine);
        if MEMBERS.contains(&machine) {
            self.cluster.kill(machine)?;
            self.admin.address = address((machine + 1) % MEMBERS.len(), PLAIN_PORT);
        }
        Ok(())
    }

    pub(super) async fn power_on(&mut self, member: usize) -> Result<()> {
        self.network.heal(&self.cluster)?;
        self.cluster.start_member(member).await
    }
}
