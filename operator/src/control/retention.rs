//! Applies `storage.whenDeleted` to a cluster's disks and CA.
//!
//! Normally a finalizer keeps the resource until the planner has deleted the disks. But an operator in the cluster's own
//! namespace is deleted with that namespace, or with a parent chart, and its finalizer would stay for ever. There the
//! operator deletes the claims when it sees the resource go. If it misses that, they stay.
//!
//! Both ways read the policy at the time of the deletion. Owner references on the claims would not: a change to `Retain`
//! while the operator is down would leave them in place.

use std::pin::pin;

use futures::StreamExt;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions, WatchParams},
    core::DeserializeGuard,
    runtime::{WatchStreamExt, watcher},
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

impl Operator {
    /// Deletes the claims of clusters that are deleted from the operator's own namespace, if it manages that one.
    pub(super) async fn follow_deletions(&self, managed_namespace: Option<&str>) {
        if managed_namespace.is_some_and(|namespace| namespace != self.client.default_namespace()) {
            return;
        }

        let clusters: Api<Cluster> = Api::default_namespaced(self.client.clone());
        let mut events = pin!(watcher(clusters, watcher::Config::default()).default_backoff());
        while let Some(event) = events.next().await {
            // The watcher retries after an error, and the controller's own watch reports the cause.
            if let Ok(watcher::Event::Delete(DeserializeGuard(Ok(cluster)))) = event
                && has_given_up_disks(&cluster)
                && let Err(error) = self.delete_claims(&cluster).await
            {
                tracing::warn!(cluster = cluster.name_any(), %error, "cannot delete the claims of a deleted cluster; they stay");
            }
        }
    }

    /// Deletes the claims of a resource that is gone, unless a later resource may have adopted them.
    async fn delete_claims(&self, deleted: &ConclaveCluster) -> Result<(), kube::Error> {
        let api: Api<PersistentVolumeClaim> = Api::default_namespaced(self.client.clone());
        let claims = api.list(&ListParams::default().labels(&Names::of(deleted).label_query())).await?;
        if self.may_have_successor(deleted).await? {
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

    /// Returns whether a resource of the same name may have existed since the deletion. The news of a deletion can come
    /// late, so a successor with `Retain` may already be gone again. A watch from the deletion's version replays that.
    async fn may_have_successor(&self, deleted: &ConclaveCluster) -> Result<bool, kube::Error> {
        let api: Api<Cluster> = Api::default_namespaced(self.client.clone());
        let name = deleted.name_any();
        let params = WatchParams::default().fields(&format!("metadata.name={name}")).timeout(1).disable_bookmarks();
        let mut later_events = pin!(api.watch(&params, &deleted.resource_version().unwrap_or_default()).await?);
        Ok(later_events.next().await.is_some() || api.get_opt(&name).await?.is_some())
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
        let desired = deletes_disks(cluster) && !shares_namespace(&self.client, cluster);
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

/// Returns whether the last state of a deleted resource asks for the deletion of its claims.
fn has_given_up_disks(cluster: &ConclaveCluster) -> bool {
    // A resource that has not adopted the disks never deletes them.
    let progress = cluster.status.as_ref().and_then(|status| status.progress.as_ref());
    let has_disks = progress.is_some_and(|progress| progress.stage.is_some());
    // With the operator's finalizer, either the planner has dealt with the disks or somebody has stopped it.
    let is_exempt = cluster.finalizers().iter().any(|name| name == FINALIZER || name == ORPHAN_FINALIZER);
    deletes_disks(cluster) && has_disks && !is_exempt
}

fn deletes_disks(cluster: &ConclaveCluster) -> bool {
    cluster.spec.storage.when_deleted == Retention::Delete
}

/// The client's default namespace is that of the operator's Pod.
fn shares_namespace(client: &Client, cluster: &ConclaveCluster) -> bool {
    cluster.metadata.namespace.as_deref() == Some(client.default_namespace())
}
