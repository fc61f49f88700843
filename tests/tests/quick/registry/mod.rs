//! Tests the service registry and xDS on running members.

mod access;
mod aliases;
mod checks;
mod frameworks;
mod large_services;
mod nodes;
mod outages;
mod probes;
mod records;
mod refusals;
mod xds;

use std::fmt::Debug;

use anyhow::{Result, ensure};
use conclave_client::{
    Client, Code, Error, Options,
    registry::{Health, InstanceCheck, ServiceInstance},
};
use conclave_tests::{
    cluster::{Cluster, eventually},
    consul::Ports,
    process::Kind,
};

const REGISTER: &str = "agent/service/register";
const ALLOW_PROBES: &str = "--health-checks-targets=127.0.0.0/8";
/// A TTL that does not expire during a test.
const HOUR_MS: u64 = 3_600_000;

async fn start(size: usize, flags: &[&str]) -> Result<(Cluster, Client)> {
    let cluster = Cluster::unproxied(Kind::Conclave, size, flags.iter().map(ToString::to_string).collect())?;
    let client = connect(&cluster).await?;
    Ok((cluster, client))
}

/// Plans a cluster whose members serve the Consul API.
fn plan_with_consul(size: usize, flags: &[&str]) -> Result<(Cluster, Vec<Ports>)> {
    let mut cluster = Cluster::plan(Kind::Conclave, size, 1)?;
    let mut all = Vec::new();
    for member in &mut cluster.members {
        let ports = Ports::free()?;
        member.flags.extend(ports.flags().into_iter().chain(flags.iter().map(ToString::to_string)));
        all.push(ports);
    }
    Ok((cluster, all))
}

async fn start_with_consul(size: usize, flags: &[&str]) -> Result<(Cluster, Client, Vec<Ports>)> {
    let (mut cluster, ports) = plan_with_consul(size, flags)?;
    cluster.start_members(&Vec::from_iter(0..size))?;
    let client = connect(&cluster).await?;
    ports.iter().try_for_each(|ports| ports.wait_until_writable())?;
    Ok((cluster, client, ports))
}

async fn connect(cluster: &Cluster) -> Result<Client> {
    cluster.wait_for_feature_level(conclave_state::state::LEVEL).await?;
    Ok(options(cluster).connect().await?)
}

fn options(cluster: &Cluster) -> Options {
    Options::new(cluster.urls()).deadline(std::time::Duration::from_secs(60))
}

fn web(id: &str, checks: impl Into<Vec<InstanceCheck>>) -> ServiceInstance {
    let (service, host) = ("web".into(), "127.0.0.1".into());
    ServiceInstance { service, id: id.into(), host, port: 80, checks: checks.into(), ..Default::default() }
}

fn passing_ttl(ttl_ms: u64) -> InstanceCheck {
    InstanceCheck { ttl_ms, status: Health::Passing.into(), ..Default::default() }
}

/// A probe that runs often and does not time out on a busy machine.
fn frequent() -> InstanceCheck {
    InstanceCheck { interval_ms: 100, timeout_ms: 60_000, ..Default::default() }
}

async fn health(client: &Client) -> Result<Vec<Health>> {
    Ok(client.registry().instances("web").await?.iter().map(ServiceInstance::health).collect())
}

async fn wait_for_health(client: &Client, expected: &[Health]) -> Result<()> {
    eventually(&format!("{expected:?}"), async || {
        let found = health(client).await?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
    .await
}

#[track_caller]
fn assert_rejected<T: Debug>(outcome: Result<T, Error>, expected: Code, reason: &str) {
    let fits = matches!(&outcome, Err(Error::Refused { code, text }) if *code == expected && text.contains(reason));
    assert!(fits, "expected {expected:?} with {reason:?}, got {outcome:?}");
}
