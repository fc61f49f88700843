//! Checks the published instances at every revision, so that no change is too brief to be seen.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use conclave_tests::cluster::{Cluster, eventually};
use conclave_wire::etcdserverpb::RangeRequest;

/// Starts the name of every service.
pub(super) const PREFIX: &str = "app-";

/// An instance is named `SERVICE/ID`, which a rename of its node does not change.
#[derive(Default)]
pub(super) struct Watcher {
    checked_revision: i64,
    /// Whether each instance must be in service. `None` while its checks may not have noticed a change. An instance
    /// that is not listed must be out of service.
    expected: BTreeMap<String, Option<bool>>,
}

impl Watcher {
    pub(super) fn allow_changes(&mut self, instances: &[String]) {
        self.expected.extend(instances.iter().map(|instance| (instance.clone(), None)));
    }

    /// Waits until each instance is in or out of service as `wanted`, and expects that from then on. Checks all
    /// revisions so far.
    pub(super) async fn settle(&mut self, cluster: &Cluster, wanted: &[(String, bool)]) -> Result<()> {
        let settled_revision = eventually("the instances to settle", async || {
            let (revision, published) = published_at(cluster, 0).await?;
            let is_settled = wanted.iter().all(|(instance, is_healthy)| published.contains(instance) == *is_healthy);
            ensure!(is_settled, "{published:?} are in service, but {wanted:?} is wanted");
            Ok(revision)
        })
        .await?;

        for revision in self.checked_revision + 1..=settled_revision {
            let (_, published) =
                eventually("an earlier revision", async || published_at(cluster, revision).await).await?;
            for instance in published.iter().chain(self.expected.keys()) {
                match (self.expected.get(instance), published.contains(instance)) {
                    (None | Some(Some(false)), true) => bail!("revision {revision} publishes the failing {instance}"),
                    (Some(Some(true)), false) => bail!("revision {revision} withdraws the healthy {instance}"),
                    _ => {}
                }
            }
        }
        self.checked_revision = settled_revision;
        self.expected.extend(wanted.iter().map(|(instance, is_healthy)| (instance.clone(), Some(*is_healthy))));
        Ok(())
    }
}

/// Returns the current revision, and the instances that had an endpoint record at `revision`, or have one now for 0.
async fn published_at(cluster: &Cluster, revision: i64) -> Result<(i64, BTreeSet<String>)> {
    let range_end = format!("{PREFIX}~").into();
    let request = RangeRequest { key: PREFIX.into(), range_end, revision, keys_only: true, ..Default::default() };
    let response = cluster.client(0).await?.kv.range(request).await?.into_inner();
    let instance = |key: &[u8]| Some(str::from_utf8(key).ok()?.split_once('@')?.0.to_owned());
    Ok((response.header.unwrap_or_default().revision, response.kvs.iter().filter_map(|kv| instance(&kv.key)).collect()))
}
