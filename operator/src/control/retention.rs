//! Applies `storage.whenDeleted` to a cluster's disks and CA.
//!
//! Normally a finalizer keeps the resource until the planner has deleted the disks. That reads the policy at the time
//! of the deletion, so a late change to `Retain` is safe. But an operator in the cluster's own namespace is deleted with
//! that namespace, or with a parent chart, and its finalizer would stay for ever. There the resource owns the claims
//! instead, and Kubernetes deletes them.

use k8s_openapi::{api::core::v1::PersistentVolumeClaim, apimachinery::pkg::apis::meta::v1::OwnerReference};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
};
use serde_json::json;

use super::{Operator, error::ReconcileError};
use crate::{
    manifest::{self, Names},
    observe::{Objects, RETAINED_LABEL},
    resource::{ConclaveCluster, Retention, TlsMode},
};

const FINALIZER: &str = "conclave.dev/disks";

impl Operator {
    /// Makes the resource an owner of exactly those claims that Kubernetes should delete with it.
    pub(super) async fn sync_claim_owners(&self, objects: &Objects) -> Result<(), ReconcileError> {
        let cached = &objects.cluster;
        if objects.claims.iter().all(|claim| changed_owners(&self.client, cached, claim).is_none()) {
            return Ok(());
        }

        // The cache may not show yet that the resource keeps its disks, or is being deleted with `--cascade=orphan`.
        let cluster = self.api(cached).get(&cached.name_any()).await?;
        if cluster.metadata.deletion_timestamp.is_some() {
            return Err(ReconcileError::Stale);
        }

        let api: Api<PersistentVolumeClaim> =
            Api::namespaced(self.client.clone(), &cluster.namespace().unwrap_or_default());
        for claim in &objects.claims {
            let Some(owners) = changed_owners(&self.client, &cluster, claim) else { continue };
            let change =
                json!({ "metadata": { "resourceVersion": claim.resource_version(), "ownerReferences": owners } });
            api.patch(&claim.name_any(), &PatchParams::default(), &Patch::Merge(change)).await?;
        }
        Ok(())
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

/// Returns the owners that the claim should have, or `None` if it has them.
pub(super) fn changed_owners(
    client: &Client,
    cluster: &ConclaveCluster,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<OwnerReference>> {
    let is_disk = manifest::serial_of(&claim.metadata).is_some() && !claim.labels().contains_key(RETAINED_LABEL);
    let is_deleted_with_cluster = is_disk && deletes_disks(cluster) && shares_namespace(client, cluster);
    let owners = manifest::disk_owners(cluster, claim, is_deleted_with_cluster);
    (owners != claim.owner_references()).then_some(owners)
}

fn deletes_disks(cluster: &ConclaveCluster) -> bool {
    cluster.spec.storage.when_deleted == Retention::Delete
}

/// The client's default namespace is that of the operator's Pod.
fn shares_namespace(client: &Client, cluster: &ConclaveCluster) -> bool {
    cluster.metadata.namespace.as_deref() == Some(client.default_namespace())
}
