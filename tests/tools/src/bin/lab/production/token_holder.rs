//! The leader of the example `web-without-policy.yaml`, which has only its ServiceAccount's token.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::delay::delay;
use serde_json::{Value, json};

use super::{
    Release,
    examples::{CONCLAVECTL, WEB_LOCK},
    run,
};
use crate::process;

/// The example's ten minutes, and the minute that members allow for clock skew.
const TOKEN_ACCEPTED_FOR: Duration = Duration::from_secs(660);
const KEY_DELAY: Duration = Duration::from_secs(120);
const LOCK_TTL: Duration = Duration::from_secs(10);
/// The last renewal can come just before a binding is removed, and the session's expiry must still be committed.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

pub(super) struct TokenHolder<'a> {
    release: &'a Release,
    web: &'a Release,
    pod: String,
    address: String,
    first_token: String,
    /// The keys of the lock's queue and the registration, with their leases and revisions.
    keys: Value,
    found_at: Instant,
}

impl<'a> TokenHolder<'a> {
    /// Finds the leader by DNS, from a Pod.
    pub(super) async fn find(release: &'a Release, web: &'a Release) -> Result<Self> {
        let address = resolve(web).await?;
        let pod = web.kubectl(&format!("get pods --field-selector=status.podIP={address} --output=name"))?;
        let first_token = read_token(web, &pod)?;
        let keys = read_keys(release).await?;
        ensure!(keys.as_array().map(Vec::len) == Some(3), "expected two candidates and one instance: {keys}");
        Ok(Self { release, web, pod, address, first_token, keys, found_at: Instant::now() })
    }

    pub(super) async fn ensure_leads(&self, event: &str) -> Result<()> {
        delay(LOCK_TTL, "a session that was not resumed would expire").await;
        let keys = read_keys(self.release).await?;
        ensure!(keys == self.keys, "after {event}, the keys are {keys} instead of {}", self.keys);
        ensure!(resolve(self.web).await? == self.address, "after {event}, DNS names another Pod");
        let restarts =
            self.web.kubectl("get pods --selector=app=web --output=jsonpath={..containerStatuses..restartCount}")?;
        ensure!(restarts == "0 0", "after {event}, the Pods have restarted: {restarts}");
        println!("        at {:.0?}, the Pod has kept its lock through {event}", self.found_at.elapsed());
        Ok(())
    }

    /// Expects a paused cluster and a new signing key. Ends the pause two minutes after the Pod's token is renewed.
    pub(super) async fn outlast_late_key(&self) -> Result<()> {
        let mut ticker = tokio::time::interval(Duration::from_secs(3));
        while read_token(self.web, &self.pod)? == self.first_token {
            ensure!(self.found_at.elapsed() < TOKEN_ACCEPTED_FOR, "the token was not renewed");
            ticker.tick().await;
        }
        let renewed_at = Instant::now();
        let new_token = read_token(self.web, &self.pod)?;

        // The Service chose the holder's member, so each restarts in turn.
        for member in self.release.cluster.members().await? {
            self.restart_in_place(&member.metadata.name.context("a Pod has no name")?).await?;
        }
        delay(KEY_DELAY.saturating_sub(renewed_at.elapsed()), "the key is this late").await;
        ensure!(!self.is_accepted(&new_token)?, "the members already know the token's key");

        self.release.cluster.change(json!({ "paused": false })).await?;
        self.release.until("to accept the new key", async || self.is_accepted(&new_token)).await?;
        self.ensure_leads("a late signing key while members restarted").await
    }

    /// The operator would not recreate a deleted Pod of a paused cluster.
    async fn restart_in_place(&self, member: &str) -> Result<()> {
        let status = |field| format!("get pod {member} --output=jsonpath={{.status.containerStatuses[0].{field}}}");
        let restarts = self.release.kubectl(&status("restartCount"))?;
        let flag = format!("--advertise-client-urls=https://{member}.orders-peers.{}.", self.release.namespace);
        let server = process(|arguments| arguments.iter().any(|argument| argument.starts_with(flag.as_bytes())))?;
        run(&format!("kill {server}"))?;

        self.release.await_output(&status("restartCount"), |count| count != restarts).await?;
        self.release.await_output(&status("ready"), |ready| ready == "true").await.map(drop)
    }

    pub(super) async fn await_expiry_of_first_token(&self) -> Result<()> {
        self.release.until("to refuse the first token", async || Ok(!self.is_accepted(&self.first_token)?)).await
    }

    fn is_accepted(&self, token: &str) -> Result<bool> {
        match self
            .web
            .kubectl(&format!("exec {} -- /conclave/conclavectl --auth-jwt-token={token} get web-web/", self.pod))
        {
            Err(error) if error.to_string().contains("invalid auth token") => Ok(false),
            outcome => outcome.map(|_| true),
        }
    }

    /// Removes the ServiceAccount from its user, which must free the lock within one TTL.
    pub(super) async fn revoke(self) -> Result<()> {
        let list_roles = format!("{CONCLAVECTL} role list");
        let count_bindings = |roles: &str| roles.matches("oidc:").count();
        let bindings = count_bindings(&self.release.kubectl(&list_roles)?);
        self.release.kubectl(r#"patch conclaveuser web --type=merge --patch={"spec":{"serviceAccounts":null}}"#)?;
        let removed_at = Instant::now();
        self.release.await_output(&list_roles, |roles| count_bindings(roles) < bindings).await?;

        let unbound_at = Instant::now();
        loop {
            let waited = unbound_at.elapsed();
            let queue = self.release.kubectl(&format!("{CONCLAVECTL} get {WEB_LOCK}/ --prefix --keys-only"))?;
            if queue.is_empty() {
                println!("        the lock was free {:.1?} after the ServiceAccount's removal", removed_at.elapsed());
                return Ok(());
            }
            ensure!(waited < LOCK_TTL + EXPIRY_MARGIN, "the lock has outlived its binding: {queue}");
        }
    }
}

async fn resolve(web: &Release) -> Result<String> {
    let hosts = web
        .await_output("exec deployment/web -- getent hosts web-web.service.conclave", |hosts| {
            hosts.lines().count() == 1
        })
        .await?;
    Ok(hosts.split(' ').next().context("no address")?.to_owned())
}

fn read_token(web: &Release, pod: &str) -> Result<String> {
    web.kubectl(&format!("exec {pod} -- python3 -c print(open('/run/conclave/token').read())"))
}

async fn read_keys(release: &Release) -> Result<Value> {
    let listed = release.await_output(&format!("{CONCLAVECTL} get web --prefix --write-out=json"), |_| true).await?;
    Ok(serde_json::from_str::<Value>(&listed)?["kvs"].take())
}
