//! The ways in which an application reaches the members, and the relays that its machine runs for them.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use conclave_tests::{
    chaos::network::ADDRESSES,
    cluster::{APP, Cluster, NAMELESS, PASSWORD, eventually},
    http1,
    process::{Process, conclavectl, succeed, wait_for_text},
};
use serde_json::json;

use crate::{
    Args,
    credentials::{self, AGENT_TOKEN_FILE},
    machines::{APPLICATIONS, MEMBER_NAMES, Machines, SERVICE_NAME, SHARED_NAME},
    servers::{CONSUL_PORT, CONSUL_TLS_PORT, ETCD_PORT, Servers, System, consul_agent},
};

const PROXY_ADDRESS: &str = "127.0.0.1:23790";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Route {
    /// A list of all members.
    List,
    /// One address that keeps sending a third of the connections to a failed member, as a Kubernetes Service does.
    Service,
    /// A name with three addresses.
    Name,
    /// A TCP gateway on the application's machine.
    Gateway,
    /// A gRPC proxy on the application's machine.
    Proxy,
    /// `conclavectl consul agent` on the application's machine.
    Agent,
}

impl Route {
    /// The test `through_agents` fails machines behind the agent.
    pub(crate) const FOR_FAILURES: [Self; 5] = [Self::List, Self::Service, Self::Name, Self::Gateway, Self::Proxy];

    /// Returns the comma-separated endpoints for a port of the members. A list starts at the member `first`.
    pub(crate) fn endpoints(self, scheme: &str, port: u16, first: usize) -> String {
        match self {
            Self::List => {
                let mut endpoints = MEMBER_NAMES.map(|name| format!("{scheme}{name}:{port}"));
                endpoints.rotate_left(first % MEMBER_NAMES.len());
                endpoints.join(",")
            }
            Self::Service => format!("{scheme}{SERVICE_NAME}:{port}"),
            Self::Name => format!("{scheme}{SHARED_NAME}:{port}"),
            Self::Gateway | Self::Agent => format!("{scheme}127.0.0.1:{port}"),
            Self::Proxy => format!("{scheme}{PROXY_ADDRESS}"),
        }
    }
}

/// Starts the gateways, proxies or agents of both application machines, and waits until they serve.
/// Those of one machine list the `victim` first, so that the event is sure to affect them.
pub(crate) async fn start_relays(
    args: &Args,
    machines: &Machines,
    servers: &Servers,
    route: Route,
    victim: usize,
    dir: &Path,
) -> Result<Vec<Process>> {
    if let (Route::Agent, Some(cluster)) = (route, servers.cluster()) {
        return start_agents(machines, cluster, victim).await;
    }

    let mut relays = Vec::new();
    for (machine, first) in APPLICATIONS.zip(victim..) {
        if args.system == System::Consul {
            relays.push(Process::spawn_group(&mut consul_agent(args, machines, machine, dir)?)?);
            wait_for_text(&dir.join(format!("m{}.log", machine + 1)), "Synced node info", 1).await?;
        }
        let Some(cluster) = servers.cluster() else { continue };

        let gateway_ports: &[u16] = if route == Route::Gateway { &[ETCD_PORT, CONSUL_PORT] } else { &[] };
        for &port in gateway_ports {
            let log = dir.join(format!("gateway-{port}-m{}.log", machine + 1));
            let mut gateway = machines.command(machine, cluster.kind.program()?, &log)?;
            gateway.args(["gateway", "start", "--listen-addr", &Route::Gateway.endpoints("", port, first)]);
            gateway.args(["--endpoints", &Route::List.endpoints("", port, first)]);
            relays.push(Process::spawn_group(&mut gateway)?);
            wait_for_text(&log, "ready to proxy client requests", 1).await?;
        }

        if route == Route::Proxy {
            let log = dir.join(format!("proxy-m{}.log", machine + 1));
            let mut proxy = machines.command(machine, cluster.kind.program()?, &log)?;
            proxy.current_dir(dir).args(["grpc-proxy", "start", "--listen-addr", PROXY_ADDRESS]);
            proxy.args(["--endpoints", &Route::List.endpoints("https://", ETCD_PORT, first)]);
            proxy.args([format!("--cert={NAMELESS}.pem"), format!("--key={NAMELESS}.key")]);
            proxy.args(["--cacert=authority.pem", "--cert-file=members.pem", "--key-file=members.key"]);
            relays.push(Process::spawn_group(&mut proxy)?);
            wait_for_text(&log, "started gRPC proxy", 1).await?;
        }
    }
    Ok(relays)
}

/// Starts Conclave's agent on both application machines, and waits until they serve.
pub(crate) async fn start_agents(machines: &Machines, cluster: &Cluster, first: usize) -> Result<Vec<Process>> {
    succeed(cluster.conclavectl(0, &format!("role grant-permission {APP} --prefix readwrite _nodes/"))?).await?;
    credentials::create_agent_token(cluster).await?;

    let mut agents = Vec::new();
    for (machine, first) in APPLICATIONS.zip(first..) {
        let node = format!("agent-m{}", machine + 1);
        let settings = cluster.dir().join(&node).with_extension("json");
        fs::write(&settings, json!({ "node_name": node, "data_dir": node }).to_string())?;

        let mut agent = machines.command(machine, conclavectl()?, &settings.with_extension("log"))?;
        agent.current_dir(cluster.dir()).args(["consul", "agent"]).arg(settings);
        agent.args(["--to", &Route::List.endpoints("https://", CONSUL_TLS_PORT, first), "--cacert=authority.pem"]);
        agent.args([format!("--cert={NAMELESS}.pem"), format!("--key={NAMELESS}.key")]);
        agent.args(["--token-file", AGENT_TOKEN_FILE, "--default-token-file", AGENT_TOKEN_FILE]);
        agents.push(Process::spawn_group(&mut agent)?);
        wait_for_node(&node).await?;
    }
    Ok(agents)
}

async fn wait_for_node(node: &str) -> Result<()> {
    let path = format!("/v1/health/node/{node}?token={APP}:{PASSWORD}");
    eventually(&format!("registration of {node}"), async || {
        let (_, checks) = http1::get(format!("{}:{CONSUL_PORT}", ADDRESSES[0]).parse()?, &path)?;
        ensure!(checks.contains("passing"), "{checks}");
        Ok(())
    })
    .await
}
