//! Starts and uses the four applications. Each has its default timeouts, and calls the agent on `localhost:8500`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::network::ADDRESSES,
    drop_in::{file_with, retry_until_ok},
    process::succeed,
};
use serde_json::{Value, json};

use super::machines::{HOSTS, Machines, address, node};
use crate::{
    applications::{POSTGRES_NAMESPACES, install},
    service_discovery::{
        get,
        programs::failover::{VAULT_ENVIRONMENT, call_vault},
    },
};

pub(super) const PROGRAMS: [&str; 4] = ["vault", "patroni", "consul-spring", "consul-template"];

/// The machine of Spring and consul-template. It also runs the standbys of Vault and Patroni.
const READER: usize = HOSTS[1];
const VAULT_PORT: u16 = 8200;
const SPRING_PORT: u16 = 8080;

pub(super) struct Applications {
    vault_token: String,
}

impl Applications {
    pub(super) async fn start(machines: &mut Machines) -> Result<Self> {
        let vault_token = start_vaults(machines).await.context("starting Vault")?;
        start_patronis(machines).await.context("starting Patroni")?;
        start_spring(machines).await.context("starting Spring")?;

        // consul-template has no token, so the agent's default token applies.
        let mut template = machines.command(READER, install("consul-template")?);
        template.args(["-template=template:rendered", "-vault-renew-token=false"]);
        machines.spawn(READER, "template", &mut template)?;
        Ok(Self { vault_token })
    }

    /// Passes a new word through each application. The first of the `running` machines must have the active servers.
    pub(super) async fn work(&self, machines: &Machines, running: &[usize], word: &str) -> Result<()> {
        let active = running[0];
        retry_until_ok(|| machines.admin.put("config/shop/motto", word))?;

        wait_for_instance(machines, "vault?tag=active", active)?;
        retry_until_ok(|| self.vault(active, "PUT", &format!("secret/{word}"), &json!({ "word": word })))?;
        wait_for_instance(machines, "db?tag=primary", active)?;
        sql(active, &format!("insert into words values ('{word}')")).await?;

        let rendered = format!("<{word} on {}, Vault on {} {}>", node(READER), node(active), ADDRESSES[active]);
        file_with(&machines.dir(READER).join("rendered"), &rendered)?;
        let databases: Vec<_> = running.iter().map(|host| ADDRESSES[*host]).collect();
        retry_until_ok(|| {
            let (_, page) = get(address(READER, SPRING_PORT), "/", &[])?;
            ensure!(page == format!("{word} {}", databases.join(" ")), "Spring shows {page}");
            Ok(())
        })
    }

    /// Checks that Vault and PostgreSQL on a machine have exactly these sorted words.
    pub(super) async fn expect_words(&self, host: usize, words: &[&str]) -> Result<()> {
        let secrets = self.vault(host, "GET", "secret?list=true", &json!({}))?;
        ensure!(secrets["data"]["keys"] == json!(words), "Vault has {secrets}");
        let rows = sql(host, "select word from words order by word").await?;
        ensure!(rows.lines().eq(words.iter().copied()), "PostgreSQL has {rows}");
        Ok(())
    }

    fn vault(&self, host: usize, method: &str, path: &str, body: &Value) -> Result<Value> {
        call_vault(address(host, VAULT_PORT), method, path, &self.vault_token, body)
    }
}

/// Waits until a query for a service finds one passing instance, on this machine.
fn wait_for_instance(machines: &Machines, query: &str, host: usize) -> Result<()> {
    retry_until_ok(|| {
        let found = machines.admin.json("GET", &format!("health/service/{query}&passing"), "")?;
        ensure!(found[0]["Node"]["Node"] == node(host) && found[1].is_null(), "{query}: {found}");
        Ok(())
    })
}

/// Returns Vault's root token.
async fn start_vaults(machines: &mut Machines) -> Result<String> {
    for host in HOSTS {
        let mut vault = machines.command(host, install("vault")?);
        vault.envs(VAULT_ENVIRONMENT).env("CONSUL_HTTP_TOKEN", machines.token(host, "vault").await?);
        machines.spawn(host, "vault", vault.args(["server", "-config=vault.hcl"]))?;
        file_with(&machines.dir(host).join("vault.log"), "Vault server started")?;
    }

    let first = address(HOSTS[0], VAULT_PORT);
    let secrets = call_vault(first, "PUT", "sys/init", "", &json!({ "secret_shares": 1, "secret_threshold": 1 }))?;
    for (host, role) in HOSTS.into_iter().zip(["active", "standby"]) {
        call_vault(address(host, VAULT_PORT), "PUT", "sys/unseal", "", &json!({ "key": secrets["keys"][0] }))?;
        wait_for_instance(machines, &format!("vault?tag={role}"), host)?;
    }

    let token = secrets["root_token"].as_str().context("Vault returned no token")?;
    retry_until_ok(|| call_vault(first, "PUT", "sys/mounts/secret", token, &json!({ "type": "kv" })))?;
    Ok(token.to_owned())
}

async fn start_patronis(machines: &mut Machines) -> Result<()> {
    let program = install("patroni")?;
    for (host, role) in HOSTS.into_iter().zip(["primary", "replica"]) {
        let mut patroni = machines.command(host, "unshare");
        patroni.args(POSTGRES_NAMESPACES).arg(&program).arg("patroni.yml");
        patroni.env("PATRONI_POSTGRESQL_BIN_DIR", program.with_file_name(""));
        patroni.env("PATRONI_CONSUL_TOKEN", machines.token(host, "patroni").await?);
        machines.spawn(host, "patroni", &mut patroni)?;
        file_with(&machines.dir(host).join("patroni.log"), "no action")?;
        wait_for_instance(machines, &format!("db?tag={role}"), host)?;
    }
    sql(HOSTS[0], "create table words (word text)").await.map(drop)
}

pub(super) async fn sql(host: usize, statement: &str) -> Result<String> {
    let mut psql = Command::new(install("patroni")?.with_file_name("psql"));
    psql.args(["-XAt", "-h", ADDRESSES[host], "-U", "postgres", "-c", statement]);
    succeed(psql).await
}

async fn start_spring(machines: &mut Machines) -> Result<()> {
    machines.admin.put("config/shop/motto", "none")?;
    let mut java = machines.command(READER, install("consul-spring")?);
    java.env("CONSUL_HTTP_TOKEN", machines.token(READER, "spring").await?);
    machines.spawn(READER, "spring", &mut java)?;
    file_with(&machines.dir(READER).join("spring.log"), "Tomcat initialized")?;
    wait_for_instance(machines, "shop?", READER)
}
