//! Starts Conclave and a peer, and measures a job on either.

use std::{
    any::Any,
    env,
    ffi::OsString,
    fs::{self, File},
    net::SocketAddr,
    path::{PathBuf, absolute},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    consul::Ports,
    process::{Kind, Options, Process, Server, conclavectl, free_ports, peers, root, script},
    zookeeper::{self, Ensemble, connect_string, start_cluster},
};
use serde::Deserialize;
use tempfile::TempDir;

use super::{Cost, DIRECTORY, Method, Steps, postgres::Postgres};
use crate::{
    LARGE_QUOTA, cpu, failover, fleet,
    load_program::{Language, LoadProgram, rust_program},
};

const RELEASE: &str = "0.7.0";
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(180);
/// A shorter job is repeated.
const MIN_SECONDS: f64 = 0.1;
/// The first repetitions may have been untypically fast.
const MAX_STEP: f64 = 20.0;
/// A job starts once the servers have been idle for this long, so that it does not pay for the previous one.
const IDLE_PERIOD: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Peer {
    Etcd,
    Release,
    Consul,
    ZooKeeper,
    Postgres,
}

impl Peer {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Release => RELEASE,
            Self::Consul => "Consul",
            Self::ZooKeeper => "ZooKeeper",
            Self::Postgres => "PostgreSQL",
        }
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ClusterJob {
    Rest,
    CatchUp,
}

/// Conclave, and then its peer if it has one.
pub(super) struct Servers {
    pub sides: Vec<Side>,
    _running: Box<dyn Any>,
}

