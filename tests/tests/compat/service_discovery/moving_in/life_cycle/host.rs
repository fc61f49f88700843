//! A machine with a database that is either the primary or a replica, so one service of its files always fails. A third
//! service is registered by its program, and a fourth is in maintenance.

use std::{
    fs,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use anyhow::{Context, Result};
use conclave_tests::{
    consul::Reply,
    consul_keys::KeyClient,
    drop_in::{Started, retry_until_ok},
    process::free_ports,
};
use rand::{RngExt, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::{
    site::{Site, Token},
    watcher::PREFIX,
};

const ROLES: [&str; 2] = ["primary", "replica"];

pub(super) struct Host {
    number: usize,
    pub(super) node: String,
    pub(super) token: Token,
    dir: tempfile::TempDir,
    /// Calls the agent as root.
    local: KeyClient,
    agent: Option<Started>,
    application: SocketAddr,
    is_primary: Arc<AtomicBool>,
    /// The checks of each of the [`ROLES`].
    checks: [Vec<Value>; 2],
    node_check: Value,
}

/// Fails the requests for the role that the database does not have.
async fn serve(listener: TcpListener, is_primary: Arc<AtomicBool>) {
    while let Ok((stream, _)) = listener.accept().await {
        let mut stream = BufReader::new(stream);
        let mut request = String::new();
        // The agent may be killed during a probe.
        let _ = stream.read_line(&mut request).await;
        let status = if request.contains(ROLES[usize::from(is_primary.load(Relaxed))]) { 503 } else { 200 };
        let _ = stream.write_all(format!("HTTP/1.1 {status} \r\nContent-Length: 0\r\n\r\n").as_bytes()).await;
    }
}

impl Host {
    pub(super) async fn first_boot(site: &mut Site, random: &mut ChaCha8Rng) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        site.hosts_so_far += 1;
        let mut host = Self {
            number: site.hosts_so_far,
            node: format!("host{}", site.hosts_so_far),
            token: site.agent_token().await?,
            dir: tempfile::tempdir()?,
            local: KeyClient { address: free_ports()?.0, ..site.admin.clone() },
            agent: None,
            application: listener.local_addr()?,
            is_primary: Arc::new(AtomicBool::new(random.random())),
            checks: Default::default(),
            node_check: Value::Null,
        };
        tokio::spawn(serve(listener, Arc::clone(&host.is_primary)));
        host.edit(random);

        site.watcher.allow_changes(&[host.instance("drained")]);
        host.boot(site)?;
        host.register_application(site)?;
        host.local.call("PUT", &format!("agent/service/maintenance/drained{}?enable=true", host.number), "")?.ok()?;
        host.settle(site).await.map(|()| host)
    }

    fn instance(&self, service: &str) -> String {
        format!("{PREFIX}{service}/{service}{}", self.number)
    }

    pub(super) fn file_instances(&self) -> [String; 2] {
        ROLES.map(|role| self.instance(role))
    }

    pub(super) fn program_instance(&self) -> String {
        self.instance("web")
    }

    fn healthy_instances(&self) -> [String; 2] {
        [self.instance(ROLES[usize::from(!self.is_primary.load(Relaxed))]), self.program_instance()]
    }

    pub(super) fn switch_roles(&self) {
        self.is_primary.fetch_not(Relaxed);
    }

    fn check(&self, path: &str) -> Value {
        json!({ "http": format!("http://{}/{path}", self.application), "interval": "1s", "timeout": "30s" })
    }

    fn service(&self, site: &Site, name: &str, checks: &[Value]) -> Value {
        let id = format!("{name}{}", self.number);
        json!({ "name": format!("{PREFIX}{name}"), "id": id, "port": 80, "checks": checks, "token": site.service_token })
    }

    /// Changes the number, order, IDs and thresholds of the checks, but not which services are healthy.
    pub(super) fn edit(&mut self, random: &mut ChaCha8Rng) {
        self.checks = ROLES.map(|role| {
            let mut checks = vec![self.check("up"); random.random_range(..3_usize)];
            checks.push(self.check(role));
            checks.shuffle(random);
            for check in &mut checks {
                check["success_before_passing"] = json!(random.random_range(1..=2));
                check["failures_before_critical"] = json!(random.random_range(1..=3));
            }
            checks
        });
        self.node_check = self.check("up");
        self.node_check["name"] = format!("disk{}", random.random_range(1..=2)).into();
    }

    /// A `mistake` is a text and its replacement.
    pub(super) fn write_files(&self, site: &Site, mistake: Option<(&str, &str)>) -> Result<()> {
        let mut services = vec![self.service(site, "drained", &[])];
        services.extend(ROLES.iter().zip(&self.checks).map(|(role, checks)| self.service(site, role, checks)));
        let files = json!({
            "node_name": self.node,
            "data_dir": self.dir.path().join("data"),
            "client_addr": self.local.address.ip(),
            "ports": { "http": self.local.address.port(), "dns": -1 },
            "leave_on_terminate": true,
            "acl": { "tokens": { "agent": self.token.secret } },
            "services": services,
            "check": self.node_check,
        });
        let (right, wrong) = mistake.unwrap_or_default();
        Ok(fs::write(self.dir.path().join("consul.json"), files.to_string().replace(right, wrong))?)
    }

    pub(super) fn reload(&self, site: &Site, mistake: Option<(&str, &str)>) -> Result<Reply> {
        self.write_files(site, mistake)?;
        self.local.call("PUT", "agent/reload", "")
    }

    pub(super) fn restart_agent(&mut self, site: &Site) -> Result<()> {
        self.agent = None;
        self.write_files(site, None)?;
        let mut command = site.agent_command()?;
        command.arg(self.dir.path());
        let last_of_files = format!("\"replica{}\" registered", self.number);
        self.agent.insert(Started::new(command)?).until(&last_of_files).map(drop)
    }

    fn register_application(&self, site: &Site) -> Result<()> {
        let body = self.service(site, "web", &[self.check("up")]).to_string();
        self.local.with_token(&site.service_token).call("PUT", "agent/service/register", &body)?.ok().map(drop)
    }

    pub(super) fn restart_application(&self, site: &Site) -> Result<()> {
        let path = format!("agent/service/deregister/web{}", self.number);
        self.local.with_token(&site.service_token).call("PUT", &path, "")?.ok()?;
        self.register_application(site)
    }

    pub(super) fn boot(&mut self, site: &mut Site) -> Result<()> {
        site.watcher.allow_changes(&self.healthy_instances());
        self.restart_agent(site)
    }

    pub(super) async fn shut_down(&mut self, site: &mut Site, is_clean: bool) -> Result<()> {
        site.watcher.allow_changes(&self.healthy_instances());
        if is_clean {
            self.agent.as_mut().context("no agent")?.stop()?;
            site.wait_until_removed(&self.node)?;
        }
        self.agent = None;
        site.watcher.settle(&site.cluster, &self.healthy_instances().map(|instance| (instance, false))).await
    }

    pub(super) async fn retire(&mut self, site: &mut Site, is_clean: bool) -> Result<()> {
        if !is_clean {
            self.agent = None;
            site.admin.call("PUT", &format!("agent/force-leave/{}", self.node), "")?.ok()?;
        }
        self.shut_down(site, is_clean).await
    }

    /// Waits until the cluster shows the machine as it is.
    pub(super) async fn settle(&self, site: &mut Site) -> Result<()> {
        // This changes nothing, but waits for the agent's contact with a member, and for a round that is in progress.
        retry_until_ok(|| self.local.call("PUT", "agent/maintenance?enable=false", "")?.ok())?;

        let healthy = self.healthy_instances();
        let instances = ["primary", "replica", "web", "drained"].map(|service| self.instance(service));
        site.watcher
            .settle(&site.cluster, &instances.map(|instance| (instance.clone(), healthy.contains(&instance))))
            .await
    }

    pub(super) fn final_log(&mut self) -> String {
        self.agent.as_mut().map(|agent| format!("{:?}\n{}", agent.stop(), agent.log())).unwrap_or_default()
    }
}
