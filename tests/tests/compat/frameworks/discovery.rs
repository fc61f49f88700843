//! Two instances appear in DNS and keep their registrations through a rolling restart. Then one is killed, and leaves.

use std::{collections::BTreeSet, fs, net::SocketAddr, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{APP, PASSWORD},
    drop_in::{retry_until_ok, retry_within},
    process::{Process, conclavectl, free_ports},
};
use serde_json::{Value, json};

use super::{MEMBERS, START_TIMEOUT, Site};
use crate::{applications::install, service_discovery::dig};

/// Allows for Kitex's lease of 60 s, which is the longest.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(90);

struct Service {
    name: &'static str,
    /// The prefix under which each healthy instance has a key.
    prefix: &'static str,
}

const ORDER: Service = Service { name: "order.rpc", prefix: "order.rpc/" };
const ECHO: Service = Service { name: "echo", prefix: "kitex/registry-etcd/echo/" };
const SHOP: Service = Service { name: "shop", prefix: "shop/" };

struct Instance {
    address: SocketAddr,
    process: Process,
}

#[tokio::test]
#[ignore = "long: builds go-zero, and waits through three outages"]
async fn go_zero_instances_are_found_until_they_are_killed() -> Result<()> {
    let program = install("go-zero")?;
    let mut site = Site::start(&[]).await?;
    expose(&site, &ORDER)?;

    let etcd = site.example("Etcd:")?;
    let command = |address: SocketAddr| {
        let file = site.path(&format!("{}.yaml", address.port()));
        // go-zero's server for diagnostics would listen on all interfaces.
        fs::write(&file, format!("Name: order\nListenOn: {address}\nDevServer:\n  Enabled: false\n{etcd}"))?;
        let mut command = Command::new(&program);
        command.arg(file);
        Ok(command)
    };
    let instances = start_instances(&site, &ORDER, command)?;

    let outcome = restart_and_kill(&mut site, &ORDER, instances).await;
    site.finish(outcome)
}

#[tokio::test]
#[ignore = "long: builds Kitex, and waits through three outages and a lease"]
async fn kitex_instances_are_found_until_they_are_killed() -> Result<()> {
    let program = install("kitex")?;
    let mut site = Site::start(&[]).await?;
    expose(&site, &ECHO)?;

    let members = MEMBERS.map(|n| site.cluster.members[n].client.to_string()).join(",");
    let command = |address: SocketAddr| {
        let mut command = Command::new(&program);
        command.arg(address.to_string()).args([&members, APP, PASSWORD]);
        Ok(command)
    };
    let instances = start_instances(&site, &ECHO, command)?;

    let outcome = restart_and_kill(&mut site, &ECHO, instances).await;
    site.finish(outcome)
}

#[tokio::test]
#[ignore = "long: downloads Spring, and waits through three outages"]
async fn spring_instances_behind_an_agent_are_found_until_they_are_killed() -> Result<()> {
    let program = install("consul-spring")?;
    let mut site = Site::start(&[]).await?;
    let (_agent, address) = start_agent(&site)?;
    let instances = start_shops(&site, &program, address, "")?;

    let outcome = restart_and_kill(&mut site, &SHOP, instances).await;
    site.finish(outcome)
}

#[tokio::test]
#[ignore = "long: downloads Spring, and waits through three outages"]
async fn spring_instances_without_an_agent_are_found_until_they_are_killed() -> Result<()> {
    let program = install("consul-spring")?;
    let mut site = Site::start(&["--health-checks-targets=127.0.0.0/8"]).await?;
    let instances = start_shops(&site, &program, site.discovery[0].http, &site.example("consul.host")?)?;

    let outcome = restart_and_kill(&mut site, &SHOP, instances).await;
    site.finish(outcome)
}

/// Runs the page's command for this service.
fn expose(site: &Site, service: &Service) -> Result<()> {
    let commands = site.example("service expose")?;
    let command = commands.lines().find(|line| line.contains(service.name));
    let arguments = command.and_then(|line| line.strip_prefix("conclavectl ")).context("the page has no command")?;
    site.ctl(arguments).map(drop)
}

/// Returns the agent and its HTTP address.
fn start_agent(site: &Site) -> Result<(Process, SocketAddr)> {
    let (address, _) = free_ports()?;
    let settings = json!({
        "node_name": "machine",
        "bind_addr": address.ip(),
        "ports": { "http": address.port(), "dns": -1 },
        "data_dir": site.path("agent"),
        "acl": { "tokens": { "agent": site.ctl("consul token create root")?.trim() } },
    });
    fs::create_dir(site.path("consul.d"))?;
    fs::write(site.path("consul.d/agent.json"), settings.to_string())?;

    let members = MEMBERS.map(|n| site.discovery[n].http.to_string()).join(",");
    let agent =
        site.spawn("agent", Command::new(conclavectl()?).args(["consul", "agent", "consul.d", "--to", &members]))?;
    retry_until_ok(|| {
        let answer = dig(site.discovery[0].dns, "+short machine.node.conclave")?;
        ensure!(!answer.is_empty(), "the agent has not registered: {}", agent.output()?);
        Ok(())
    })?;
    Ok((agent, address))
}

