//! The CPU and memory of member Pods. A change replaces the Pod, because the server reads its limits only at start.
//!
//! The API server fills in defaults, so an annotation records the resources that were requested.

use k8s_openapi::{
    api::core::v1::{Pod, ResourceRequirements},
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use kube::ResourceExt;
use serde_json::json;

use super::hash;
use crate::resource::ConclaveCluster;

/// Annotation: the requested [`resources_hash`].
const RESOURCES_ANNOTATION: &str = "conclave.dev/room";

/// The resources of a member. The default keeps it out of the `BestEffort` class, which is evicted first. It is not part of
/// [`resources_hash`], so changing the default restarts no Pod.
pub(super) fn resources(cluster: &ConclaveCluster) -> ResourceRequirements {
    cluster.spec.pod.resources.clone().unwrap_or_else(|| requests("100m", "256Mi"))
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
    u64::from_str_radix(pod.annotations().get(RESOURCES_ANNOTATION)?, 16).ok()
}

pub(super) fn set_resources_hash(meta: &mut ObjectMeta, cluster: &ConclaveCluster) {
    meta.annotations
        .get_or_insert_default()
        .insert(RESOURCES_ANNOTATION.to_owned(), format!("{:016x}", resources_hash(cluster)));
}
