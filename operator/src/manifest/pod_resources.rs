//! Resizes the CPU and memory of running Pods. An in-place resize fails if it would change the quality-of-service class
//! or exceed the node's capacity.
//!
//! The API server fills in defaults, so an annotation records the resources that were requested.

use k8s_openapi::{
    api::core::v1::{Pod, ResourceRequirements},
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::hash;
use crate::resource::ConclaveCluster;

/// Annotation: the last requested [`resources_hash`] hash, or [`NOT_RESIZABLE`].
const RESOURCES_ANNOTATION: &str = "conclave.dev/room";
const NOT_RESIZABLE: &str = "cannot-change";
/// Annotation: the Unix time of the last resize.
const RESIZED_AT: &str = "conclave.dev/resized-at";
/// The Pod condition and reason for a resize that the node can never satisfy.
const PENDING: &str = "PodResizePending";
const INFEASIBLE: &str = "Infeasible";

/// The resources of a member. The default keeps it out of the `BestEffort` class, which is evicted first. It is not part of
/// [`resources_hash`], so changing the default restarts no Pod.
pub(super) fn resources(cluster: &ConclaveCluster) -> ResourceRequirements {
    cluster.spec.pod.resources.clone().unwrap_or_else(|| requests("100m", "128Mi"))
}

pub(super) fn requests(cpu: &str, memory: &str) -> ResourceRequirements {
    let requests =
        [("cpu", cpu), ("memory", memory)].map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
    ResourceRequirements { requests: Some(requests.into()), ..ResourceRequirements::default() }
}

/// Hashes the desired member resources: [`Desired::resources_hash`](crate::plan::Desired::resources_hash).
#[must_use]
pub fn resources_hash(cluster: &ConclaveCluster) -> u64 {
    hash(&json!(cluster.spec.pod.resources))
}

/// Returns the hash of a Pod's requested resources, or `None` if the Pod must be replaced.
#[must_use]
pub fn pod_resources_hash(pod: &Pod) -> Option<u64> {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let is_rejected = conditions
        .iter()
        .any(|condition| condition.type_ == PENDING && condition.reason.as_deref() == Some(INFEASIBLE));
    if is_rejected {
        return None;
    }
    // `NOT_RESIZABLE` is not a number, so it gives `None` too.
    u64::from_str_radix(pod.annotations().get(RESOURCES_ANNOTATION)?, 16).ok()
}

pub(super) fn set_resources_hash(meta: &mut ObjectMeta, cluster: &ConclaveCluster) {
    meta.annotations
        .get_or_insert_default()
        .insert(RESOURCES_ANNOTATION.to_owned(), format!("{:016x}", resources_hash(cluster)));
}

/// Builds the patch for a Pod's `resize` subresource. Removed resources are set to null, because a patch otherwise only
/// adds.
#[must_use]
pub fn resize(cluster: &ConclaveCluster, pod: &Pod) -> Value {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let current =
        containers.filter(|container| container.name == "conclave").find_map(|container| container.resources.as_ref());
    let current = json!(current);
    let mut resources = json!(resources(cluster));
    for kind in ["limits", "requests"] {
        for name in current[kind].as_object().into_iter().flatten().map(|(name, _)| name) {
            // A missing entry reads as null. The assignment adds it to the patch.
            if resources[kind][name].is_null() {
                resources[kind][name] = Value::Null;
            }
        }
    }
    json!({ "spec": { "containers": [{ "name": "conclave", "resources": resources }] } })
}

/// Builds the patch that records a resize on the Pod. `accepted` is whether Kubernetes accepted it.
#[must_use]
pub fn resized(cluster: &ConclaveCluster, accepted: bool, now_s: u64) -> Value {
    let annotation = if accepted { format!("{:016x}", resources_hash(cluster)) } else { NOT_RESIZABLE.to_owned() };
    json!({ "metadata": { "annotations": { RESOURCES_ANNOTATION: annotation, RESIZED_AT: now_s.to_string() } } })
}

/// Returns when the Pod was last resized.
#[must_use]
pub fn resized_s(pod: &Pod) -> Option<u64> {
    pod.annotations().get(RESIZED_AT)?.parse().ok()
}
