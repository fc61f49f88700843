//! Starts Conclave and a peer, and runs scripts and load programs on either.

use std::{
    any::Any,
    env,
    ffi::OsString,
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf, absolute},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::Ports,
    process::{Kind, Options, Process, Server, conclavectl, free_ports, peers, root, script},
    zookeeper::{self, Ensemble, connect_string, start_cluster},
};
use serde::Deserialize;
use tempfile::TempDir;

use super::{DIRECTORY, postgres::Postgres};
use crate::{
    LARGE_QUOTA,
    load_program::{Language, rust_program},
};

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Peer {
    Etcd,
    Consul,
    ZooKeeper,
    Postgres,
}

impl Peer {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Consul => "Consul",
            Self::ZooKeeper => "ZooKeeper",
            Self::Postgres => "PostgreSQL",
        }
    }
}

/// Conclave, and then its peer if it has one.
pub(super) struct Servers {
    pub sides: Vec<Side>,
    _running: Box<dyn Any>,
}

/// One system, as its jobs see it.
pub(super) struct Side {
    pub name: &'static str,
    pub is_ours: bool,
    pub pids: Vec<u32>,
    /// For the load programs.
    endpoints: Vec<String>,
    /// For the scripts. `functions.sh` describes them.
    variables: Vec<(&'static str, OsString)>,
    dir: TempDir,
}

pub(super) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

fn start_member(kind: Kind, flags: Vec<String>) -> Result<Server> {
    let flags = [flags, vec![LARGE_QUOTA.to_owned()]].concat();
    let server = Server::start(kind, &Options { flags, ..Options::default() })?;
    server.wait_for_versions().map(|()| server)
}

impl Servers {
    pub(super) fn start(peer: Option<Peer>) -> Result<Self> {
        let mut ours = Side::new("Conclave", true)?;
        ours.use_programs([Kind::Conclave.program()?, conclavectl()?, conclavectl()?])?;
        let member = |flags| start_member(Kind::Conclave, flags);
        let Some(peer) = peer else {
            let (server, listener) = block_on(zookeeper::start_member(&[LARGE_QUOTA]))?;
            ours.serve_zookeeper(&[listener])?;
            ours.set("KAZOO", zookeeper::program("kazoo")?.get_program());
            return Ok(Self { _running: Box::new(ours.serve(server)), sides: vec![ours] });
        };

        let mut theirs = Side::new(peer.name(), false)?;
        let running: Box<dyn Any> = match peer {
            Peer::Etcd => {
                theirs.use_programs([Kind::Etcd.program()?, peers()?.join("etcdctl"), peers()?.join("etcdutl")])?;
                Box::new([ours.serve(member(Vec::new())?), theirs.serve(start_member(Kind::Etcd, Vec::new())?)])
            }
            Peer::Postgres => {
                let postgres = Postgres::start()?;
                theirs.pids = vec![postgres.pid()?];
                theirs.variables.extend(postgres.variables());
                Box::new((ours.serve(member(Vec::new())?), postgres))
            }
            Peer::Consul => start_with_consul(&mut ours, &mut theirs)?,
            Peer::ZooKeeper => block_on(start_with_zookeeper(&mut ours, &mut theirs))?,
        };
        Ok(Self { sides: vec![ours, theirs], _running: running })
    }
}

fn start_with_consul(ours: &mut Side, theirs: &mut Side) -> Result<Box<dyn Any>> {
    let program = script("scripts/applications.sh", &["consul"])?;
    let ports = [Ports::free()?, Ports::free()?];
    let flags = ["--dns-max-answers=8", "--max-connections-per-address=10000"].map(str::to_owned);
    let member = ours.serve(start_member(Kind::Conclave, [ports[0].flags(), flags.into()].concat())?);
    let dir = tempfile::tempdir()?;
    let consul = ports[1].start_consul(&program, dir.path())?;
    theirs.pids = vec![consul.pid()];
    ports[0].wait_until_writable()?;

    for (side, own) in [ours, theirs].into_iter().zip(ports) {
        side.endpoints = vec![own.http.to_string(), own.dns.to_string()];
        side.set("CONSUL", &program);
        side.set("CONSUL_HTTP_ADDR", own.http.to_string());
        side.set("PEER", ports[1].http.to_string());
    }
    Ok(Box::new((member, consul, dir)))
}

async fn start_with_zookeeper(ours: &mut Side, theirs: &mut Side) -> Result<Box<dyn Any>> {
    let (cluster, listeners) = start_cluster(3, &[LARGE_QUOTA, "--max-connections-per-address=10000"]).await?;
    let ensemble = Ensemble::start(3, &["-Xmx2g"]).await?;
    ours.pids = cluster.members.iter().flat_map(|member| &member.server).map(Server::pid).collect();
    theirs.pids = ensemble.pids();

    ours.serve_zookeeper(&listeners)?;
    theirs.serve_zookeeper(&ensemble.addresses)?;
    theirs.set("PEER", connect_string(&ensemble.addresses));
    Ok(Box::new((cluster, ensemble)))
}

impl Side {
    fn new(name: &'static str, is_ours: bool) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut side = Self { name, is_ours, pids: Vec::new(), endpoints: Vec::new(), variables: Vec::new(), dir };
        let (client, peer) = free_ports()?;
        side.set("ETCDCTL_COMMAND_TIMEOUT", "2m");
        side.set("SPARE", client.to_string());
        side.set("SPARE_PEER", peer.to_string());
        side.set("LOADS", absolute(rust_program()?)?);
        side.set("LOADGEN", peers()?.join("loadgen"));
        Ok(side)
    }

