//! The chart without the operator, as the dependency of an application's chart. Kubernetes has none of our CRDs.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    Release,
    fixed_size::{issue_certificate, lose_volume, restore},
    node_failures::{NODES, cut_each_node},
    run,
    writer::Writer,
};
use crate::pauses::Step;

const IMAGE: &str = "ghcr.io/conclave-dev/conclave";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const TLS_SECRET: &str = "shop-conclave-members";
const AWAIT_PODS: &str = "wait pods --all --for=condition=Ready --timeout=3m";

pub(super) async fn lifecycle(scenario: &Release, state: &Path) -> Result<()> {
    let release = &Release::new(&scenario.client, &scenario.namespace, "shop-conclave");
    release.appoint_admin().await?;
    release.shared_claim("backups", &state.join("volumes/subchart"))?;
    release.apply("Secret", TLS_SECRET, json!({ "stringData": issue_certificate(release)? }))?;
    let chart = write_parent_chart(state)?;

    release.helm_as_admin(&format!("install shop {chart}"))?;
    let writer = Writer::start(release.target()).await?;
    refuse_scaling(release, &chart)?;
    upgrade(release, &chart, state).context("upgrade")?;
    writer.end_step(Step::Planned, "an upgrade").await?;

    release.kubectl("drain n3 --timeout=3m")?;
    writer.end_step(Step::Planned, "a drain").await?;
    ensure_refused(release.kubectl("drain n2 --timeout=10s").map(drop), "disruption budget")?;
    release.kubectl("uncordon n2 n3")?;
    release.kubectl(AWAIT_PODS)?;
    writer.end_step(Step::Planned, "the node returns").await?;

    lose_volume(release, state).await.context("lost volume")?;
    writer.end_step(Step::Planned, "a member is replaced").await?;
    cut_each_node(release, &writer, TLS_SECRET).await?;
    let writes = writer.progress().await?;
    drop(writer);

    restore(release, &format!("upgrade shop {chart} --reuse-values --set=conclave.restore.backup"))
        .context("restore")?;
    release.target().verify(&writes).await?;

    // This install no longer names the backup, so the data can come only from the kept volumes.
    release.helm_as_admin("uninstall shop")?;
    release.helm_as_admin(&format!("install shop {chart}"))?;
    release.target().verify(&writes).await.context("reinstall").map(drop)
}

fn ensure_refused(result: Result<()>, reason: &str) -> Result<()> {
    ensure!(result.as_ref().is_err_and(|error| error.to_string().contains(reason)), "expected {reason:?}: {result:?}");
    Ok(())
}

fn write_parent_chart(state: &Path) -> Result<String> {
    let directory = state.join("shop");
    fs::create_dir_all(directory.join("charts"))?;
    run(&format!("helm package charts/conclave --destination={}/charts", directory.display()))?;

    let dependencies = json!([{ "name": "conclave", "version": VERSION }]);
    let chart = json!({ "apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies });
    let values = json!({
        "global": { "storageClass": "standard" },
        "conclave": {
            "auth": { "rootPassword": "of-root" },
            "tls": { "existingSecret": TLS_SECRET, "requireClientCertificates": true },
            "backup": { "schedule": "0 0 29 2 *", "place": { "claim": "backups" } },
        },
    });
    fs::write(directory.join("Chart.yaml"), chart.to_string())?;
    fs::write(directory.join("values.yaml"), values.to_string())?;
    Ok(directory.display().to_string())
}

fn refuse_scaling(release: &Release, chart: &str) -> Result<()> {
    let larger = format!("shop {chart} --set=conclave.replicas=5 --namespace={}", release.namespace);
    ensure_refused(release.helm_as_admin(&format!("upgrade {larger}")), "conclave-operator")?;

    let rendered = format!("{chart}.yaml");
    fs::write(&rendered, run(&format!("helm template {larger}"))?)?;
    let apply = format!("apply --server-side --force-conflicts --dry-run=server --filename={rendered}");
    ensure_refused(release.kubectl_as_admin(&apply).map(drop), "use-conclave-operator-to-scale")
}

/// The new image is the same one under another tag. `no_zones` upgrades from a release.
fn upgrade(release: &Release, chart: &str, state: &Path) -> Result<()> {
    for number in 1..=NODES.len() {
        let node = fs::read_to_string(state.join(format!("pids/node{number}")))?;
        run(&format!(
            "nsenter --target {node} --mount ctr --namespace=k8s.io images tag {IMAGE}:{VERSION} {IMAGE}:next"
        ))?;
    }
    release.helm_as_admin(&format!("upgrade shop {chart} --set=conclave.image.tag=next"))?;

    let images = release.kubectl("get pods --output=jsonpath={.items[*].spec.containers[0].image}")?;
    ensure!(images.matches(":next").count() == 3, "the members run {images}");
    Ok(())
}
