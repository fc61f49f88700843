//! Tells the scheduler where members should run.

use k8s_openapi::api::core::v1::{
    NodeSelectorRequirement, NodeSelectorTerm, Pod, PodAffinityTerm, PodSpec, PreferredSchedulingTerm,
    TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use kube::ResourceExt;
use serde_json::json;

use super::labels::{Names, matching};
use crate::{plan::Exclusions, resource::ConclaveCluster};

/// The node labels over which members are spread.
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
const HIGHEST_WEIGHT: i32 = 100;
/// Annotation: the zones and nodes that the operator, and not the user, has ruled out in the Pod's affinity.
const EXCLUDED: &str = "conclave.dev/excluded";

/// Spreads members over zones and nodes on a best-effort basis: a cluster on one node is better than none.
///
/// Zones get no spread constraint. The scheduler gives a node that lacks the label of any constraint its lowest score,
/// so members would gather on the nodes that have a zone, or not be spread at all. Anti-affinity has the opposite bias,
/// towards nodes without a zone. Its term for nodes keeps that bias weaker than the preference for an empty node.
pub(super) fn spread(spec: &mut PodSpec, names: Names<'_>, role: &str) {
    // Counting replicas with voters could put a majority of the voters in one zone.
    let selector = matching(if names.0.spec.read_replicas > 0 { names.role_selector(role) } else { names.selector() });

    spec.topology_spread_constraints = Some(vec![TopologySpreadConstraint {
        max_skew: 1,
        topology_key: HOSTNAME.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        label_selector: Some(selector.clone()),
        ..TopologySpreadConstraint::default()
    }]);

    let avoid_sharing = |label: &str, weight| WeightedPodAffinityTerm {
        weight,
        pod_affinity_term: PodAffinityTerm {
            topology_key: label.to_owned(),
            label_selector: Some(selector.clone()),
            ..PodAffinityTerm::default()
        },
    };
    let anti_affinity = spec.affinity.get_or_insert_default().pod_anti_affinity.get_or_insert_default();
    let preferred = anti_affinity.preferred_during_scheduling_ignored_during_execution.get_or_insert_default();
    preferred.extend([avoid_sharing(ZONE, HIGHEST_WEIGHT), avoid_sharing(HOSTNAME, HIGHEST_WEIGHT / 2)]);
}

/// Adds the exclusions to the Pod's node affinity. The preferences of `spread` are not enough, because they also count
/// the member that is being replaced.
pub fn exclude(pod: &mut Pod, exclusions: &Exclusions) {
    if exclusions.zones.is_empty() && exclusions.nodes.is_empty() {
        return;
    }

    if exclusions.required {
        pod.annotations_mut().insert(EXCLUDED.to_owned(), json!([exclusions.zones, exclusions.nodes]).to_string());
    }

    // A rule on a field can have only one value.
    let not_in = |key: &str, value: &String| NodeSelectorRequirement {
        key: key.to_owned(),
        operator: "NotIn".to_owned(),
        values: Some(vec![value.clone()]),
    };
    let restrict = |term: &mut NodeSelectorTerm| {
        term.match_expressions.get_or_insert_default().extend(exclusions.zones.iter().map(|zone| not_in(ZONE, zone)));
        term.match_fields
            .get_or_insert_default()
            .extend(exclusions.nodes.iter().map(|node| not_in("metadata.name", node)));
    };

    let affinity = pod.spec.get_or_insert_default().affinity.get_or_insert_default();
    let affinity = affinity.node_affinity.get_or_insert_default();
    if exclusions.required {
        let required = affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default();
        if required.node_selector_terms.is_empty() {
            required.node_selector_terms.push(NodeSelectorTerm::default());
        }
        // A node has to match only one of the user's terms.
        required.node_selector_terms.iter_mut().for_each(restrict);
    } else {
        let mut preference = NodeSelectorTerm::default();
        restrict(&mut preference);
        let preferred = affinity.preferred_during_scheduling_ignored_during_execution.get_or_insert_default();
        preferred.push(PreferredSchedulingTerm { preference, weight: HIGHEST_WEIGHT });
    }
}

/// Returns the required exclusions that [`exclude`] added to the Pod.
#[must_use]
pub fn exclusions_of(pod: &Pod) -> Option<Exclusions> {
    let (zones, nodes) = serde_json::from_str(pod.annotations().get(EXCLUDED)?).ok()?;
    Some(Exclusions { zones, nodes, required: true })
}

/// Lets voters join in pairs, unless the user has set a limit.
pub(super) fn max_learners_argument(cluster: &ConclaveCluster) -> Option<String> {
    let is_set = cluster.spec.server.extra_args.iter().any(|argument| argument.contains("max-learners"))
        || cluster.spec.pod.env.iter().any(|variable| variable.name.ends_with("MAX_LEARNERS"));
    (!is_set).then(|| "--max-learners=2".to_owned())
}

/// Reads the limit on learners from a Pod's arguments. A Pod without the flag has the server's default.
#[must_use]
pub fn max_learners_of(pod: &Pod) -> u32 {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut arguments = containers.flat_map(|container| container.args.iter().flatten()).rev();
    arguments.find_map(|argument| argument.strip_prefix("--max-learners=")?.parse().ok()).unwrap_or(1)
}
