//! Pairs of servers that elect their active node. It keeps its role when the leader is killed, and the standby takes
//! over when both are.

use std::{fs, net::SocketAddr, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    drop_in::{Started, retry_until_ok},
    http1::send_request,
    process::{free_ports, succeed},
};
use serde_json::{Value, json};

use super::Site;
use crate::applications::{await_status, install, start_patroni};

/// Waits until a service has one passing instance with the tag, and `is_expected` accepts it. Returns its port.
fn await_tagged(site: &Site, service: &str, tag: &str, is_expected: impl Fn(&Value) -> bool) -> Result<String> {
    retry_until_ok(|| {
        let found = site.ports.get(&format!("health/service/{service}?passing&tag={tag}"))?;
        ensure!(is_expected(&found[0]["Service"]) && found[1].is_null(), "{found}");
        Ok(found[0]["Service"]["Port"].to_string())
    })
}

#[tokio::test]
#[ignore = "long: downloads Patroni and PostgreSQL"]
async fn two_patroni_nodes_fail_over() -> Result<()> {
    let program = install("patroni")?;
    let dir = tempfile::tempdir()?;
    let mut site = Site::start()?;
    let store = json!({ "host": site.ports.http, "register_service": true, "service_check_interval": "1s" });
    let query = |site: &Site, node: &str, tag: &str, sql: &str| {
        let port = await_tagged(site, "db", tag, |service| service["ID"] == format!("db/{node}"))?;
        let mut psql = Command::new(program.with_file_name("psql"));
        psql.args(["-XAt", "-h", &site.ports.http.ip().to_string(), "-p", &port, "-U", "postgres", "-c", sql]);
        anyhow::Ok(psql)
    };
    let (mut first, _) = start_patroni(&program, dir.path(), "first", "consul", &store)?;
    first.until("the leader with the lock")?;
    succeed(query(&site, "first", "primary", "create table t as select 42 as n")?).await?;
    let (mut second, api) = start_patroni(&program, dir.path(), "second", "consul", &store)?;
    second.until("a secondary, and following a leader")?;

    let session = site.holder("service/db/leader")?;
    site.kill_leader().await?;
    assert_eq!(site.holder("service/db/leader")?, session);
    succeed(query(&site, "first", "primary", "create table u ()")?).await?;
    await_status(api, "/replica?lag=1kB", 200)?;

    site.kill_leader().await?;
    drop(first);
    second.until("promoted self to leader")?;
    assert_ne!(site.holder("service/db/leader")?, session);
    let updated = succeed(query(&site, "second", "primary", "update t set n = n + 1 returning n")?).await?;
    assert_eq!(updated.lines().next(), Some("43"));
    Ok(())
}

/// Libraries in Vault may otherwise probe for a cloud, and start a D-Bus daemon.
pub(super) const VAULT_ENVIRONMENT: [(&str, &str); 3] = [
    ("SNOWFLAKE_DISABLE_PLATFORM_DETECTION", "true"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("DBUS_SESSION_BUS_ADDRESS", "/dev/null"),
];

pub(super) fn call_vault(api: SocketAddr, method: &str, path: &str, token: &str, body: &Value) -> Result<Value> {
    let stream = std::net::TcpStream::connect(api)?;
    let response =
        send_request(stream, method, &format!("/v1/{path}"), &[("X-Vault-Token", token)], &body.to_string())?;
    match response.status {
        200 => Ok(serde_json::from_str(&response.text()?)?),
        204 => Ok(Value::Null),
        status => anyhow::bail!("{path}: {status} {}", response.text()?),
    }
}

struct Vault {
    process: Started,
    api: SocketAddr,
}

impl Vault {
    fn start(site: &Site, name: &str) -> Result<Self> {
        let (api, cluster) = free_ports()?;
        let config = json!({
            "storage": { "consul": { "address": site.ports.http, "session_ttl": "10s" } },
            "listener": { "tcp": { "address": api, "cluster_address": cluster, "tls_disable": true } },
            "api_addr": format!("http://{api}"),
            "cluster_addr": format!("https://{cluster}"),
            "disable_mlock": true,
        });
        let file = site.path(name).with_extension("json");
        fs::write(&file, config.to_string())?;
        let mut command = site.command("vault")?;
        command.envs(VAULT_ENVIRONMENT).args(["server", "-config"]).arg(file);
        let mut process = Started::new(command)?;
        process.until("Vault server started")?;
        Ok(Self { process, api })
    }

    fn call(&self, method: &str, path: &str, token: &str, body: &Value) -> Result<Value> {
        call_vault(self.api, method, path, token, body)
    }

    fn await_active(&mut self, site: &Site) -> Result<()> {
        self.process.until("acquired lock")?;
        await_status(self.api, "/v1/sys/health", 200)?;
        await_tagged(site, "vault", "active", |service| service["Port"] == self.api.port()).map(drop)
    }
}

#[tokio::test]
#[ignore = "long: downloads Vault"]
async fn two_vault_nodes_fail_over() -> Result<()> {
    let mut site = Site::start()?;
    let mut first = Vault::start(&site, "first")?;
    let secrets = first.call("PUT", "sys/init", "", &json!({ "secret_shares": 1, "secret_threshold": 1 }))?;
    let token = secrets["root_token"].as_str().context("Vault returned no token")?;
    let unseal = json!({ "key": secrets["keys"][0] });
    first.call("PUT", "sys/unseal", "", &unseal)?;
    first.await_active(&site)?;
    first.call("PUT", "sys/mounts/secret", token, &json!({ "type": "kv" }))?;
    let mut second = Vault::start(&site, "second")?;
    second.call("PUT", "sys/unseal", "", &unseal)?;
    second.process.until("entering standby mode")?;

    let session = site.holder("vault/core/lock")?;
    site.kill_leader().await?;
    first.call("PUT", "secret/a", token, &json!({ "written": "during the election" }))?;
    assert_eq!(site.holder("vault/core/lock")?, session);

    site.kill_leader().await?;
    drop(first);
    retry_until_ok(|| {
        ensure!(site.ports.get(&format!("session/info/{session}"))? == json!([]), "the session is alive");
        Ok(())
    })?;
    second.await_active(&site)?;
    assert_eq!(second.call("GET", "secret/a", token, &json!({}))?["data"]["written"], "during the election");
    second.call("PUT", "secret/b", token, &json!({ "written": "after the failover" }))?;
    assert_eq!(second.call("GET", "secret?list=true", token, &json!({}))?["data"]["keys"], json!(["a", "b"]));
    Ok(())
}
