//! Runs Conclave's agent or Consul's on loopback. Both read the same configuration files.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::{
    consul::Ports,
    drop_in::{Started, retry_until_ok},
    process::{conclavectl, free_ports},
};

/// The server that an agent joins.
#[derive(Clone, Debug)]
pub struct Upstream {
    pub ports: Ports,
    /// Consul's program, or `None` for a member of Conclave.
    pub consul: Option<PathBuf>,
}

impl Upstream {
    fn agent_command(&self, dir: &Path) -> Result<Command> {
        let Some(program) = &self.consul else {
            let mut command = Command::new(conclavectl()?);
            command.args(["consul", "agent"]).arg(dir).arg(format!("--to={}", self.ports.http));
            return Ok(command);
        };
        let gossip_port = &self.ports.get("agent/self")?["Member"]["Port"];
        let mut command = Command::new(program);
        command.args(["agent", "-config-dir"]).arg(dir).arg(format!("-retry-join=127.0.0.1:{gossip_port}"));
        Ok(command)
    }
}

/// A running agent, killed on drop.
#[derive(Debug)]
pub struct Agent {
    /// The agent's HTTP port, and the server's DNS port.
    pub ports: Ports,
    pub process: Started,
    pub node: String,
    upstream: Upstream,
    /// The agent's `consul.d`.
    pub dir: tempfile::TempDir,
}

impl Agent {
    /// Starts the agent of `machine-NUMBER`, which has its own loopback address. `definitions` becomes `local.json`.
    pub fn spawn(upstream: &Upstream, number: u32, definitions: &Value) -> Result<Self> {
        let node = format!("machine-{number}");
        let (http, gossip) = free_ports()?;
        let dir = tempfile::tempdir()?;
        let settings = json!({
            "node_name": node,
            "bind_addr": Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 0).to_bits() + number),
            "ports": { "http": http.port(), "dns": -1, "serf_lan": gossip.port() },
            "data_dir": dir.path().join("data"),
            "disable_update_check": true,
        });
        fs::write(dir.path().join("agent.json"), settings.to_string())?;
        fs::write(dir.path().join("local.json"), definitions.to_string())?;

        let process = Started::new(upstream.agent_command(dir.path())?)?;
        Ok(Self { ports: Ports { http, ..upstream.ports }, process, node, upstream: upstream.clone(), dir })
    }

    /// Waits until the catalog has the agent's own description of its node, and the node is alive.
    pub fn wait_until_registered(&mut self) -> Result<()> {
        let registered = retry_until_ok(|| {
            let checks = self.ports.get(&format!("health/node/{}?filter=CheckID==serfHealth", self.node))?;
            ensure!(checks[0]["Status"] == "passing", "{checks}");
            let entry = self.ports.get(&format!("catalog/node/{}", self.node))?;
            // Consul's server first registers a node with the little that gossip says about it.
            ensure!(self.upstream.consul.is_none() || entry["Node"]["TaggedAddresses"].is_object(), "{entry}");
            Ok(())
        });
        registered.with_context(|| format!("{}: {:?}\n{}", self.node, self.process.stop(), self.process.log()))
    }

    /// Kills the agent and starts it again.
    pub fn restart(self) -> Result<Self> {
        drop(self.process);
        let process = Started::new(self.upstream.agent_command(self.dir.path())?)?;
        let mut agent = Self { process, ..self };
        agent.wait_until_registered().map(|()| agent)
    }
}
