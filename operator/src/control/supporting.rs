//! Maintains a cluster's Services and disruption budget. These changes cannot lose data, so they bypass the planner.

use std::fmt::Debug;

use k8s_openapi::{
    NamespaceResourceScope,
    api::{core::v1::Pod, policy::v1::PodDisruptionBudget},
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
    runtime::reflector::{ObjectRef, Store},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{Operator, error::ReconcileError, observation::Observation, ownership};
use crate::{
    manifest::{self, APPLIED, Names},
    plan::{Observed, min_available},
    resource::ConclaveCluster,
};

/// The field manager for server-side apply.
const MANAGER: &str = "conclave-operator";

impl Operator {
    /// Returns the failures. One failure does not keep the other objects from being updated.
    pub(super) async fn apply_supporting_objects(&self, observation: &Observation) -> Vec<ReconcileError> {
        let cluster = &observation.objects.cluster;
        let results = [
            apply(&self.client, cluster, &self.caches.services, manifest::peers(cluster)).await,
            apply(&self.client, cluster, &self.caches.services, manifest::clients(cluster)).await,
            self.update_budget(cluster, &observation.observed).await,
            self.adopt_pods(observation).await,
        ];
        results.into_iter().filter_map(Result::err).collect()
    }

    async fn update_budget(&self, cluster: &ConclaveCluster, observed: &Observed) -> Result<(), ReconcileError> {
        let budgets = &self.caches.budgets;
        if let Some(remaining) = min_available(observed) {
            let budget = manifest::budget(cluster, i32::try_from(remaining).unwrap_or(i32::MAX));
            return apply(&self.client, cluster, budgets, budget).await;
        }
        let namespace = cluster.namespace().unwrap_or_default();
        let budget = budgets.get(&ObjectRef::new(&cluster.name_any()).within(&namespace));
        if let Some(budget) = budget.filter(|budget| Names::of(cluster).owns(&budget.metadata)) {
            let api: Api<PodDisruptionBudget> = Api::namespaced(self.client.clone(), &namespace);
            let only = Preconditions { uid: budget.uid(), resource_version: None };
            api.delete(&cluster.name_any(), &DeleteParams::default().preconditions(only)).await?;
        }
        Ok(())
    }

    /// Member Pods that were orphaned or restored have no owner, and would keep running after the cluster is deleted.
    async fn adopt_pods(&self, observation: &Observation) -> Result<(), ReconcileError> {
        let cluster = &observation.objects.cluster;
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &cluster.namespace().unwrap_or_default());
        for pod in &observation.objects.pods {
            if pod.owner_references().is_empty() && manifest::serial_of(&pod.metadata).is_some() {
                // The cache may not show yet that the resource is being deleted with `--cascade=orphan`.
                let live = self.api(cluster).get(&cluster.name_any()).await?;
                if live.metadata.deletion_timestamp.is_some() {
                    return Err(ReconcileError::Stale);
                }
                let metadata =
                    json!({ "resourceVersion": pod.resource_version(), "ownerReferences": manifest::owned_by(&live) });
                api.patch(&pod.name_any(), &PatchParams::default(), &Patch::Merge(json!({ "metadata": metadata })))
                    .await?;
            }
        }
        Ok(())
    }
}

/// Creates or updates an object of the cluster. Writes nothing if it is up to date or belongs to something else.
async fn apply<K>(
    client: &Client,
    cluster: &ConclaveCluster,
    cache: &Store<K>,
    mut desired: K,
) -> Result<(), ReconcileError>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    K: Clone + Debug + Serialize + DeserializeOwned + 'static,
{
    // The hash also changes when a field is no longer wanted. Server-side apply then removes that field.
    let hash = format!("{:016x}", manifest::hash(&value(&desired)));
    desired.annotations_mut().insert(APPLIED.to_owned(), hash);
    if cache
        .get(&ObjectRef::from(&desired))
        .is_some_and(|present| is_superset(&value(present.as_ref()), &value(&desired)))
    {
        return Ok(());
    }
    let mut params = PatchParams::apply(MANAGER);
    // Force applies only to the very object whose ownership was checked.
    if let Some(existing) = ownership::find(client, &desired, |meta| Names::of(cluster).owns(meta)).await? {
        desired.meta_mut().uid = existing.uid;
        params = params.force();
    }
    let api: Api<K> = Api::namespaced(client.clone(), &desired.namespace().unwrap_or_default());
    api.patch(&desired.name_any(), &params, &Patch::Apply(&desired)).await?;
    Ok(())
}

fn value<T: Serialize>(object: &T) -> Value {
    // Kubernetes objects always serialize to JSON.
    serde_json::to_value(object).unwrap_or_default()
}

/// Returns whether `existing` is a superset of `desired`.
fn is_superset(existing: &Value, desired: &Value) -> bool {
    match (existing, desired) {
        (Value::Object(existing), Value::Object(desired)) => {
            desired.iter().all(|(name, desired)| match existing.get(name) {
                // The API server appends the second family of a dual-stack Service.
                Some(existing) if name == "ipFamilies" => existing[0] == desired[0],
                existing => existing.is_some_and(|existing| is_superset(existing, desired)),
            })
        }
        (Value::Array(existing), Value::Array(desired)) => {
            existing.len() == desired.len()
                && existing.iter().zip(desired).all(|(existing, desired)| is_superset(existing, desired))
        }
        (existing, desired) => existing == desired,
    }
}
