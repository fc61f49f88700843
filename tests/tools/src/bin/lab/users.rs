//! Tests per-user permissions through `kubectl conclave connect`.

use std::{process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_operator::resource::ConclaveUser;
use conclave_tests::cluster::eventually;
use kube::{
    Api, Client,
    api::{DeleteParams, PostParams},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{TestCluster, process, test_cluster::BOUND};

/// Runs etcdctl as `user`, or with the shared client certificate, and returns its output.
fn etcdctl(subject: &TestCluster, namespace: &str, user: Option<&str>, arguments: &[&str]) -> Result<String> {
    let mut run = Command::new("kubectl-conclave");
    run.args(["connect", &subject.name, "--namespace", namespace]);
    run.args(user.map(|user| format!("--user={user}"))).args(["--", "etcdctl"]).args(arguments);
    let output = run.output()?;
    let (text, error) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    Ok(if output.status.success() { text } else { error })
}

/// Creates a user, enables authentication, then deletes the user.
///
/// # Errors
/// Fails if the effective permissions differ from the spec.
pub(super) async fn check_user_lifecycle(client: &Client, namespace: &str, subject: &TestCluster) -> Result<()> {
    let started = Instant::now();
    let users: Api<ConclaveUser> = Api::namespaced(client.clone(), namespace);
    let spec = json!({ "cluster": subject.name, "permissions": [{ "access": "ReadWrite", "prefix": "/billing/" }] });
    users.create(&PostParams::default(), &ConclaveUser::new("billing", serde_json::from_value(spec)?)).await?;
    let status = async || {
        let conditions = users.get("billing").await.ok()?.status?.conditions;
        conditions.into_iter().next().map(|ready| ready.reason)
    };
    let is = async |reason: &str| (status().await.as_deref() == Some(reason)).then_some(());
    subject.until("to create a user", BOUND, async |_| is("Unchecked").await).await?;
    subject.change(json!({ "auth": "Enabled" })).await?;
    subject.until("to enforce permissions", BOUND, async |_| is("Known").await).await?;

    let does = |user, arguments: &[&str]| etcdctl(subject, namespace, user, arguments);
    let own = does(Some("billing"), &["put", "/billing/rate", "3"])?;
    ensure!(own.trim() == "OK", "a permitted request failed: {own}");
    for (user, key) in [(Some("billing"), "/other"), (None, "/billing/rate")] {
        let rejected = does(user, &["get", key])?;
        ensure!(rejected.contains("permission denied"), "{user:?} reads {key}: {rejected}");
    }
    check_connect_ends_its_command(subject, namespace).await?;
    users.delete("billing", &DeleteParams::default()).await.context("cannot delete the user")?;
    subject
        .until("to delete a user", BOUND, async |_| {
            // The user's certificate is deleted too, so the command may fail before connecting.
            let message = does(Some("billing"), &["get", "/billing/rate"]).ok()?;
            (!message.contains("/billing/rate\n")).then_some(())
        })
        .await?;
    println!("{:>6.1} s  user permissions granted and removed", started.elapsed().as_secs_f32());
    Ok(())
}

async fn check_connect_ends_its_command(subject: &TestCluster, namespace: &str) -> Result<()> {
    let command = ["sleep", "600"];
    let find = || process(|arguments| arguments.starts_with(&command.map(str::as_bytes)));
    for signal in [Signal::TERM, Signal::KILL] {
        let arguments = ["connect", &subject.name, "--namespace", namespace, "--"];
        let mut plugin = Command::new("kubectl-conclave").args(arguments).args(command).spawn()?;
        eventually("running command", async || find()).await?;
        kill_process(Pid::from_child(&plugin), signal)?;
        eventually("end of the command", async || find().err().context("it outlived the plugin")).await?;
        plugin.wait()?;
    }
    Ok(())
}