/// One system, as its jobs see it.
pub(super) struct Side {
    pub name: &'static str,
    /// Whether it is the build under test.
    is_ours: bool,
    pids: Vec<u32>,
    /// For the load programs.
    endpoints: Vec<String>,
    /// For the scripts. `functions.sh` describes them.
    variables: Vec<(&'static str, OsString)>,
    dir: TempDir,
}

fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

fn start_member(kind: Kind, flags: Vec<String>, program: Option<PathBuf>) -> Result<Server> {
    let flags = [flags, vec![LARGE_QUOTA.to_owned()]].concat();
    let server = Server::start(kind, &Options { flags, program, ..Options::default() })?;
    server.wait_for_versions().map(|()| server)
}

impl Servers {
    pub(super) fn start(peer: Option<Peer>) -> Result<Self> {
        let mut ours = Side::new("Conclave", true)?;
        ours.use_programs([Kind::Conclave.program()?, conclavectl()?, conclavectl()?])?;
        let member = |flags| start_member(Kind::Conclave, flags, None);
        let Some(peer) = peer else {
            let (server, listener) = block_on(zookeeper::start_member(&[LARGE_QUOTA]))?;
            ours.serve_zookeeper(&[listener])?;
            return Ok(Self { _running: Box::new(ours.serve(server)), sides: vec![ours] });
        };

        let mut theirs = Side::new(peer.name(), false)?;
        let running: Box<dyn Any> = match peer {
            Peer::Etcd => {
                theirs.use_programs([Kind::Etcd.program()?, peers()?.join("etcdctl"), peers()?.join("etcdutl")])?;
                Box::new([ours.serve(member(Vec::new())?), theirs.serve(start_member(Kind::Etcd, Vec::new(), None)?)])
            }
            Peer::Release => {
                let named = env::var_os("CONCLAVE_RELEASED_DIR").map(PathBuf::from);
                let dir = named.map_or_else(|| script("scripts/released.sh", &["--release", RELEASE]), Ok)?;
                theirs.use_programs(["conclave", "conclavectl", "conclavectl"].map(|name| dir.join(name)))?;
                let released = start_member(Kind::Conclave, Vec::new(), Some(dir.join("conclave")))?;
                Box::new([ours.serve(member(Vec::new())?), theirs.serve(released)])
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
    let member = ours.serve(start_member(Kind::Conclave, [ports[0].flags(), flags.into()].concat(), None)?);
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

/// What a load generator prints.
#[derive(Deserialize)]
struct Load {
    ops_per_s: f64,
    server_cpu_us: f64,
    errors: u64,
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

    /// Runs a script of the table in this side's directory. It sees no setting of the user's.
    pub(super) fn script(&self, text: &str, size: u32, times: u32) -> Result<()> {
        let log = self.dir.path().join("log");
        let pids: Vec<_> = self.pids.iter().map(u32::to_string).collect();
        let mut command = Command::new("bash");
        command.args(["--norc", "-euo", "pipefail", "-c", text]).current_dir(&self.dir).env_clear();
        command.env("PATH", env::var_os("PATH").unwrap_or_default()).env("HOME", self.dir.path());
        command.env("BASH_ENV", root().join(DIRECTORY).join("functions.sh")).envs(self.variables.clone());
        command.env("SIZE", size.to_string()).env("TIMES", times.to_string()).env("PIDS", pids.join(" "));
        command.env("ENDPOINT", self.endpoints.first().map_or("", String::as_str));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);

        let status = Process::spawn_group(&mut command)?.wait_within(SCRIPT_TIMEOUT)?;
        ensure!(status.success(), "{text}: {status}: {:.2000}", String::from_utf8_lossy(&fs::read(log)?));
        Ok(())
    }

    pub(super) fn measure(&self, steps: &Steps, interface: &str, size: u32, is_thorough: bool) -> Result<Cost> {
        let step = |script: &Option<String>, times| script.iter().try_for_each(|text| self.script(text, size, times));
        step(&steps.before, 1)?;

        let (cost, times) = match &steps.method {
            Method::Run(text) => {
                ensure!(steps.check.is_some(), "a script needs a check");
                let repeated = format!("for ((N = 0; N < TIMES; N++)); do {text}; done >out");
                self.repeat(steps, |times| self.script(&repeated, size, times))?
            }
            Method::Call(call) => {
                let interface = steps.program.as_deref().unwrap_or(interface);
                let program = LoadProgram::start(&mut self.load_program(interface, call, size)?)?;
                self.repeat(steps, |times| program.change(times).map(drop))?
            }
            Method::Load(text) => {
                self.wait_until_idle()?;
                self.script(&format!("{text} >out"), size, 1)?;
                let load: Load = serde_json::from_slice(&fs::read(self.dir.path().join("out"))?)?;
                ensure!(load.errors == 0, "{} requests failed", load.errors);
                (Cost { seconds: load.ops_per_s.recip(), cpu_seconds: load.server_cpu_us / 1e6 }, 1)
            }
            Method::Cluster(job) => (block_on(self.on_new_cluster(*job, size, is_thorough))?, 1),
        };
        step(&steps.check, times).map(|()| cost)
    }

    fn load_program(&self, interface: &str, call: &str, size: u32) -> Result<Command> {
        let (language, job) = match interface {
            "Go" => (Language::Go, "calls"),
            "Python" => (Language::Python, "calls"),
            "Rust" => (Language::Rust, "calls"),
            "JSON" => (Language::Rust, "json-calls"),
            "Consul" | "DNS" => (Language::Rust, "consul-calls"),
            _ => anyhow::bail!("{interface} has no load program"),
        };
        let mut command = language.command(job, &self.endpoints)?;
        command.args([format!("--call={call}"), format!("--size={size}")]);
        command.args((self.is_ours && interface == "Go").then_some("--package"));
        Ok(command)
    }

    fn wait_until_idle(&self) -> Result<()> {
        self.pids.iter().try_for_each(|pid| cpu::wait_until_idle(*pid, IDLE_PERIOD))
    }

    /// Returns the cost of doing the job once, and how often the measured run did it.
    fn repeat(&self, steps: &Steps, work: impl Fn(u32) -> Result<()>) -> Result<(Cost, u32)> {
        self.wait_until_idle()?;
        let mut times = 1;
        loop {
            let (before, started) = (cpu::Usage::of(&self.pids)?, Instant::now());
            work(times)?;
            let seconds = started.elapsed().as_secs_f64();
            let cpu_seconds = cpu::Usage::of(&self.pids)?.seconds_since(&before);

            let count = f64::from(times);
            if steps.is_once || seconds >= MIN_SECONDS {
                return Ok((Cost { seconds: seconds / count, cpu_seconds: cpu_seconds / count }, times));
            }
            times = (count * MAX_STEP.min(1.4 * MIN_SECONDS / seconds)).ceil() as u32;
        }
    }

    async fn on_new_cluster(&self, job: ClusterJob, size: u32, is_thorough: bool) -> Result<Cost> {
        let kind = if self.is_ours { Kind::Conclave } else { Kind::Etcd };
        let (seconds, cpu_seconds) = match job {
            ClusterJob::Rest => (0.0, fleet::resting_cpu(kind, size, if is_thorough { 7 } else { 3 }).await?),
            ClusterJob::CatchUp => failover::catch_up(&mut Cluster::unproxied(kind, 3, Vec::new())?, size).await?,
        };
        Ok(Cost { seconds, cpu_seconds })
    }
}
