//! Finds the nodes that a cluster's members are allowed on.
//!
//! This predicts the scheduler's answer, so that the planner starts no hopeless replacement. Safety does not depend on
//! it: the planner checks where a learner really runs before it promotes that learner.

use k8s_openapi::api::core::v1::{Node as KubeNode, NodeSelectorRequirement, NodeSelectorTerm, Taint, Toleration};
use kube::ResourceExt;

use crate::{
    manifest::{HOSTNAME, ZONE},
    plan::{Location, Node},
    resource::{ConclaveCluster, PodSpecPart},
};

/// The prefix of taints for passing conditions, such as a cordon or memory pressure.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";

/// Returns the nodes that fit the cluster's node selector, node affinity and tolerations.
#[must_use]
pub fn eligible_nodes<'a>(cluster: &ConclaveCluster, nodes: impl IntoIterator<Item = &'a KubeNode>) -> Vec<Node> {
    // A new member gets the last settings that worked.
    let working = cluster.with_working_template();
    let pod = &working.as_ref().unwrap_or(cluster).spec.pod;

    // With a required Pod affinity, the answer depends on Pods that the operator does not watch.
    let pod_affinity = pod.affinity.as_ref().and_then(|affinity| affinity.pod_affinity.as_ref());
    if pod_affinity.is_some_and(|affinity| affinity.required_during_scheduling_ignored_during_execution.is_some()) {
        return Vec::new();
    }
    nodes.into_iter().filter(|node| is_selected(pod, node)).filter_map(|node| convert(pod, node)).collect()
}

pub(super) fn location(name: &str, node: &KubeNode) -> Location {
    Location { node: name.to_owned(), zone: node.labels().get(ZONE).cloned() }
}

/// Returns `None` if a taint reserves the node for other Pods.
fn convert(pod: &PodSpecPart, node: &KubeNode) -> Option<Node> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let obstacles: Vec<_> = taints
        .filter(|taint| taint.effect != "PreferNoSchedule")
        .filter(|taint| !pod.tolerations.iter().any(|toleration| tolerates(toleration, taint)))
        .collect();
    if obstacles.iter().any(|taint| !taint.key.starts_with(CONDITION_TAINTS)) {
        return None;
    }

    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    Some(Node { location: location(&node.name_any(), node), open: is_ready && !is_cordoned && obstacles.is_empty() })
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers = |field: Option<&str>, actual: &str| field.is_none_or(|field| field.is_empty() || field == actual);
    let has_value = toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default();
    covers(toleration.key.as_deref(), &taint.key)
        && covers(toleration.effect.as_deref(), &taint.effect)
        && (has_value || toleration.operator.as_deref() == Some("Exists"))
}

fn is_selected(pod: &PodSpecPart, node: &KubeNode) -> bool {
    let affinity = pod.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    // The scheduler spreads Pods only over nodes that have this label.
    node.labels().contains_key(HOSTNAME)
        && pod.node_selector.iter().all(|(label, value)| node.labels().get(label) == Some(value))
        && required.is_none_or(|required| required.node_selector_terms.iter().any(|term| matches_term(term, node)))
}

fn matches_term(term: &NodeSelectorTerm, node: &KubeNode) -> bool {
    // The name is the only field that a term can select.
    term.match_fields.iter().flatten().all(|rule| satisfies(rule, node.metadata.name.as_ref()))
        && term.match_expressions.iter().flatten().all(|rule| satisfies(rule, node.labels().get(&rule.key)))
}

fn satisfies(rule: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let listed = rule.values.as_deref().unwrap_or_default();
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    let numbers = number(value).zip(number(listed.first()));
    match rule.operator.as_str() {
        "In" => value.is_some_and(|value| listed.contains(value)),
        "NotIn" => value.is_none_or(|value| !listed.contains(value)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers.is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
}