    fn set(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.variables.push((name, value.into()));
    }

    fn use_programs(&mut self, [server, ctl, utl]: [PathBuf; 3]) -> Result<()> {
        for (name, program) in [("SERVER", server), ("CTL", ctl), ("UTL", utl)] {
            self.set(name, absolute(program)?);
        }
        Ok(())
    }

    fn serve(&mut self, server: Server) -> Server {
        self.pids = vec![server.pid()];
        self.endpoints = vec![server.url()];
        self.set("ETCDCTL_ENDPOINTS", server.url());
        server
    }

    fn serve_zookeeper(&mut self, addresses: &[SocketAddr]) -> Result<()> {
        self.set("ZOOKEEPER_LOAD", zookeeper::program("go")?.get_program());
        self.set("ZOOKEEPER", connect_string(addresses));
        Ok(())
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a script of the table in this side's directory. It sees no setting of the user's.
    pub(super) fn spawn(&self, text: &str, size: u32, times: u32, log: &str) -> Result<Process> {
        let pids: Vec<_> = self.pids.iter().map(u32::to_string).collect();
        let mut command = Command::new("bash");
        command.args(["--norc", "-euo", "pipefail", "-c", text]).current_dir(self.dir()).env_clear();
        command.env("PATH", env::var_os("PATH").unwrap_or_default()).env("HOME", self.dir());
        command.env("BASH_ENV", root().join(DIRECTORY).join("functions.sh")).envs(self.variables.clone());
        command.env("SIZE", size.to_string()).env("TIMES", times.to_string()).env("PIDS", pids.join(" "));
        command.env("ENDPOINT", self.endpoints.first().map_or("", String::as_str));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(self.dir().join(log))?);
        Process::spawn_group(&mut command)
    }

    pub(super) fn script(&self, text: &str, size: u32, times: u32) -> Result<()> {
        let status = self.spawn(text, size, times, "log")?.wait_within(SCRIPT_TIMEOUT)?;
        let log = self.dir().join("log");
        ensure!(status.success(), "{text}: {status}: {:.2000}", String::from_utf8_lossy(&fs::read(log)?));
        Ok(())
    }

    pub(super) fn load_program(&self, interface: &str, call: &str, size: u32) -> Result<Command> {
        let (language, job) = match interface {
            "Go" => (Language::Go, "calls"),
            "Python" => (Language::Python, "calls"),
            "Rust" => (Language::Rust, "calls"),
            "JSON" => (Language::Rust, "json-calls"),
            "Consul" | "DNS" => (Language::Rust, "consul-calls"),
            "Node.js" if call == "lead" => {
                let mut command = Command::new(script("scripts/foreign.sh", &["guide-node"])?);
                command.arg("calls.js").env("ETCDCTL_ENDPOINTS", self.endpoints.join(","));
                return Ok(command);
            }
            _ => anyhow::bail!("{interface} has no load program for {call}"),
        };
        let mut command = language.command(job, &self.endpoints)?;
        command.args([format!("--call={call}"), format!("--size={size}")]);
        command.args((self.is_ours && interface == "Go").then_some("--package"));
        Ok(command)
    }
}
