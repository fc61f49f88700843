//! Upgrades that are undone, and the procedures after a loss of data.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, Result, ensure};
use conclave_operator::resource::Phase;
use conclave_tests::release::Release as Released;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{
    Release,
    control_loop::can_log_in,
    install_operator,
    installs::{install_released_operator, released_image},
    run,
    writer::{Target, Writer},
};
use crate::{backups, pauses::Step, test_cluster::BOUND};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ROLL_BACK: &str = "rollback --wait --timeout=10m";

pub(super) async fn finalize(release: &Release, state: &Path) -> Result<()> {
    let old_version = Released::LATEST.name();
    let old_chart = install_released_operator(state)?;
    let mut values = with_application(release)?;
    values["image"] = json!({ "repository": released_image() });
    values["zookeeper"] = json!({ "enabled": true });
    release.install_chart(&old_chart, &values, &["--wait", "--timeout=10m"])?;
    let writer = Writer::start(as_application(release)).await?;
    let pods = release.pod_uids().await?;
    let disks = release.disks()?;

    install_operator("conclave-operator", &[])?;
    release.kubectl(&format!(
        "wait ccl/orders --for=jsonpath={{.status.workingTemplate.version}}={old_version} --timeout=3m"
    ))?;
    release.kubectl(r"wait pvc --all --for=jsonpath={.metadata.annotations.conclave\.dev/last-node} --timeout=3m")?;
    ensure!(release.pod_uids().await? == pods, "the new operator restarted a member");

    values["image"] = json!({});
    release.install(&values).await?;
    ensure_version(release, VERSION, "True").await?;
    writer.end_step(Step::Planned, "an upgrade").await?;

    release.helm(ROLL_BACK)?;
    ensure_version(release, old_version, "False").await?;
    writer.end_step(Step::Planned, "a rollback").await?;

    values["finalizeVersion"] = VERSION.into();
    release.install(&values).await?;
    ensure_version(release, VERSION, "False").await?;
    writer.end_step(Step::Planned, "a finalized upgrade").await?;

    // The old version now refuses the data. The second rollback undoes the first.
    release.helm("rollback")?;
    release.until("to refuse the old version", async || Ok(pods_with(release, "newer-data").await? == 1)).await?;
    writer.progress().await?;
    release.helm(ROLL_BACK)?;
    ensure_version(release, VERSION, "False").await?;
    writer.end_step(Step::Planned, "a refused rollback").await?;

    ensure!(release.disks()? == disks, "a member was replaced");
    ensure!(can_log_in(release, "billing", "of-billing").await?);
    writer.finish().await
}

