//! The scenario of Consul's locks. Its clients take no route.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_sim::situation::{Access, Condition};
use conclave_tests::{
    cluster::{APP, Cluster, eventually},
    consul_keys::KeyClient,
    process::succeed,
};

const SESSION: &str = r#"{"TTL":"10m","LockDelay":"1ms"}"#;
const RIVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Restarts member `n` with a Consul port, and returns a client with a token of `user`.
async fn connect(cluster: &mut Cluster, n: usize, user: &str) -> Result<KeyClient> {
    cluster.stop(n).await?;
    let client = KeyClient::plan(cluster, n)?;
    cluster.settle().await?;
    if cluster.situation().access == Access::Open {
        return Ok(client);
    }
    succeed(cluster.conclavectl(n, &format!("role grant-permission {user} readwrite /consul/kv/ --prefix"))?).await?;
    Ok(client.with_token(&succeed(cluster.conclavectl(n, &format!("consul token create {user}"))?).await?))
}

pub(crate) async fn consul_lock(cluster: &mut Cluster) -> Result<()> {
    let situation = cluster.situation();
    let subject = cluster.subject();
    let other = cluster.voter_besides(subject);
    let app = connect(cluster, subject, APP).await?;
    let rival = connect(cluster, other, "root").await?;

    let first = eventually("first session", async || app.create_session(SESSION)).await?;
    let second = rival.create_session(SESSION)?;
    ensure!(app.acquire("lock", &first)? && app.acquire("spare", &first)?, "a new lock is not free");

    cluster.disturb().await?;
    let early = KeyClient { timeout: RIVAL_TIMEOUT, ..rival.clone() }.acquire("lock", &second);
    ensure!(!early.unwrap_or(false), "the lock has two holders");
    if situation.condition != Condition::NoQuorum && situation.access != Access::Revoked {
        ensure!(app.renew(&first)?, "the session ended early");
        ensure!(situation.condition == Condition::ApplyBehind || app.release("spare", &first)?, "the release failed");
    }
    cluster.heal().await?;

    let written = eventually("fenced write", async || app.fenced_write("lock", &first)).await?;
    ensure!(written.is_some(), "the holder lost its lock");
    let index = app.call("GET", "kv/lock", "")?.ok()?.index;
    let mut monitor = app.send("GET", &format!("kv/lock?index={index}"), "")?;
    rival.destroy(&first)?;
    ensure!(rival.acquire("lock", &second)?, "the lock did not pass on");
    ensure!(!app.renew(&first)? && app.fenced_write("lock", &first)?.is_none(), "the first holder is not fenced off");
    ensure!(monitor.receive()?.ok()?.json()?[0]["Session"] != first.as_str(), "the first holder was not told");
    rival.destroy(&second)
}