fn start_shops(site: &Site, program: &Path, consul: SocketAddr, more_settings: &str) -> Result<[Instance; 2]> {
    site.ctl(&format!("role grant-permission {APP} read /consul/kv/config/ --prefix"))?;
    let own = "spring.application.name=shop\nspring.config.import=consul:\nserver.address=127.0.0.1\n\
               spring.cloud.consul.discovery.ip-address=127.0.0.1";
    let (port, documented) = (consul.port(), site.example("acl-token")?);
    let settings = format!("{own}\nspring.cloud.consul.port={port}\n{documented}{more_settings}");
    fs::write(site.path("application.properties"), settings)?;

    start_instances(site, &SHOP, |address| {
        let mut command = Command::new(program);
        command.arg(format!("--server.port={}", address.port()));
        Ok(command)
    })
}

fn start_instances(
    site: &Site,
    service: &Service,
    command: impl Fn(SocketAddr) -> Result<Command>,
) -> Result<[Instance; 2]> {
    site.ctl(&format!("role grant-permission {APP} readwrite {} --prefix", service.prefix))?;

    let start = |address: SocketAddr| {
        let process = site.spawn(&format!("{}-{}", service.name, address.port()), &mut command(address)?)?;
        anyhow::Ok(Instance { address, process })
    };
    let (first, second) = free_ports()?;
    Ok([start(first)?, start(second)?])
}

async fn restart_and_kill(site: &mut Site, service: &Service, [survivor, mut victim]: [Instance; 2]) -> Result<()> {
    let both = BTreeSet::from([survivor.address, victim.address]);
    retry_within(START_TIMEOUT, || expect_everywhere(site, service, &survivor, &both))?;
    let registered = keys(site, service)?;
    ensure!(registered.len() == both.len(), "{registered:?}");

    site.restart_members(|site, member| expect_in_dns(site, member, service, &both)).await?;
    retry_until_ok(|| expect_everywhere(site, service, &survivor, &both))?;
    // An instance that had left for a moment would have a new revision.
    let kept = keys(site, service)?;
    ensure!(kept == registered, "{registered:?} became {kept:?}");

    victim.process.kill()?;
    retry_within(LEAVE_TIMEOUT, || expect_everywhere(site, service, &survivor, &BTreeSet::from([survivor.address])))?;
    // A whole lease has passed, so this shows that renewals still work.
    let left = keys(site, service)?;
    ensure!(left.len() == 1 && registered.contains(&left[0]), "{registered:?} became {left:?}");
    Ok(())
}

/// Returns the keys of the healthy instances, with their revisions and leases.
fn keys(site: &Site, service: &Service) -> Result<Vec<Value>> {
    let response: Value = serde_json::from_str(&site.ctl(&format!("get --prefix {} -w json", service.prefix))?)?;
    response["kvs"].as_array().cloned().with_context(|| format!("no keys: {response}"))
}

/// Checks the answer of each member's DNS, and the list that `caller` last got through its own framework.
fn expect_everywhere(site: &Site, service: &Service, caller: &Instance, expected: &BTreeSet<SocketAddr>) -> Result<()> {
    MEMBERS.into_iter().try_for_each(|member| expect_in_dns(site, member, service, expected))?;

    let output = caller.process.output()?;
    let list = output.lines().rev().find_map(|line| line.strip_prefix("instances:")).context("no list was printed")?;
    let found: BTreeSet<SocketAddr> = list.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    ensure!(found == *expected, "the framework lists {found:?} instead of {expected:?}");
    Ok(())
}

fn expect_in_dns(site: &Site, member: usize, service: &Service, expected: &BTreeSet<SocketAddr>) -> Result<()> {
    let answer = dig(site.discovery[member].dns, &format!("+short {}.service.conclave SRV", service.name))?;
    let found: BTreeSet<_> =
        answer.lines().filter_map(|record| record.splitn(3, ' ').nth(2)).map(str::to_owned).collect();

    // The target's name is the loopback address in hexadecimal.
    let expected: BTreeSet<_> =
        expected.iter().map(|address| format!("{} 7f000001.addr.conclave.", address.port())).collect();
    ensure!(found == expected, "member {member} answers {found:?} instead of {expected:?}");
    Ok(())
}
