//! The load on the Consul port. Whatever a failed burst leaves behind expires.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    cluster::{APP, PASSWORD, eventually},
    consul::{Connection, Reply},
};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::SECOND;

/// A session, a lock, a registration, and a watch on each of the last two.
pub(super) const OPERATIONS: u64 = 5;

struct Consul(Connection);

impl Consul {
    fn connect(address: SocketAddr) -> Result<Self> {
        Connection::with_timeout(address, TIMEOUT).map(Self)
    }

    fn send(&mut self, method: &str, path: &str, body: &str) -> Result<&mut Connection> {
        let separator = if path.contains('?') { '&' } else { '?' };
        self.0.send(method, &format!("{path}{separator}token={APP}:{PASSWORD}"), body)
    }

    fn call(&mut self, method: &str, path: &str, body: &str) -> Result<Reply> {
        self.send(method, path, body)?.receive()?.ok().with_context(|| format!("{method} {path}"))
    }

    /// Takes a lock with a new session, and returns the session's ID.
    fn lock(&mut self, key: &str) -> Result<String> {
        let created =
            self.call("PUT", "session/create", r#"{"TTL":"15s","Behavior":"delete","LockDelay":"1s"}"#)?.json()?;
        let session = created["ID"].as_str().context("no session ID")?;
        ensure!(self.call("PUT", &format!("kv/{key}?acquire={session}"), "")?.json()? == true, "{key} is taken");
        Ok(session.to_owned())
    }

    /// Starts a blocking query of `path`, and ends it with a PUT of `change` on the other connection.
    fn watch(&mut self, path: &str, writer: &mut Self, change: &str) -> Result<()> {
        let index = self.call("GET", path, "")?.index;
        let query = self.send("GET", &format!("{path}?index={index}"), "")?;
        writer.call("PUT", change, "")?;
        let reply = query.receive()?;
        ensure!(reply.index > index, "{path} did not change: {reply:?}");
        Ok(())
    }
}

pub(super) async fn hold_lock(address: SocketAddr) -> Result<()> {
    let lock = move || Consul::connect(address)?.lock("held");
    let session = eventually("Consul lock", async || spawn_blocking(lock).await?).await?;

    let mut ticker = tokio::time::interval(3 * SECOND);
    loop {
        ticker.tick().await;
        let renewal = format!("session/renew/{session}");
        let renew_and_read = move || {
            let mut consul = Consul::connect(address)?;
            consul.call("PUT", &renewal, "")?;
            consul.call("GET", "kv/held", "")?.json()
        };
        let entries =
            eventually("renewal of the Consul lock", async || spawn_blocking(renew_and_read.clone()).await?).await?;
        ensure!(entries[0]["Session"] == session, "the Consul lock was lost: {entries}");
    }
}

pub(super) fn burst(address: SocketAddr, round: u64) -> Result<()> {
    let name = format!("job-{round}");
    let mut writer = Consul::connect(address)?;
    let mut watcher = Consul::connect(address)?;

    let session = writer.lock(&name)?;
    watcher.watch(&format!("kv/{name}"), &mut writer, &format!("session/destroy/{session}"))?;

    let check = json!({"TTL": "10s", "Status": "passing", "DeregisterCriticalServiceAfter": "1m"});
    writer.call("PUT", "agent/service/register", &json!({"Name": name, "Port": 80, "Check": check}).to_string())?;
    writer.call("PUT", &format!("agent/check/pass/service:{name}?note={round}"), "")?;
    watcher.watch(&format!("health/service/{name}"), &mut writer, &format!("agent/service/deregister/{name}"))
}
