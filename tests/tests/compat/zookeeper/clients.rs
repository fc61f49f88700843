//! Real clients keep their sessions, locks and watches while every member is killed in turn.

use std::{fs, process::Command, time::Duration};

use anyhow::{Result, ensure};
use conclave_state::znode::Code;
use conclave_tests::{
    cluster::eventually,
    drop_in::Started,
    process::run_within,
    zookeeper::{LIGHT_JVM, Session, connect_string, program, request, start_cluster, start_member},
};
use tempfile::NamedTempFile;

use super::foreign;

/// Runs a program that prints `ready`, works until `/restarted` exists, and prints `passed`.
async fn survives_restarts(mut command: Command, flags: &[&str]) -> Result<()> {
    let (mut cluster, addresses) = start_cluster(3, flags).await?;
    command.arg(connect_string(&addresses));
    let mut client = Started::new(command)?;
    client.until("ready")?;
    let leader = cluster.leader().await?;
    for n in (leader..leader + 3).map(|n| n % 3) {
        cluster.kill(n)?;
        cluster.leader().await?;
        cluster.start_members(&[n])?;
    }
    eventually("marker node", async || {
        let reply =
            Session::open(addresses[0]).await?.call(&request::create("/restarted", b"", request::PERSISTENT)).await?;
        ensure!([0, Code::NodeExists as i32].contains(&reply.code), "{reply:?}");
        Ok(())
    })
    .await?;
    client.until("passed").map(drop).map_err(|error| error.context(cluster.logs()))
}

#[tokio::test]
async fn curator_recipes_with_sasl_survive_restarts() -> Result<()> {
    let (users, jaas) = (NamedTempFile::new()?, NamedTempFile::new()?);
    fs::write(&users, "ann:sécret\n")?;
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
    fs::write(&jaas, format!(r#"Client {{ {module} required username="ann" password="sécret"; }};"#))?;
    let mut java = program("java")?;
    java.args(LIGHT_JVM).arg(format!("-Djava.security.auth.login.config={}", jaas.path().display()));
    java.args(["-Dzookeeper.fips-mode=false", "Recipes"]);
    let users = format!("--zookeeper-sasl-users-file={}", users.path().display());
    survives_restarts(java, &[&users, "--zookeeper-reap-interval=200ms"]).await
}

#[tokio::test]
async fn kazoo_recipes_survive_restarts() -> Result<()> {
    let mut python = program("kazoo")?;
    python.arg(foreign("kazoo/recipes.py"));
    survives_restarts(python, &[]).await
}

#[tokio::test]
async fn go_zookeeper_survives_restarts() -> Result<()> {
    let mut go = program("go")?;
    go.arg("check");
    survives_restarts(go, &["--zookeeper-commands=*"]).await
}

#[tokio::test]
async fn zkcli_manages_nodes_and_quotas() -> Result<()> {
    let script = "create /a hello\ncreate -s /a/n-\nsetquota -N 2 /a\ncreate /a/over\nget -s /a\nls -R /a\nlistquota /a\n\
        addauth digest ann:secret\nsetAcl /a auth::cdrwa\ngetAcl /a\ndeleteall /a\nls /\nquit\n";
    let (java, (_server, address)) = (program("jars")?, start_member(&["--zookeeper-enforce-quotas"]).await?);
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"printf %s "$0" | "$@" 2>&1"#, script]).arg(java.get_program()).args(LIGHT_JVM);
    shell.args(["org.apache.zookeeper.ZooKeeperMain", "-server", &address.to_string()]);
    let output = run_within(shell, Duration::from_secs(120))?.stdout;
    let quota = ["Quota has exceeded : /a/over", "count=2,bytes=5"];
    for expected in
        ["Created /a/n-0000000000", "hello", "numChildren = 1", "'digest,'ann:", "[zookeeper]"].iter().chain(&quota)
    {
        assert!(output.contains(expected), "no {expected:?} in:\n{output}");
    }
    Ok(())
}
