//! A real Kubernetes without nodes: API server, controllers and scheduler over a store.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Kubernetes, Process, free_ports, kubernetes},
};
use kube::{Client, Config, config::AuthInfo};
use serde_json::json;

const TOKEN: &str = "of-a-test";

/// Control plane processes, killed on drop.
#[derive(Debug)]
pub(crate) struct ControlPlane {
    version: Kubernetes,
    /// Newest first, so that the API server is killed last.
    programs: Vec<(&'static str, Process)>,
    dir: tempfile::TempDir,
}

impl ControlPlane {
    /// Starts a control plane that uses the store at these URLs.
    ///
    /// # Errors
    /// Fails if the API server does not become ready.
    pub(crate) async fn start(version: Kubernetes, store: &[String]) -> Result<(Self, Client)> {
        let dir = tempfile::tempdir()?;
        let at = |name: &str| dir.path().join(name);
        let (address, _) = free_ports()?;
        fs::write(at("tokens"), format!("{TOKEN},admin,admin,system:masters\n"))?;
        let accounts = rcgen::KeyPair::generate()?;
        fs::write(at("accounts.key"), accounts.serialize_pem())?;
        fs::write(at("accounts.pub"), accounts.public_key_pem())?;
        let cluster = json!({ "server": format!("https://{address}"), "insecure-skip-tls-verify": true });
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "admin", "user": { "token": TOKEN } }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "admin" } }],
        });
        fs::write(at("config"), config.to_string())?;
        let config = at("config").display().to_string();
        let mut plane = Self { version, dir, programs: Vec::new() };
        let dir = plane.dir.path().to_owned();
        plane.begin(
            &dir,
            "kube-apiserver",
            &[
                format!("--etcd-servers={}", store.join(",")),
                // Short enough to compact during the test.
                "--etcd-compaction-interval=10s".to_owned(),
                format!("--secure-port={}", address.port()),
                "--bind-address=127.0.0.1".to_owned(),
                "--advertise-address=127.0.0.1".to_owned(),
                "--endpoint-reconciler-type=none".to_owned(),
                format!("--cert-dir={}", dir.display()),
                format!("--token-auth-file={}", dir.join("tokens").display()),
                "--authorization-mode=RBAC".to_owned(),
                "--service-cluster-ip-range=10.97.0.0/16".to_owned(),
                "--service-account-issuer=https://kubernetes.default.svc.cluster.local".to_owned(),
                format!("--service-account-key-file={}", dir.join("accounts.pub").display()),
                format!("--service-account-signing-key-file={}", dir.join("accounts.key").display()),
            ],
        )?;
        let mut config_of_client = Config::new(format!("https://{address}").parse()?);
        config_of_client.accept_invalid_certs = true;
        config_of_client.auth_info = AuthInfo { token: Some(TOKEN.to_owned().into()), ..AuthInfo::default() };
        let client = Client::try_from(config_of_client)?;
        let ready = async || Ok(client.request_text(http::Request::get("/readyz").body(Vec::new())?).await?);
        eventually("API server", ready).await.with_context(|| plane.log("kube-apiserver"))?;
        for program in ["kube-controller-manager", "kube-scheduler"] {
            let ports = free_ports()?;
            plane.begin(
                &dir,
                program,
                &[format!("--kubeconfig={config}"), format!("--secure-port={}", ports.0.port())],
            )?;
        }
        Ok((plane, client))
    }

    fn begin(&mut self, dir: &Path, program: &'static str, arguments: &[String]) -> Result<()> {
        let log = dir.join(program).with_extension("log");
        let mut command = Command::new(kubernetes(self.version)?.join(program));
        // Make the API server exit if its cache differs from the store.
        command.args(arguments).env("KUBE_WATCHCACHE_CONSISTENCY_CHECKER", "true").env("LAB_CONSISTENCY_PERIOD", "5s");
        self.programs.insert(0, (program, Process::spawn_logged(command.stdin(Stdio::null()), &log)?));
        Ok(())
    }

    /// Returns the tail of a program's log.
    #[must_use]
    pub(crate) fn log(&self, program: &str) -> String {
        let log = fs::read_to_string(self.dir.path().join(program).with_extension("log")).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }

    /// # Errors
    /// Fails with the log tail if a program has exited.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        for (program, process) in self.programs.iter().rev() {
            ensure!(process.try_wait()?.is_none(), "{program} has ended:\n{}", self.log(program));
        }
        Ok(())
    }
}

/// Returns the number of successful consistency checks of the API server's ConfigMap cache.
///
/// # Errors
/// If it has not yet.
pub(crate) async fn consistency_checks(client: &Client) -> Result<u64> {
    let metrics = client.request_text(http::Request::get("/metrics").body(Vec::new())?).await?;
    let line = metrics.lines().find(|line| {
        let mut parts = ["storage_consistency_checks_total{", r#"resource="configmaps""#, r#"status="success""#].iter();
        parts.all(|part| line.contains(part))
    });
    Ok(line.context("not yet")?.rsplit(' ').next().context("a number")?.parse()?)
}
