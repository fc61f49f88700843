//! Tests per-user permissions through `kubectl conclave connect`.

use std::{process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_operator::resource::ConclaveUser;
use kube::{
    Api, Client,
    api::{DeleteParams, PostParams},
};
use serde_json::json;

use super::{Subject, subject::BOUND};

/// Runs etcdctl as `user`, or with the shared client certificate, and returns its output.
fn etcdctl(subject: &Subject, namespace: &str, user: Option<&str>, arguments: &[&str]) -> Result<String> {
    let mut run = Command::new("kubectl-conclave");
    run.args(["connect", &subject.name, "--namespace", namespace]);
    run.args(user.map(|user| format!("--user={user}"))).args(["--", "etcdctl"]).args(arguments);
    let output = run.output()?;
    let (said, error) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    Ok(if output.status.success() { said } else { error })
}

/// Creates a user, enables authentication, then deletes the user.
///
/// # Errors
/// Fails if the effective permissions differ from the spec.
pub(super) async fn come_and_go(client: &Client, namespace: &str, subject: &Subject) -> Result<()> {
    let began = Instant::now();
    let users: Api<ConclaveUser> = Api::namespaced(client.clone(), namespace);
    let spec = json!({ "cluster": subject.name, "permissions": [{ "access": "ReadWrite", "prefix": "/billing/" }] });
    users.create(&PostParams::default(), &ConclaveUser::new("billing", serde_json::from_value(spec)?)).await?;
    let standing = async || {
        let conditions = users.get("billing").await.ok()?.status?.conditions;
        conditions.into_iter().next().map(|ready| ready.reason)
    };
    let is = async |reason: &str| (standing().await.as_deref() == Some(reason)).then_some(());
    subject.until("to create a user", BOUND, async |_| is("Unchecked").await).await?;
    subject.change(json!({ "auth": "Enabled" })).await?;
    subject.until("to enforce permissions", BOUND, async |_| is("Known").await).await?;

    let does = |user, arguments: &[&str]| etcdctl(subject, namespace, user, arguments);
    let own = does(Some("billing"), &["put", "/billing/rate", "3"])?;
    ensure!(own.trim() == "OK", "a permitted request failed: {own}");
    for (user, key) in [(Some("billing"), "/other"), (None, "/billing/rate")] {
        let refused = does(user, &["get", key])?;
        ensure!(refused.contains("permission denied"), "{user:?} reads {key}: {refused}");
    }
    users.delete("billing", &DeleteParams::default()).await.context("cannot delete the user")?;
    subject
        .until("to delete a user", BOUND, async |_| {
            // The user's certificate is deleted too, so the command may fail before connecting.
            let said = does(Some("billing"), &["get", "/billing/rate"]).ok()?;
            (!said.contains("/billing/rate\n")).then_some(())
        })
        .await?;
    println!("{:>6.1} s  user permissions granted and removed", began.elapsed().as_secs_f32());
    Ok(())
}
