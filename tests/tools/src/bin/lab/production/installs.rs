//! Installation on different platforms, and the upgrade from the released version.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use anyhow::{Result, ensure};
use conclave_tests::{process::root, release::Release as Released};
use serde_json::json;

use super::{Release, install_operator, release::ADMIN, run, writer::Writer};
use crate::{backups, pauses::Step, process, test_cluster::BOUND};

/// `scripts/lab.sh` loads the previous release's image, with its version as the tag.
pub(super) fn released_image() -> String {
    format!("localhost/released-{}", Released::LATEST.commit())
}

/// Unpacks the charts of the previous release, and returns their directory.
pub(super) fn released_charts(state: &Path) -> Result<String> {
    let commit = Released::LATEST.commit();
    let state = state.display();
    run(&format!("git archive --output={state}/charts.tar --prefix={commit}/ {commit} charts"))?;
    run(&format!("tar --extract --file={state}/charts.tar --directory={state}"))?;
    Ok(format!("{state}/{commit}/charts"))
}

/// Installs the operator and CRDs of the previous release, and returns the path of its cluster chart.
pub(super) fn install_released_operator(state: &Path) -> Result<String> {
    let charts = released_charts(state)?;
    let image = format!("--set=image.repository={}", released_image());
    install_operator(&format!("{charts}/conclave-operator"), &[&image])?;
    Ok(format!("{charts}/conclave-cluster"))
}

pub(super) async fn upgrade(release: &Release, state: &Path) -> Result<()> {
    let old_chart = install_released_operator(state)?;
    backups::disk(&release.cluster, "backups").await?;
    let mut values = json!({
        "version": Released::LATEST.name(), "image": { "repository": released_image() },
        "auth": "Enabled", "server": { "logLevel": "warn" },
        "users": { "billing": [{ "access": "ReadWrite", "prefix": "/billing/" }] },
        "backup": { "schedule": "0 0 1 1 *", "place": { "claim": "backups" } }, "networkPolicy": { "enabled": true },
    });
    release.install_chart(&old_chart, &values, &[])?;
    release.cluster.settled(2 * BOUND).await?;
    let (writer, pods) = (Writer::start(release.target()).await?, release.pod_uids().await?);

    install_operator("conclave-operator", &[])?;
    release.reports("Serving").await?;
    release.install(&values).await?;
    ensure!(release.pod_uids().await? == pods, "the new operator or chart restarted a member");
    // The new operator's Pods must work with the old image.
    run(&format!("kubectl-conclave restart orders orders-1 --namespace={}", release.namespace))?;
    run(&format!("kubectl-conclave backup orders --namespace={}", release.namespace))?;
    writer.end_step(Step::Planned, "a new operator, a restart and a backup").await?;

    let (pods, disks) = (release.pod_uids().await?, release.disks()?);
    values["image"] = json!({});
    values["version"] = "".into();
    release.install(&values).await?;
    ensure!(release.pod_uids().await?.is_disjoint(&pods), "a member still runs the old image");
    ensure!(release.disks()? == disks, "a member was replaced");
    release.helm("test")?;
    writer.end_step(Step::Planned, "an upgrade").await?;
    writer.finish().await
}

/// `tests/lab/bin/kind` loads the image into the nodes.
pub(super) fn deploy(release: &Release, state: &Path) -> Result<()> {
    let config = state.join("kind.conf");
    fs::copy(state.join("admin.conf"), &config)?;
    let as_user = |line: &str| run(&format!("env KUBECONFIG={} {line}", config.display()));
    as_user("kubectl config rename-context lab kind-lab")?;
    as_user(&format!("kubectl config set-context --current --namespace={}", release.namespace))?;
    as_user("scripts/deploy.sh")?;
    let guide = fs::read_to_string(root().join("docs/kubernetes/install-with-operator.md"))?;
    let commands = guide.lines().filter(|line| line.starts_with("    kubectl") && line.contains("greeting"));
    let outputs = commands.map(as_user).collect::<Result<Vec<_>>>()?;
    ensure!(outputs == ["OK", "greeting\nhello", "greeting\nhello"], "{outputs:?}");
    Ok(())
}

/// Follows "Install with permissions in one namespace" of the manual.
pub(super) async fn confined(release: &Release) -> Result<()> {
    let namespace = &release.namespace;
    let files = "charts/conclave-operator/files";
    run(&format!("kubectl apply --server-side -f {files}/crds.yaml -f {files}/admin-role.yaml"))?;
    release.appoint_admin().await?;
    release.await_output(&format!("auth can-i create conclaveclusters --as={ADMIN}"), |answer| answer == "yes").await?;

    let values = format!("namespace={namespace},crds.enabled=false,rbac.aggregate=false,rbac.nodes=false");
    release.helm_as_admin(&format!("install conclave charts/conclave-operator --set={values}"))?;
    release.helm_as_admin("install orders charts/conclave-cluster --set=replicas=1")?;
    release.helm("test")?;
    ensure!(release.kubectl("events --for=ccl/orders")?.contains("PodCreated"), "the operator recorded no event");
    run(&format!("kubectl delete -f {files}/admin-role.yaml")).map(drop)
}

/// Uses IDs as OpenShift assigns them: an unknown user in the root group.
pub(super) async fn random_uid(release: &Release, seed: u64) -> Result<()> {
    let uid = 1_000_000_000 + seed % 1_000_000;
    let context = json!({ "runAsUser": uid, "runAsGroup": 0, "fsGroup": uid });
    install_operator("conclave-operator", &[&format!("--set-json=podSecurityContext={context}")])?;
    release.install(&json!({ "pod": { "securityContext": context } })).await?;
    let url = format!("--advertise-client-urls=https://orders-0.orders-peers.{}.svc:2379", release.namespace);
    let server = process(|arguments| arguments.contains(&url.as_bytes()))?;
    ensure!(u64::from(fs::metadata(format!("/proc/{server}"))?.uid()) == uid, "the server runs as another user");
    exercise(release).await
}

pub(super) async fn ipv6(release: &Release) -> Result<()> {
    release.install(&json!({})).await?;
    let addresses = release.kubectl("get pods --output=jsonpath={.items[*].status.podIPs[*].ip}")?;
    ensure!(addresses.contains(':') && !addresses.contains('.'), "set LAB_FAMILY=ipv6; the Pods have {addresses}");
    exercise(release).await
}

/// Runs every kind of Pod under writes: restarted members, a backup, a restore and `helm test`.
async fn exercise(release: &Release) -> Result<()> {
    let writer = Writer::start(release.target()).await?;
    let plugin = |arguments: &str| run(&format!("kubectl-conclave {arguments} --namespace={}", release.namespace));
    plugin("restart orders")?;
    release.reports("Serving").await?;
    writer.end_step(Step::Planned, "a rolling restart").await?;
    release.helm("test")?;
    backups::disk(&release.cluster, "backups").await?;
    let backed_up = writer.acknowledged();
    plugin("backup orders --claim=backups")?;
    let copy = Release::new(&release.client, &release.namespace, "copy");
    let mut values: serde_json::Value = serde_json::from_str(&run(&format!(
        "helm get values orders --namespace={} --output=json",
        release.namespace
    ))?)?;
    values["restore"] = json!({ "place": { "claim": "backups" } });
    copy.install(&values).await?;
    copy.target().verify(&backed_up).await?;
    writer.end_step(Step::Planned, "a backup").await?;
    writer.finish().await
}
