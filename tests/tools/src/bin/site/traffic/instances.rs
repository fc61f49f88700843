//! The instances of the service `web`. Each new one gets another address, as a Pod does.
//!
//! On Conclave, a program runs under `service register`. On Consul, this module registers it with the machine's agent,
//! and stops it as that command would.

use std::{
    collections::{BTreeSet, VecDeque},
    ffi::OsStr,
    fs,
    net::{SocketAddr, TcpStream},
    ops::Range,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::network::ADDRESSES,
    cluster::{eventually, eventually_within},
    delay::delay,
    http1::{self, send_request},
    process::{Process, conclavectl},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{INSTANCE_MACHINE, POLL_PAUSE, Site, routes::traefik_tags};
use crate::{
    routes::Route,
    servers::{CONSUL_PORT, ETCD_PORT, System},
};

const COUNT: usize = 3;
const PORT: u16 = 8080;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time until a check fails for a program that hangs.
pub(super) const CHECK_TIME: Duration = CHECK_INTERVAL.saturating_add(CHECK_TIMEOUT);
/// Consul's agent may first try a server that is cut off.
const LISTING_TIMEOUT: Duration = Duration::from_secs(120);
/// The default of `service register --drain`.
const DRAIN: Duration = Duration::from_secs(2);

pub(super) struct Instance {
    address: SocketAddr,
    process: Process,
}

pub(super) struct Instances<'a> {
    site: Site<'a>,
    /// The oldest is first.
    running: VecDeque<Instance>,
    /// The last bytes of the addresses that no instance has had.
    unused_hosts: Range<u8>,
}

impl<'a> Instances<'a> {
    pub(super) async fn deploy(site: Site<'a>) -> Result<Self> {
        let mut instances = Self { site, running: VecDeque::new(), unused_hosts: 10..255 };
        for _ in 0..COUNT {
            instances.add(Duration::ZERO, 0).await?;
        }
        Ok(instances)
    }

    pub(super) fn addresses(&self) -> BTreeSet<String> {
        self.running.iter().map(|instance| instance.address.to_string()).collect()
    }

    /// Starts an instance that is ready after `warm_up`, and waits until the member `witness` lists it as passing.
    pub(super) async fn add(&mut self, warm_up: Duration, witness: usize) -> Result<()> {
        let address = add_address(self.site, self.unused_hosts.next().context("too many instances")?)?;
        let check = format!("http://{address}/health");
        let mut command = if self.site.args.system == System::Consul {
            let check = json!({
                "HTTP": check, "Interval": format!("{CHECK_INTERVAL:?}"), "Timeout": format!("{CHECK_TIMEOUT:?}"),
            });
            let service = json!({
                "Name": "web", "ID": address, "Address": address.ip(), "Port": PORT, "Tags": traefik_tags()?, "Check": check,
            });
            eventually("registration", async || call_consul_agent("register", &service.to_string())).await?;
            self.command(&self.site.args.programs.go)?
        } else {
            let mut register = self.command(conclavectl()?)?;
            register.args(["--endpoints", &Route::List.endpoints("", ETCD_PORT, 0)]);
            register.args(["service", "register", "web", &address.to_string(), &format!("--check={check}")]);
            register.args([format!("--interval={CHECK_INTERVAL:?}"), format!("--check-timeout={CHECK_TIMEOUT:?}")]);
            register.args(traefik_tags()?.iter().map(|tag| format!("--tag={tag}")));
            register.arg("--").arg(&self.site.args.programs.go);
            register
        };
        command.args(["serve", &address.to_string(), &format!("{warm_up:?}")]);
        self.running.push_back(Instance { address, process: Process::spawn_group(&mut command)? });

        let registry = SocketAddr::new(ADDRESSES[witness].parse()?, CONSUL_PORT);
        eventually_within(LISTING_TIMEOUT, &format!("{address} in the registry"), async || {
            delay(POLL_PAUSE, "the witness has other work too").await;
            let (_, listed) = http1::get(registry, "/v1/health/service/web?passing")?;
            ensure!(listed.contains(&format!("\"{}\"", address.ip())), "{listed}");
            Ok(())
        })
        .await
    }

    pub(super) async fn replace_all(&mut self, witness: usize) -> Result<()> {
        for _ in 0..COUNT {
            self.replace_oldest(Duration::ZERO, witness).await?;
        }
        Ok(())
    }

    /// Adds an instance, and then stops the oldest cleanly.
    pub(super) async fn replace_oldest(&mut self, warm_up: Duration, witness: usize) -> Result<()> {
        self.add(warm_up, witness).await?;

        let old = self.running.pop_front().context("no instance runs")?;
        if self.site.args.system == System::Consul {
            call_consul_agent(&format!("deregister/{}", old.address), "")?;
            delay(DRAIN, "the routes must notice the deregistration").await;
        }
        old.process.signal(Signal::TERM)?;
        // The kernel lists the process as a zombie until it is dropped.
        eventually(&format!("exit of {}", old.address), async || {
            let status = fs::read_to_string(format!("/proc/{}/status", old.process.id()))?;
            ensure!(status.contains("zombie"), "it still runs");
            Ok(())
        })
        .await
    }

    /// Sends a signal to the program of the oldest instance, which no longer counts as running. Returns that instance.
    pub(super) fn break_oldest(&mut self, signal: Signal) -> Result<Instance> {
        let instance = self.running.pop_front().context("no instance runs")?;
        let (_, pid) = http1::get(instance.address, "/pid")?;
        kill_process(Pid::from_raw(pid.parse()?).context("the PID is 0")?, signal)?;
        Ok(instance)
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        self.site.machines.command(INSTANCE_MACHINE, program, &self.site.dir.join("instances.log"))
    }
}

/// Adds an address with this last byte to the instances' machine.
pub(super) fn add_address(site: Site<'_>, last_byte: u8) -> Result<SocketAddr> {
    let (network, _) = ADDRESSES[INSTANCE_MACHINE].rsplit_once('.').context("an IPv4 address")?;
    let host = format!("{network}.{last_byte}");
    let mut ip = site.machines.command(INSTANCE_MACHINE, "ip", &site.dir.join("instances.log"))?;
    let added = ip.args(["address", "add", &format!("{host}/24"), "dev", "eth0"]).status()?;
    ensure!(added.success(), "cannot add the address {host}");
    Ok(SocketAddr::new(host.parse()?, PORT))
}

fn call_consul_agent(action: &str, body: &str) -> Result<()> {
    let stream = TcpStream::connect((ADDRESSES[INSTANCE_MACHINE], CONSUL_PORT))?;
    let response = send_request(stream, "PUT", &format!("/v1/agent/service/{action}"), &[], body)?;
    ensure!(response.status == 200, "{}", response.text()?);
    Ok(())
}
