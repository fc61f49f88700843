//! Vault, Patroni, Spring Cloud and consul-template run through agents, each with a token for its usual policy. They
//! keep their locks and their traffic while each member in turn loses power. Then the active servers' machine does, and
//! the standbys take over.

mod applications;
mod machines;

use std::{
    fs,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::network::{self, MAX_MEMBERS, Namespaces, Network},
    consul_keys::KeyClient,
    drop_in::retry_until_ok,
    process::{Kind, conclavectl, skip},
};
use serde_json::{Value, json};

use crate::applications::install;
use applications::{Applications, PROGRAMS, sql};
use machines::{HOSTS, MEMBERS, Machines};

/// Long enough for a session of Vault or Patroni to expire if its renewals hang.
const OUTAGE: Duration = Duration::from_secs(40);

#[tokio::test]
#[ignore = "long: downloads four applications, and waits through four outages"]
async fn applications_keep_working_while_each_member_loses_power() -> Result<()> {
    let network = Network::of_this_process();
    if matches!(network, Network::Proxies) {
        return rerun_in_namespaces();
    }

    let dir = tempfile::Builder::new().prefix("conclave-agents-").tempdir()?.keep();
    run(network, &dir).await.with_context(|| format!("the logs are in {}", dir.display()))?;
    Ok(fs::remove_dir_all(dir)?)
}

fn rerun_in_namespaces() -> Result<()> {
    if let Err(reason) = network::possible() {
        eprintln!("{reason:#}");
        skip("no network namespaces: the loss of a machine is not tested");
        return Ok(());
    }
    // No registry can be reached from inside.
    PROGRAMS.iter().try_for_each(|program| install(program).map(drop))?;

    let namespaces = Namespaces::make(MAX_MEMBERS)?;
    let mut test = namespaces.command_inside()?;
    test.env("CONCLAVE_BIN", Kind::Conclave.program()?).env("CONCLAVECTL_BIN", conclavectl()?);
    test.args(["--ignored", "--nocapture", "through_agents::"]).stderr(Stdio::inherit());
    let report = String::from_utf8(test.output()?.stdout)?;
    ensure!(report.contains(" 1 passed; 0 failed"), "{report}");
    Ok(())
}

async fn run(network: Network, dir: &Path) -> Result<()> {
    let words = ["a-start", "b-first-outage", "c-second-outage", "d-third-outage", "e-failover"];
    let mut machines = Machines::start(network, dir).await?;
    let applications = Applications::start(&mut machines).await?;
    applications.work(&machines, &HOSTS, words[0]).await?;
    let roles_before = roles(&machines).await?;

    for member in MEMBERS {
        let word = words[member + 1];
        machines.power_off(member)?;
        let admin = machines.admin.clone();
        let health = tokio::task::spawn_blocking(move || expect_healthy_throughout_outage(&admin));
        applications.work(&machines, &HOSTS, word).await.context(word)?;
        health.await?.context(word)?;

        let roles_after = roles(&machines).await?;
        ensure!(roles_after == roles_before, "{word}: {roles_before} became {roles_after}");
        machines.power_on(member).await?;
    }

    machines.power_off(HOSTS[0])?;
    applications.work(&machines, &HOSTS[1..], words[4]).await.context("after the active servers died")?;
    applications.expect_words(HOSTS[1], &words).await
}

/// Returns values that change if Vault or Patroni gives up its role, even briefly.
async fn roles(machines: &Machines) -> Result<Value> {
    let mut roles = json!({ "PostgreSQL's start": sql(HOSTS[0], "select pg_postmaster_start_time()").await? });
    for key in ["vault/core/lock", "service/db/leader"] {
        let entry = retry_until_ok(|| machines.admin.entry(key))?;
        ensure!(entry["Session"].is_string(), "{key} is not locked");
        roles[key] = json!([entry["Session"], entry["LockIndex"]]);
    }
    Ok(roles)
}

/// Follows all checks with blocking queries, so that a brief failure is seen too.
fn expect_healthy_throughout_outage(admin: &KeyClient) -> Result<()> {
    let started = Instant::now();
    let mut index = 0;
    let mut count = None;
    while started.elapsed() < OUTAGE {
        let path = format!("health/state/any?stale&wait=1s&index={index}&filter=Node+matches+host");
        let reply = admin.call("GET", &path, "")?.ok()?;
        index = reply.index;

        let checks: Vec<Value> = serde_json::from_str(&reply.body)?;
        let is_complete = checks.len() > HOSTS.len() && checks.len() == *count.get_or_insert(checks.len());
        let is_passing = checks.iter().all(|check| check["Status"] == "passing");
        ensure!(is_complete && is_passing, "after {:?}: {}", started.elapsed(), reply.body);
    }
    Ok(())
}
