//! Maintains a cluster's Services and disruption budget. These changes cannot lose data, so they bypass the planner.

use std::fmt::Debug;

use k8s_openapi::{NamespaceResourceScope, api::core::v1::Pod};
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
    plan::{MemberList, min_available},
    resource::ConclaveCluster,
};

/// The field manager for server-side apply.
const MANAGER: &str = "conclave-operator";

impl Operator {
    /// Returns the failures. One failure does not keep the other objects from being updated.
    pub(super) async fn apply_supporting_objects(&self, observation: &Observation) -> Vec<ReconcileError> {
        let cluster = &observation.objects.cluster;
        let client = &self.client;
        let services = &self.caches.services;
        let names = Names::of(cluster);
        // A single member gets no disruption budget, which would only block node drains.
        let budget = min_available(&observation.observed)
            .map(|remaining| manifest::budget(cluster, i32::try_from(remaining).unwrap_or(i32::MAX)));
        let mut results = vec![
            apply(client, cluster, services, manifest::peers(cluster)).await,
            apply(client, cluster, services, manifest::clients(cluster)).await,
            apply_or_delete(client, cluster, services, &names.read_service(), manifest::read_service(cluster)).await,
            apply_or_delete(client, cluster, services, &names.dns_service(), manifest::dns(cluster)).await,
            apply_or_delete(client, cluster, &self.caches.budgets, &cluster.name_any(), budget).await,
            self.adopt_pods(observation).await,
        ];

        // Without a leader the voters are unknown, and these Services stay as they are.
        let serials = |list: &MemberList| list.voters().filter_map(|(_, member)| member.serial).collect();
        let voters = observation.observed.member_list().map(serials).unwrap_or_default();
        for (name, service) in manifest::zookeeper_services(cluster, &voters) {
            results.push(apply_or_delete(client, cluster, services, &name, service).await);
        }
        results.into_iter().filter_map(Result::err).collect()
    }

    /// Makes the cluster the owner of its Pods.
    ///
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

/// Applies an optional object, or deletes the cluster's object called `name` if none is desired.
async fn apply_or_delete<K>(
    client: &Client,
    cluster: &ConclaveCluster,
    cache: &Store<K>,
    name: &str,
    desired: Option<K>,
) -> Result<(), ReconcileError>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    K: Clone + Debug + Serialize + DeserializeOwned + 'static,
{
    if let Some(desired) = desired {
        return apply(client, cluster, cache, desired).await;
    }

    let namespace = cluster.namespace().unwrap_or_default();
    let Some(existing) = cache.get(&ObjectRef::new(name).within(&namespace)) else { return Ok(()) };
    if !Names::of(cluster).owns(existing.meta()) {
        return Ok(());
    }
    let same_object =
        DeleteParams::default().preconditions(Preconditions { uid: existing.uid(), resource_version: None });
    Api::<K>::namespaced(client.clone(), &namespace).delete(name, &same_object).await?;
    Ok(())
}

/// Creates or updates an object of the cluster, unless it is up to date. If the name belongs to an object that the
/// cluster does not own, `ownership::find` fails with `NameConflict` and nothing is written.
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
    let hash = format!("{:016x}", manifest::hash(&to_json(&desired)));
    desired.annotations_mut().insert(APPLIED.to_owned(), hash);
    // The API server adds defaults, so an object that is up to date has more fields than `desired`.
    let is_up_to_date = cache
        .get(&ObjectRef::from(&desired))
        .is_some_and(|present| is_superset(&to_json(present.as_ref()), &to_json(&desired)));
    if is_up_to_date {
        return Ok(());
    }

    let mut params = PatchParams::apply(MANAGER);
    // Force overwrites fields that others have set. The UID limits that to the object whose ownership was checked.
    if let Some(existing) = ownership::find(client, &desired, |meta| Names::of(cluster).owns(meta)).await? {
        desired.meta_mut().uid = existing.uid;
        params = params.force();
    }
    let api: Api<K> = Api::namespaced(client.clone(), &desired.namespace().unwrap_or_default());
    api.patch(&desired.name_any(), &params, &Patch::Apply(&desired)).await?;
    Ok(())
}

fn to_json<T: Serialize>(object: &T) -> Value {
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
