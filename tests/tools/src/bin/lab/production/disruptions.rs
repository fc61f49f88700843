//! Disruptions after which the same members must return on the same disks.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use conclave_operator::observe::node_of;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::json;

use super::{Release, writer::Writer};
use crate::pauses::Step;

/// Overfills an `emptyDir` of the leader and a follower, so that their kubelets end the Pods for good.
pub(super) async fn evict_two(release: &Release, state: &Path) -> Result<()> {
    let volumes = json!([{ "name": "scratch", "emptyDir": { "sizeLimit": "1Mi" } }]);
    let mounts = json!([{ "name": "scratch", "mountPath": "/scratch" }]);
    release.install(&json!({ "pod": { "volumes": volumes, "volumeMounts": mounts } })).await?;
    let (writer, disks, cluster) = (Writer::start(release.target()).await?, release.disks()?, &release.cluster);
    let (leader, mut pods) = (cluster.leader().await?, cluster.members().await?);
    pods.sort_by_key(|pod| pod.name_any() != leader);
    // Otherwise the first Pod could be back before the second one ends.
    cluster.change(json!({ "paused": true })).await?;
    for pod in &pods[..2] {
        let (node, uid) = node_of(pod).zip(pod.uid()).context("the Pod is not scheduled")?;
        let scratch = format!("nodes/{node}/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/scratch");
        fs::write(state.join(scratch).join("filler"), vec![1; 2 << 20])?;
    }
    let has_ended = |pod: &Pod| {
        matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Failed" | "Succeeded"))
    };
    release
        .until("to lose two Pods", async || Ok(cluster.members().await?.into_iter().filter(has_ended).count() == 2))
        .await?;
    cluster.change(json!({ "paused": false })).await?;
    release.reports("Serving").await?;
    ensure!(release.disks()? == disks, "a member was replaced");
    writer.end_step(Step::Failure, "two Pods end").await?;
    writer.finish().await
}

/// The volumes are local, so the drained member stays down until its node returns.
pub(super) async fn drain(release: &Release) -> Result<()> {
    release.install(&json!({})).await?;
    let (writer, disks, cluster) = (Writer::start(release.target()).await?, release.disks()?, &release.cluster);
    let (leader, mut pods) = (cluster.leader().await?, cluster.members().await?);
    pods.sort_by_key(|pod| pod.name_any() != leader);
    let (first, second) = node_of(&pods[0]).zip(node_of(&pods[1])).context("a Pod is not scheduled")?;
    release.kubectl(&format!("drain {first} --timeout=3m"))?;
    writer.end_step(Step::Planned, "the leader's node is drained").await?;
    let blocked = release.kubectl(&format!("drain {second} --timeout=10s"));
    let message = blocked.err().context("a second node was drained, although the quorum needs it")?.to_string();
    ensure!(message.contains("disruption budget"), "{message}");
    release.reports("Progressing").await?;
    release.kubectl(&format!("uncordon {first} {second}"))?;
    release.reports("Serving").await?;
    ensure!(release.disks()? == disks, "a member was replaced");
    writer.end_step(Step::Planned, "the node returns").await?;
    writer.finish().await
}

/// Installs again once after the old Pods are gone, and once without waiting for that.
pub(super) async fn reinstall(release: &Release) -> Result<()> {
    let values = json!({ "auth": "Enabled" });
    release.install(&values).await?;
    let (writer, disks) = (Writer::start(release.target()).await?, release.disks()?);
    for wait in [true, false] {
        release.helm("uninstall")?;
        if wait {
            release.kubectl("wait pods --all --for=delete --timeout=3m")?;
        }
        release.install(&values).await?;
        release.helm("test")?;
        writer.end_step(Step::Failure, "a reinstall").await?;
        ensure!(release.disks()? == disks, "another cluster or member appeared");
    }
    writer.finish().await
}
