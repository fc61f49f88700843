//! Upgrades and installs on nodes without zone labels, as on bare metal, k3s and kind.
//!
//! The disks can move, and two nodes are partly occupied. Unless the Pods ask to be spread, the scheduler therefore puts
//! them all on the third node.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    Release,
    holders::Holders,
    install_operator,
    installs::{install_released_operator, released_charts, released_image},
    node_failures::NODES,
    release::EXAMPLE_IMAGE,
    run,
};

const ZONE: &str = "topology.kubernetes.io/zone";
const HOLDERS_PER_NODE: usize = 2;
const LOGIN: [&str; 1] = ["--user=root:of-root"];

pub(super) async fn with_operator(release: &Release, state: &Path) -> Result<()> {
    without_zones(async {
        let old_chart = install_released_operator(state)?;
        release.secret("passwords", &json!({ "root": "of-root" }))?;
        let mut values = json!({
            "image": { "repository": released_image() }, "storage": { "storageClassName": "movable" },
            "auth": "Enabled", "tls": { "clientCertificates": "Optional" },
            "rootPasswordSecret": { "name": "passwords", "key": "root" },
        });
        release.install_chart(&old_chart, &values, &["--wait", "--timeout=10m"])?;
        let holders = Holders::start(release, &NODES, HOLDERS_PER_NODE, Some("orders-client"), &LOGIN).await?;
        occupy_two_nodes(release)?;

        // Without access to nodes, the operator cannot correct the scheduler's choice.
        install_operator("conclave-operator", &["--set=rbac.nodes=false"])?;
        values["image"] = json!({});
        release.install(&values).await?;
        ensure_one_per_node(release, "conclave.dev/cluster=orders").context("upgrade")?;
        holders.finish().await?;
        release.helm("test")?;
        release.helm("uninstall --wait")?;

        Release::new(&release.client, &release.namespace, "new").install(&json!({})).await?;
        ensure_one_per_node(release, "conclave.dev/cluster=new").context("install")
    })
    .await
}

pub(super) async fn without_operator(release: &Release, state: &Path) -> Result<()> {
    without_zones(async {
        release.appoint_admin().await?;
        let old_charts = released_charts(state)?;
        let old_image = format!("--set=image.repository={}", released_image());
        let values = "--set=fullnameOverride=orders,auth.rootPassword=of-root,storage.storageClassName=movable";
        release.helm_as_admin(&format!("install orders {old_charts}/conclave {values} {old_image}"))?;
        let holders = Holders::start(release, &NODES, HOLDERS_PER_NODE, None, &LOGIN).await?;
        occupy_two_nodes(release)?;

        release.helm_as_admin(&format!("upgrade orders charts/conclave {values}"))?;
        ensure_one_per_node(release, "conclave.dev/member-of=orders").context("upgrade")?;
        holders.finish().await?;
        release.helm("test")?;
        release.helm("uninstall --wait")?;

        release.helm_as_admin("install new charts/conclave")?;
        ensure_one_per_node(release, "conclave.dev/member-of=new-conclave").context("install")
    })
    .await
}

async fn without_zones(scenario: impl Future<Output = Result<()>>) -> Result<()> {
    run(&format!("kubectl label nodes --all {ZONE}-"))?;
    let outcome = scenario.await;
    for (number, node) in (1..).zip(NODES) {
        run(&format!("kubectl label node {node} {ZONE}=z{number}"))?;
    }
    outcome
}

fn occupy_two_nodes(release: &Release) -> Result<()> {
    let container = json!({
        "name": "application", "image": EXAMPLE_IMAGE, "command": ["sleep", "3600"],
        "resources": { "requests": { "cpu": "500m", "memory": "2Gi" } },
        "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
    });
    for node in &NODES[..2] {
        let spec = json!({
            "nodeName": node, "containers": [container], "terminationGracePeriodSeconds": 0,
            "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
        });
        release.apply("Pod", &format!("application-{node}"), json!({ "spec": spec }))?;
    }
    Ok(())
}

/// Checks that each node runs one member, of this version.
fn ensure_one_per_node(release: &Release, selector: &str) -> Result<()> {
    let list = |field: &str| {
        release.kubectl(&format!(
            "get pods --selector={selector} --sort-by=.spec.nodeName --output=jsonpath={{.items[*].spec.{field}}}"
        ))
    };
    let nodes = list("nodeName")?;
    ensure!(nodes == NODES.join(" "), "the members run on {nodes}");

    let images = list("containers[0].image")?;
    ensure!(images.split(' ').all(|image| image.ends_with(env!("CARGO_PKG_VERSION"))), "the members run {images}");
    Ok(())
}
