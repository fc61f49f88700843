//! Applies `storage.whenDeleted` to a cluster's disks and CA.
//!
//! Normally a finalizer keeps the resource until the planner has deleted the disks. But an operator in the cluster's own
//! namespace is deleted with that namespace, or with a parent chart, and its finalizer would stay for ever. There the
//! operator deletes the claims when it sees the resource go. A new resource of the same name waits for that, because it
//! would adopt them. If the operator misses the deletion, the claims stay.
//!
//! Both ways read the policy at the time of the deletion. Owner references on the claims would not: a change to `Retain`
//! while the operator is down would leave them in place.

use std::{pin::pin, time::Duration};

use futures::{StreamExt, future::ready};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions, WatchEvent, WatchParams},
    core::DeserializeGuard,
    runtime::{
        WatchStreamExt,
        reflector::{ObjectRef, store::Writer},
        watcher,
    },
};
use serde_json::json;

use super::{Operator, caches::Cluster, error::ReconcileError};
use crate::{
    manifest::{self, Names},
    observe::{Objects, RETAINED_LABEL},
    resource::{ConclaveCluster, Retention, TlsMode},
};

const FINALIZER: &str = "conclave.dev/disks";
/// Kubernetes sets this finalizer for `--cascade=orphan`, which leaves the members running.
const ORPHAN_FINALIZER: &str = "orphan";
/// Attempts to delete the claims of one cluster. One fails if a claim changes meanwhile, or the API server restarts.
const DELETION_ATTEMPTS: u32 = 10;
const DELETION_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Operator {
    /// Deletes the claims of clusters that are deleted from the operator's own namespace, if it manages that one.
    ///
    /// `followed` receives each resource only after all earlier deletions were handled.
    pub(super) async fn follow_deletions(&self, managed_namespace: Option<&str>, followed: Writer<Cluster>) {
        if managed_namespace.is_some_and(|namespace| namespace != self.client.default_namespace()) {
            return;
        }

        let clusters: Api<Cluster> = Api::default_namespaced(self.client.clone());
        let mut events = pin!(watcher(clusters, watcher::Config::default()).default_backoff().reflect(followed));
        while let Some(event) = events.next().await {
            // The watcher retries after an error, and the controller's own watch reports the cause.
            if let Ok(watcher::Event::Delete(DeserializeGuard(Ok(cluster)))) = event
                && has_given_up_disks(&cluster)
            {
                self.delete_claims(&cluster).await;
            }
        }
    }

    /// Returns whether `cluster` is new, and the deletion of an earlier resource of its name may not be handled yet.
    pub(super) fn awaits_deletions(&self, cluster: &ConclaveCluster) -> bool {
        if has_disks(cluster) || !shares_namespace(&self.client, cluster) {
            return false;
        }
        let reference = ObjectRef::new(&cluster.name_any()).within(self.client.default_namespace());
        self.followed_clusters.get(&reference).is_none_or(|followed| followed.uid() != cluster.uid())
    }

    async fn delete_claims(&self, deleted: &ConclaveCluster) {
        for attempts_left in (0..DELETION_ATTEMPTS).rev() {
            let Err(error) = self.try_delete_claims(deleted).await else { return };
            tracing::warn!(cluster = deleted.name_any(), %error, attempts_left, "cannot delete the claims of a deleted cluster");
            tokio::time::sleep(DELETION_RETRY_DELAY).await;
        }
    }

    /// Deletes the claims of a resource that is gone, unless a later resource may have adopted them.
    async fn try_delete_claims(&self, deleted: &ConclaveCluster) -> Result<(), kube::Error> {
        let api: Api<PersistentVolumeClaim> = Api::default_namespaced(self.client.clone());
        let claims = api.list(&ListParams::default().labels(&Names::of(deleted).label_query())).await?;
        if self.may_be_adopted(deleted).await? {
            return Ok(());
        }

        for claim in claims {
            if manifest::serial_of(&claim.metadata).is_some() && !claim.labels().contains_key(RETAINED_LABEL) {
                let unchanged = Preconditions { uid: claim.uid(), resource_version: claim.resource_version() };
                api.delete(&claim.name_any(), &DeleteParams::default().preconditions(unchanged)).await?;
                tracing::info!(claim = claim.name_any(), "deleted a claim, as `storage.whenDeleted` requests");
            }
        }
        Ok(())
    }

    /// Returns whether another operator, such as the next leader, may have given the claims to a later resource. That
    /// resource may have had `Retain` and be gone again, so a watch replays the changes since the deletion.
    async fn may_be_adopted(&self, deleted: &ConclaveCluster) -> Result<bool, kube::Error> {
        let api: Api<Cluster> = Api::default_namespaced(self.client.clone());
        let name = deleted.name_any();
        let params = WatchParams::default().fields(&format!("metadata.name={name}")).timeout(1).disable_bookmarks();
        let may_have_disks = |later: &Cluster| later.0.as_ref().map_or(true, has_disks);

        let later_events = api.watch(&params, &deleted.resource_version().unwrap_or_default()).await?;
        let adoption = later_events.any(|event| {
            ready(match event {
                Ok(WatchEvent::Added(later) | WatchEvent::Modified(later) | WatchEvent::Deleted(later)) => {
                    may_have_disks(&later)
                }
                // The history is incomplete.
                _ => true,
            })
        });
        Ok(adoption.await || api.get_opt(&name).await?.as_ref().is_some_and(may_have_disks))
    }

    /// Gives the CA the lifetime of the disks. The certificates do not depend on this, so a refusal stops no renewal.
    pub(super) async fn sync_ca_owner(&self, objects: &mut Objects) -> Result<(), ReconcileError> {
        let cluster = &objects.cluster;
        let is_generated = cluster.spec.tls.mode == TlsMode::Auto;
        let Some(secret) = objects.secret(&Names::of(cluster).ca_secret()).filter(|_| is_generated) else {
            return Ok(());
        };

        let aligned = manifest::with_lifetime_of_disks(cluster, secret.clone());
        if aligned == *secret {
            return Ok(());
        }
        self.write_secret(objects, &aligned, "applied `storage.whenDeleted` to the CA").await
    }

    /// Adds or removes the finalizer. Returns whether it changed.
    pub(super) async fn sync_finalizer(&self, cluster: &ConclaveCluster) -> Result<bool, ReconcileError> {
        let desired = wants_finalizer(cluster) && !shares_namespace(&self.client, cluster);
        let is_present = has_finalizer(cluster);
        if desired != is_present {
            self.set_finalizer(cluster, desired).await?;
        }
        Ok(desired != is_present)
    }

    pub(super) async fn set_finalizer(
        &self,
        cluster: &ConclaveCluster,
        should_be_present: bool,
    ) -> Result<(), ReconcileError> {
        let mut finalizers: Vec<_> = cluster.finalizers().iter().filter(|name| *name != FINALIZER).cloned().collect();
        if should_be_present {
            finalizers.push(FINALIZER.to_owned());
        }
        let version = cluster.resource_version();
        let change = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
        self.api(cluster).patch(&cluster.name_any(), &PatchParams::default(), &Patch::Merge(change)).await?;
        Ok(())
    }
}

