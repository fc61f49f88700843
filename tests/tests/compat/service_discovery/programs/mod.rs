//! Unchanged programs that were written for Consul do their main job, also while the leader is killed.

mod failover;
mod locks;
mod readers;
mod through_agents;

use std::{path::PathBuf, process::Command};

use anyhow::{Context, Result};
use conclave_tests::{cluster::Cluster, consul::Ports, drop_in::retry_until_ok, process::Kind};

use crate::applications::install;

/// Three members. Programs call one that stays up, without an agent.
struct Site {
    cluster: Cluster,
    ports: Ports,
    killed: Option<usize>,
}

impl Site {
    const SERVING: usize = 0;

    fn start() -> Result<Self> {
        let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
        cluster.flags.push("--health-checks-targets=127.0.0.0/8".to_owned());
        let ports = Ports::free()?;
        for (n, member) in cluster.members.iter_mut().enumerate() {
            member.flags = if n == Self::SERVING { ports } else { Ports::free()? }.flags();
        }
        cluster.start_members(&[0, 1, 2])?;
        ports.wait_until_writable()?;
        Ok(Self { cluster, ports, killed: None })
    }

    /// Restarts the member that was killed before, and kills the leader.
    async fn kill_leader(&mut self) -> Result<()> {
        self.cluster.start_members(self.killed.as_slice())?;
        let mut leader = self.cluster.leader().await?;
        if leader == Self::SERVING {
            leader += 1;
            let id = self.cluster.id(Self::SERVING, &self.cluster.members[leader].name).await?;
            self.cluster.ctl(Self::SERVING, &["move-leader", &format!("{id:x}")])?;
        }
        self.killed = Some(leader);
        self.cluster.kill(leader)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Returns a command for a program that has none of the user's settings, and checks for no updates.
    fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(install(program)?);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.current_dir(self.cluster.dir()).env("HOME", self.cluster.dir());
        command.env("CHECKPOINT_DISABLE", "1").env("CONSUL_HTTP_ADDR", self.ports.http.to_string());
        Ok(command)
    }

    /// Waits until a key is locked, and returns the session.
    fn holder(&self, key: &str) -> Result<String> {
        retry_until_ok(|| {
            let entries = self.ports.get(&format!("kv/{key}"))?;
            Ok(entries[0]["Session"].as_str().with_context(|| format!("{key} is not locked"))?.to_owned())
        })
    }
}