pub(super) async fn rollback(release: &Release) -> Result<()> {
    release.install(&json!({})).await?;
    let writer = Writer::start(release.target()).await?;
    let disks = release.disks()?;

    let restricted = json!({ "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } });
    let sidecar = json!({ "name": "logs", "image": "localhost/mistyped:1", "imagePullPolicy": "Never", "securityContext": restricted });
    for broken in [json!({ "server": { "extraArgs": ["--mistyped"] } }), json!({ "pod": { "sidecars": [sidecar] } })] {
        release.install_chart("conclave-cluster", &broken, &[])?;
        // The condition is also false while the old Pod ends.
        release.until("to update a Pod", async || Ok(pods_with(release, "mistyped").await? > 0)).await?;
        release.kubectl("wait ccl/orders --for=condition=MembersReady=False --timeout=3m")?;
        writer.end_step(Step::Planned, "a broken upgrade").await?;

        let pods = release.cluster.members().await?;
        let healthy = pods.iter().find(|pod| !mentions(pod, "mistyped")).context("no Pod has the old settings")?;
        release.kubectl(&format!("delete pod {}", healthy.name_any()))?;
        let is_back = format!("wait pod/{} --for=condition=Ready --timeout=5s", healthy.name_any());
        release.until("to recreate a Pod", async || Ok(release.kubectl(&is_back).is_ok())).await?;
        writer.end_step(Step::Failure, "a second Pod is deleted").await?;
        ensure!(pods_with(release, "mistyped").await? == 1, "{broken} reached a second Pod");

        release.helm(ROLL_BACK)?;
        ensure!(pods_with(release, "mistyped").await? == 0, "{broken} was not rolled back");
        writer.end_step(Step::Planned, "a rollback").await?;
    }
    ensure!(release.disks()? == disks, "a member was replaced");
    writer.finish().await
}

pub(super) async fn restore_users(release: &Release) -> Result<()> {
    let mut values = with_application(release)?;
    values["replicas"] = 1.into();
    values["users"]["app_user"] = json!([]);
    release.install(&values).await?;
    let writes = Writer::start(as_application(release)).await?.acknowledged();
    backups::disk(&release.cluster, "backups").await?;
    run(&format!("kubectl-conclave backup orders --claim=backups --namespace={}", release.namespace))?;

    let [copy, undeclared] = ["copy", "undeclared"].map(|name| Release::new(&release.client, &release.namespace, name));
    values["restore"] = json!({ "place": { "claim": "backups" } });
    copy.install(&values).await?;
    ensure!(can_log_in(&copy, "billing", "of-billing").await? && can_log_in(&copy, "root", "of-root").await?);
    as_application(&copy).verify(&writes).await?;

    values["users"] = json!({});
    values["passwordSecrets"] = json!({});
    undeclared.install(&values).await?;
    ensure!(can_log_in(&undeclared, "billing", "of-billing").await?, "a user without a resource was deleted");
    release.kubectl("wait ccl/undeclared --for=condition=UndeclaredUsers").map(drop)
}

pub(super) async fn recover_quorum(release: &Release) -> Result<()> {
    let mut values = with_application(release)?;
    values["repair"] = json!({ "silentSeconds": 120 });
    release.install(&values).await?;
    let writer = Writer::start(as_application(release)).await?;

    // The leader has every acknowledged write, so this recovery may lose none.
    let survivor = release.cluster.leader().await?;
    let names = release.cluster.members().await?.into_iter().map(|pod| pod.name_any());
    let lost = names.filter(|name| *name != survivor).collect::<Vec<_>>().join(" ");
    release.kubectl(&format!("delete pvc {lost} --wait=false"))?;
    release.kubectl(&format!("delete pod {lost} --grace-period=0 --force"))?;
    release.reports("QuorumLost").await?;

    let phase = release.cluster.recover("recover", &survivor).await?;
    ensure!(phase == Phase::Succeeded, "the recovery is {phase:?}");
    release.cluster.settled(BOUND).await?;
    release.reports("Serving").await?;
    writer.end_step(Step::Failure, "a lost quorum").await?;
    ensure!(can_log_in(release, "billing", "of-billing").await?);
    writer.finish().await
}

/// Returns the values of a cluster whose application logs in as `billing`, with a certificate or a password.
fn with_application(release: &Release) -> Result<Value> {
    release.secret("passwords", &json!({ "root": "of-root", "billing": "of-billing" }))?;
    Ok(json!({
        "auth": "Enabled", "tls": { "clientCertificates": "Optional" }, "server": { "extraArgs": ["--bcrypt-cost=4"] },
        "users": { "billing": [{ "access": "ReadWrite", "prefix": "written/" }] },
        "rootPasswordSecret": { "name": "passwords", "key": "root" },
        "passwordSecrets": { "billing": { "name": "passwords", "key": "billing" } },
    }))
}

fn as_application(release: &Release) -> Target {
    let name = release.cluster.name.clone();
    Target::Service { namespace: release.namespace.clone(), secret: format!("{name}-user-billing"), name }
}

/// Checks the image tag of all members, and the status of the condition `FinalizationPending`.
async fn ensure_version(release: &Release, version: &str, pending: &str) -> Result<()> {
    release.reports("Serving").await?;
    let images = release.kubectl("get pods --output=jsonpath={.items[*].spec.containers[0].image}")?;
    let tags: BTreeSet<_> = images.split(' ').filter_map(|image| image.rsplit(':').next()).collect();
    ensure!(tags == BTreeSet::from([version]), "the members run {images}");
    release.kubectl(&format!("wait ccl/orders --for=condition=FinalizationPending={pending} --timeout=3m")).map(drop)
}

fn mentions(pod: &Pod, text: &str) -> bool {
    json!(pod).to_string().contains(text)
}

async fn pods_with(release: &Release, text: &str) -> Result<usize> {
    Ok(release.cluster.members().await?.iter().filter(|pod| mentions(pod, text)).count())
}
