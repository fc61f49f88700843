//! Runs a Kubernetes control plane on a cluster that the operator manages.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{cluster::eventually, process::Kubernetes};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::json;

use super::{TestCluster, scenarios::kill_server};
use crate::control_plane::{ControlPlane, consistency_checks};

const OBJECTS: usize = 200;
/// The API server first compares its cache with the store five minutes after it starts, plus a random delay.
const CACHE_CHECK_TIMEOUT: Duration = Duration::from_secs(12 * 60);
/// Its metrics are expensive to render, but it compacts every ten seconds.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// Crashes the leader of the settled `store` while the API server writes. Deleting the Pod instead would stall the API
/// server for 40 s: it knows only the service address and waits that long on a silent connection.
///
/// # Errors
/// Fails if an object is lost or the API server's cache differs from the store.
pub(crate) async fn close(store: &TestCluster) -> Result<()> {
    let started = Instant::now();
    let (mut plane, client) = ControlPlane::start(Kubernetes::V34, &[store.url().await?]).await?;
    let maps: Api<ConfigMap> = Api::default_namespaced(client.clone());
    let leader = store.leader().await?;
    let mut expected = BTreeSet::new();
    for number in 0..OBJECTS {
        if number == OBJECTS / 2 {
            kill_server(&leader)?;
        }
        let name = format!("object-{number}");
        let map = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name } });
        // Apply is idempotent, so retrying after an unknown outcome is safe.
        let written = async || Ok(maps.patch(&name, &PatchParams::apply("lab"), &Patch::Apply(&map)).await?);
        let seen = eventually("successful object write", written).await;
        seen.with_context(|| format!("{name}; last API server log lines:\n{}", plane.log("kube-apiserver")))?;
        expected.insert(name);
    }

    let mut ticker = tokio::time::interval(METRICS_INTERVAL);
    while let Err(error) = consistency_checks(&client).await {
        plane.check_running()?;
        ensure!(started.elapsed() < CACHE_CHECK_TIMEOUT, "no successful cache consistency check: {error}");

        // The check reads the store at the revision of the last ConfigMap event, which must not be compacted yet.
        let change = json!({ "data": { "age": format!("{:?}", started.elapsed()) } });
        maps.patch("object-0", &PatchParams::default(), &Patch::Merge(change)).await?;
        ticker.tick().await;
    }

    let listed = maps.list(&ListParams::default()).await?.items;
    let names: BTreeSet<_> =
        listed.iter().map(ResourceExt::name_any).filter(|name| name.starts_with("object-")).collect();
    ensure!(names == expected, "{} objects are there, {} were written", names.len(), expected.len());
    plane.check_running()?;
    println!("{:>6.1} s  a Kubernetes API server backed by this cluster", started.elapsed().as_secs_f32());
    Ok(())
}
