//! The cluster and its tokens.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    cluster::{Cluster, PASSWORD},
    consul_keys::KeyClient,
    drop_in::retry_until_ok,
    process::{Kind, conclavectl, free_ports, succeed},
};
use serde_json::Value;

use super::watcher::Watcher;

const AGENT_RULES: &str = r#"node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }"#;
const SERVICE_RULES: &str = r#"service_prefix "" { policy = "write" }"#;

pub(super) struct Token {
    id: String,
    pub(super) secret: String,
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) watcher: Watcher,
    /// Calls a member as root.
    pub(super) admin: KeyClient,
    pub(super) service_token: String,
    pub(super) hosts_so_far: usize,
    tls_urls: Vec<String>,
}

impl Site {
    pub(super) async fn start(size: usize) -> Result<Self> {
        let mut cluster = Cluster::plan(Kind::Conclave, size, 0)?;
        cluster.flags.push("--bcrypt-cost=4".to_owned());
        cluster.require_certificates()?;
        let ports = (0..size).map(|_| free_ports()).collect::<Result<Vec<_>>>()?;
        for (member, (plain, tls)) in cluster.members.iter_mut().zip(&ports) {
            member.flags.push(format!("--listen-consul-urls=http://{plain},https://{tls}"));
        }
        fs::write(cluster.dir().join("agent.hcl"), AGENT_RULES)?;
        fs::write(cluster.dir().join("services.hcl"), SERVICE_RULES)?;

        let mut site = Self {
            cluster,
            watcher: Watcher::default(),
            admin: KeyClient { address: ports[0].0, token: format!("root:{PASSWORD}"), timeout: TIMEOUT },
            service_token: String::new(),
            hosts_so_far: 0,
            tls_urls: ports.iter().map(|(_, tls)| format!("https://{tls}")).collect(),
        };
        site.start_members().await?;
        site.cluster.enable_authentication().await?;
        site.service_token = site.create_token("services").await?.secret;
        Ok(site)
    }

    pub(super) async fn start_members(&mut self) -> Result<()> {
        self.cluster.resume(0..self.tls_urls.len()).await?;
        retry_until_ok(|| self.admin.put("ready", "").map(drop))
    }

    pub(super) fn kill_members(&mut self) -> Result<()> {
        (0..self.tls_urls.len()).try_for_each(|member| self.cluster.kill(member))
    }

    pub(super) fn agent_command(&self) -> Result<Command> {
        let mut command = Command::new(conclavectl()?);
        command.current_dir(self.cluster.dir()).args(["consul", "agent", "--to", &self.tls_urls.join(",")]);
        command.args(["--cacert=authority.pem", "--cert=nameless.pem", "--key=nameless.key"]);
        Ok(command)
    }

    async fn create_token(&self, user: &str) -> Result<Token> {
        let command = self.cluster.conclavectl(0, &format!("consul token create {user} --rules={user}.hcl -w json"))?;
        let created: Value = serde_json::from_str(&succeed(command).await?)?;
        let field = |name: &str| created[name].as_str().map(str::to_owned).context("incomplete token");
        Ok(Token { id: field("id")?, secret: field("secret")? })
    }

    pub(super) async fn agent_token(&self) -> Result<Token> {
        self.create_token("agent").await
    }

    pub(super) async fn delete(&self, token: &Token) -> Result<()> {
        succeed(self.cluster.conclavectl(0, &format!("consul token delete {}", token.id))?).await.map(drop)
    }

    pub(super) fn wait_until_removed(&self, node: &str) -> Result<()> {
        retry_until_ok(|| {
            ensure!(self.admin.json("GET", &format!("catalog/node/{node}"), "")?.is_null(), "{node} is still listed");
            Ok(())
        })
    }
}
