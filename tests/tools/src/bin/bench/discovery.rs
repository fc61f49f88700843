//! Compares service discovery with Consul: memory, and the size of a reply.

use std::{fs, net::Ipv4Addr, process::Command, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use conclave_tests::{
    consul::{Connection, Ports},
    process::{Kind, Options, Server, script},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use super::{
    cpu,
    page::{Page, each, first_line, interleaved},
};

const WRITERS: u32 = 64;
const INSTANCES_PER_NODE: u32 = 10;

const IDLE_PERIOD: Duration = Duration::from_millis(500);

// clap would use a doc comment as the program's description.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Size {
    /// Number of services.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    services: u32,
    /// Instances of each service.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    instances: u32,
}

impl Size {
    /// A tenth of the default, which Consul takes minutes to register.
    pub(super) fn published(shrink: u32) -> Self {
        Self { services: 100 / shrink, instances: 100 }
    }
}

struct System {
    is_consul: bool,
    ports: Ports,
    pid: u32,
    size: Size,
}

/// Runs the comparison.
///
/// # Errors
/// Fails if a server does not start, or if any response is an error or incomplete.
pub(super) fn run(size: Size, rounds: u32) -> Result<Page> {
    raise_file_limit()?;
    let program = script("scripts/applications.sh", &["consul"])?;
    let mut page = Page { versions: vec![first_line(Command::new(&program).arg("version"))?], ..Page::default() };
    let samples = interleaved(rounds, |side| {
        let (ports, dir) = (Ports::free()?, tempfile::tempdir()?);
        if side == 1 {
            let consul = ports.start_consul(&program, dir.path())?;
            return System { is_consul: true, ports, pid: consul.pid(), size }.sample();
        }
        let conclave = Server::start(Kind::Conclave, &Options { flags: ports.flags(), ..Options::default() })?;
        ports.wait_until_writable()?;
        System { is_consul: false, ports, pid: conclave.pid(), size }.sample()
    })?;
    page.measurement("Resident MB after registration", each(&samples, |(resident_mb, _)| *resident_mb));
    page.measurement("KB per health reply", each(&samples, |(_, reply_kb)| *reply_kb));
    Ok(page)
}

/// Runs `work` on one thread per item while `meanwhile` runs on this one.
pub(super) fn in_parallel<I: Send, T: Send, M>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
    meanwhile: impl FnOnce() -> M,
) -> Result<(Vec<T>, M)> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        let own = meanwhile();
        let results = threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a client panicked"))?);
        Ok((results.collect::<Result<_>>()?, own))
    })
}

impl System {
    /// Registers all instances. Returns the resident megabytes, and the kilobytes of a health reply.
    fn sample(&self) -> Result<(f64, f64)> {
        self.fill()?;
        Ok((resident_mb(self.pid)?, self.health_reply_kb()?))
    }

    /// Registers an instance with one passing check. Consul gets the catalog entry that an agent would send it.
    fn register(&self, connection: &mut Connection, number: u32) -> Result<()> {
        let (name, id) = (format!("s{}", number % self.size.services), format!("i{number}"));
        // Consul's own node is 127.0.0.1, and its agent removes other entries from that node.
        let address = |number: u32| Ipv4Addr::from_bits(0x7f00_0002 + number).to_string();
        let mut service = json!({ "ID": id, "Address": address(number), "Port": 8080, "Tags": ["http"], "Meta": { "version": "v0" } });
        let mut check =
            json!({ "CheckID": format!("service:{id}"), "Name": "alive", "ServiceID": id, "Status": "passing" });
        let (path, body) = if self.is_consul {
            let node = address(number / INSTANCES_PER_NODE);
            service["Service"] = name.into();
            ("catalog/register", json!({ "Node": node, "Address": node, "Service": service, "Check": check }))
        } else {
            check["TTL"] = "1h".into();
            (service["Name"], service["Check"]) = (name.into(), check);
            ("agent/service/register", service)
        };
        connection.send("PUT", path, &body.to_string())?.receive()?.ok().map(drop)
    }

    fn fill(&self) -> Result<()> {
        let write = |writer| {
            let mut connection = Connection::open(self.ports.http)?;
            let mut numbers = (writer..self.size.services * self.size.instances).step_by(WRITERS as usize);
            numbers.try_for_each(|number| self.register(&mut connection, number))
        };
        in_parallel(0..WRITERS, write, || ()).map(drop)
    }

    fn health_reply_kb(&self) -> Result<f64> {
        let reply = self.ports.call("GET", "health/service/s0?passing", "")?.ok()?;
        ensure!(reply.json()?.as_array().map(Vec::len) == Some(self.size.instances as usize), "instances are missing");
        Ok(reply.body.len() as f64 / 1e3)
    }
}

pub(super) fn resident_mb(pid: u32) -> Result<f64> {
    cpu::wait_until_idle(pid, IDLE_PERIOD)?;
    current_resident_mb(pid)
}

/// Like [`resident_mb`], without waiting for the process to become idle.
pub(super) fn current_resident_mb(pid: u32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB")).context("no VmRSS")?;
    Ok(kib.trim().parse::<f64>()? * 1024.0 / 1e6)
}

pub(super) fn raise_file_limit() -> Result<()> {
    let files = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })?)
}