pub(super) fn has_finalizer(cluster: &ConclaveCluster) -> bool {
    cluster.finalizers().iter().any(|name| name == FINALIZER)
}

/// An administrator may pause a cluster and remove its finalizer in order to keep the disks, so a pause adds none.
fn wants_finalizer(cluster: &ConclaveCluster) -> bool {
    deletes_disks(cluster) && (has_finalizer(cluster) || !cluster.spec.paused)
}

/// Returns whether the last state of a deleted resource asks for the deletion of its claims.
fn has_given_up_disks(cluster: &ConclaveCluster) -> bool {
    // With the operator's finalizer, either the planner has dealt with the disks or somebody has stopped it.
    let is_exempt = cluster.finalizers().iter().any(|name| name == FINALIZER || name == ORPHAN_FINALIZER);
    deletes_disks(cluster) && has_disks(cluster) && !is_exempt
}

/// Returns whether the resource has begun to create its disks, or has adopted them. No other resource deletes any.
fn has_disks(cluster: &ConclaveCluster) -> bool {
    let progress = cluster.status.as_ref().and_then(|status| status.progress.as_ref());
    progress.is_some_and(|progress| progress.stage.is_some())
}

fn deletes_disks(cluster: &ConclaveCluster) -> bool {
    cluster.spec.storage.when_deleted == Retention::Delete
}

/// The client's default namespace is that of the operator's Pod.
fn shares_namespace(client: &Client, cluster: &ConclaveCluster) -> bool {
    cluster.metadata.namespace.as_deref() == Some(client.default_namespace())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_cluster_can_lose_its_finalizer_but_gains_none() {
        let wants = |paused: bool, policy: &str, finalizers: &[&str]| {
            let spec = json!({ "version": "0.7.0", "paused": paused, "storage": { "whenDeleted": policy } });
            let mut cluster = ConclaveCluster::new("orders", serde_json::from_value(spec).expect("a valid spec"));
            cluster.finalizers_mut().extend(finalizers.iter().map(ToString::to_string));
            wants_finalizer(&cluster)
        };
        assert!(wants(false, "Delete", &[]));
        assert!(wants(true, "Delete", &[FINALIZER]));
        assert!(!wants(true, "Delete", &[]));
        assert!(!wants(true, "Retain", &[FINALIZER]));
    }
}
