//! Checks that a cluster's status reports environment problems with the original error text.

use std::time::Instant;

use anyhow::Result;
use k8s_openapi::api::core::v1::ResourceQuota;
use kube::{
    Api, Client,
    api::{DeleteParams, PostParams},
};
use serde_json::json;

use super::{TestCluster, charts::restricted, test_cluster::BOUND};

const FULL: &str = "full";

/// # Errors
/// Fails if a cluster does not report why it cannot start.
pub(crate) async fn check_reported(client: &Client) -> Result<()> {
    let started = Instant::now();
    restricted(client, FULL).await?;
    let quota = json!({ "metadata": { "name": "no-disks" }, "spec": { "hard": { "persistentvolumeclaims": "0" } } });
    let quota = serde_json::from_value::<ResourceQuota>(quota)?;
    Api::namespaced(client.clone(), FULL).create(&PostParams::default(), &quota).await?;
    let secrets = json!({ "members": "not-there", "client": "not-there-either" });
    let cases = [
        (FULL, "poor", json!({ "tls": { "mode": "Disabled" } }), "exceeded quota: no-disks"),
        (
            "default",
            "homeless",
            json!({ "tls": { "mode": "Disabled" }, "storage": { "storageClassName": "no-class" } }),
            "unbound immediate PersistentVolumeClaims",
        ),
        ("default", "unknown", json!({ "tls": { "mode": "Secrets", "secrets": secrets } }), "not-there"),
    ];
    let mut wrong = Vec::new();
    for (namespace, name, mut spec, word) in cases {
        spec["version"] = env!("CARGO_PKG_VERSION").into();
        let subject = TestCluster::new(client, namespace, name);
        subject.create(spec).await?;
        wrong.push((subject, word));
    }
    for (subject, word) in &wrong {
        let is_reported = subject.until("to report the problem", BOUND, async |cluster| {
            let conditions = &cluster.status.as_ref()?.conditions;
            conditions.iter().any(|one| one.message.contains(word)).then_some(())
        });
        is_reported.await?;
        subject.clusters.delete(&subject.name, &DeleteParams::default()).await?;
    }
    println!("{:>6.1} s  clusters blocked by a quota, a storage class and Secrets", started.elapsed().as_secs_f32());
    Ok(())
}
