//! Settings that backup Pods inherit from members, so that they are admitted and scheduled wherever members are.

use k8s_openapi::{
    api::core::v1::{Affinity, Pod, PodSpec, ResourceRequirements},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;

use super::{labels::add_labels, pod_resources::requests};
use crate::resource::{BackupPod, ConclaveCluster};

/// Label: the cluster that a backup Pod connects to. The chart's network policy admits it.
const CLIENT_OF: &str = "conclave.dev/client-of";

/// Returns a backup Pod's resources. It buffers only a few upload parts, and inherits the members' limits in case a
/// quota requires limits.
pub(super) fn resources(cluster: &ConclaveCluster, overrides: &BackupPod) -> ResourceRequirements {
    let limits = cluster.spec.pod.resources.as_ref().and_then(|resources| resources.limits.clone());
    overrides.resources.clone().unwrap_or_else(|| ResourceRequirements { limits, ..requests("50m", "64Mi") })
}

/// Completes a backup Pod with the members' labels, annotations and node affinity. `overrides` take precedence.
pub(super) fn pod(
    cluster: &ConclaveCluster,
    overrides: &BackupPod,
    mut metadata: ObjectMeta,
    mut spec: PodSpec,
) -> Pod {
    let members = &cluster.spec.pod;
    let affinity = members.affinity.clone().unwrap_or_default();

    // Leave out the labels that the members' required anti-affinity selects. With such a label, the scheduler would
    // keep this Pod off every node that has a member.
    let mut labels = members.labels.clone();
    let terms = affinity.pod_anti_affinity.and_then(|anti| anti.required_during_scheduling_ignored_during_execution);
    for selector in terms.into_iter().flatten().filter_map(|term| term.label_selector) {
        let expressions = selector.match_expressions.into_iter().flatten().map(|expression| expression.key);
        for name in selector.match_labels.unwrap_or_default().into_keys().chain(expressions) {
            labels.remove(&name);
        }
    }

    labels.extend(overrides.labels.clone());
    add_labels(&mut metadata, &labels);
    metadata.labels.get_or_insert_default().insert(CLIENT_OF.to_owned(), cluster.name_any());
    for (name, value) in members.annotations.iter().chain(&overrides.annotations) {
        metadata.annotations.get_or_insert_default().insert(name.clone(), value.clone());
    }

    spec.affinity = affinity.node_affinity.map(|nodes| Affinity { node_affinity: Some(nodes), ..Affinity::default() });
    Pod { metadata, spec: Some(spec), status: None }
}
