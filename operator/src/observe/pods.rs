//! Converts Pods and their nodes into planner input.
//!
//! A *serial* is the operator's sequence number for a member. A *stamp* is an object's UID and `resourceVersion`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Node, Pod as KubePod};
use kube::ResourceExt;

use super::{nodes::location, stamp};
use crate::{
    manifest::{
        RESTORE, exclusions_of, has_needless_auth_guard, is_terminal, last_end, max_learners_of, mode_of,
        pod_resources_hash, serial_of, template_of,
    },
    plan::{Mode, Pod, PodState, Serial},
    report::problem,
    resource::{ConclaveCluster, Unreadable, seconds},
};

/// The exit causes which prove that a disk does not hold its member's data (`docs/reference/exit-codes.md`). The exit
/// code is not enough: `newer-data` has the same code, and only means that the image is too old.
const DISK_CAUSES: [&str; 10] = [
    "data-corrupt",
    "data-lost",
    "disk-emptied",
    "empty-data",
    "foreign-data",
    "hard-state-lost",
    "identity-damaged",
    "identity-mismatch",
    "not-a-member",
    "unfinished",
];
/// The taint that administrators put on a node that is permanently down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Converts the Pods that match a cluster's selector. `nodes` holds the existing nodes by name.
///
/// # Errors
/// Fails if a Pod cannot be interpreted.
pub fn pods(
    cluster: &ConclaveCluster,
    pods: &[KubePod],
    nodes: &BTreeMap<String, Node>,
) -> Result<BTreeMap<Serial, Pod>, Unreadable> {
    let ours = pods.iter().filter_map(|pod| Some((serial_of(&pod.metadata)?, pod)));
    ours.map(|(serial, pod)| Ok((serial, convert(cluster, pod, nodes)?))).collect()
}

/// Returns the name of the Pod's node, if it is scheduled.
#[must_use]
pub fn node_of(pod: &KubePod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

fn convert(cluster: &ConclaveCluster, pod: &KubePod, nodes: &BTreeMap<String, Node>) -> Result<Pod, Unreadable> {
    let node_name = node_of(pod);
    let node = node_name.and_then(|name| nodes.get(name));
    let is_out_of_service = |node: &Node| {
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        taints.iter().any(|taint| taint.key == OUT_OF_SERVICE)
    };
    let (state, since_s) = state_and_since_s(pod);
    // A restore Pod has no probe, so its readiness says nothing about the cluster.
    let ready_s =
        if state == PodState::Running && mode_of(pod) != Some(Mode::Restore) { ready_since_s(pod) } else { None };
    Ok(Pod {
        stamp: stamp(&pod.metadata)?,
        mode: mode_of(pod).ok_or_else(|| Unreadable::Pod(pod.name_any()))?,
        template: template_of(pod).unwrap_or_default(),
        resources_hash: pod_resources_hash(pod),
        state,
        since_s,
        // Readiness from before the last start of the server does not count.
        ready_since_s: ready_s.map(|ready_s| ready_s.max(since_s)),
        failing: problem(pod).is_some(),
        // The Pod was created to keep out clients that the spec now admits, so it must be replaced.
        needless_auth_guard: has_needless_auth_guard(cluster, pod),
        // An unscheduled Pod has not lost its node.
        node_gone: node_name.is_some() && node.is_none_or(is_out_of_service),
        location: node_name.zip(node).map(|(name, node)| location(name, node)),
        exclusions: exclusions_of(pod).map(Box::new),
        max_learners: max_learners_of(pod),
    })
}

/// Returns when the Pod became ready, or `None` if it is not ready.
fn ready_since_s(pod: &KubePod) -> Option<u64> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready" && condition.status == "True")?;
    Some(ready.last_transition_time.as_ref().map_or(0, seconds))
}

/// Returns the Pod's state, and when it entered that state.
///
/// `Rejected` means that a restart will not help: the disk does not hold the member's data, or a restore or recovery
/// failed. `Done` is a recovery or restore that succeeded, and `Ended` is any other Pod that has stopped for good.
fn state_and_since_s(pod: &KubePod) -> (PodState, u64) {
    let meta = &pod.metadata;
    let created_s = meta.creation_timestamp.as_ref().map_or(0, seconds);
    if let Some(deleted) = &meta.deletion_timestamp {
        return (PodState::Leaving, seconds(deleted));
    }

    let mode = mode_of(pod);
    let is_job = matches!(mode, Some(Mode::Recover | Mode::Restore));
    // The phase comes first: the container statuses of a terminal Pod may be missing or out of date.
    if is_terminal(pod) {
        return match server_status(pod).and_then(last_exit) {
            Some(Exit { code: 0, at_s }) if is_job => (PodState::Done, at_s),
            // `Backoff::apply` sets `backing_off` later.
            end => (PodState::Ended { backing_off: false }, end.map_or(created_s, |exit| exit.at_s)),
        };
    }
    if let Some(rejected_s) = restore_failed_s(pod) {
        return (PodState::Rejected, rejected_s);
    }

    let Some(server) = server_status(pod) else {
        return (PodState::Waiting, created_s);
    };
    if let Some(running) = server.state.as_ref().and_then(|state| state.running.as_ref()) {
        return (PodState::Running, running.started_at.as_ref().map_or(created_s, seconds));
    }
    // Between restarts, the last exit decides.
    match last_exit(server) {
        // An injected sidecar keeps the Pod's phase at `Running`.
        Some(Exit { code: 0, at_s }) if is_job => (PodState::Done, at_s),
        // The kubelet never restarts a restore.
        Some(Exit { at_s, .. }) if mode == Some(Mode::Restore) => (PodState::Rejected, at_s),
        // The recovery command reads only its disk, and reports no cause. Higher codes come from signals.
        Some(Exit { code: 1..128, at_s }) if mode == Some(Mode::Recover) => (PodState::Rejected, at_s),
        Some(Exit { at_s, .. }) if rejected_its_disk(server) => (PodState::Rejected, at_s),
        end => (PodState::Waiting, end.map_or(created_s, |exit| exit.at_s)),
    }
}

fn rejected_its_disk(server: &ContainerStatus) -> bool {
    // A server that stops by itself writes the cause to its termination message, as JSON.
    let message = last_end(server).and_then(|end| end.message.as_deref()).unwrap_or_default();
    let exit: serde_json::Value = serde_json::from_str(message).unwrap_or_default();
    exit["cause"].as_str().is_some_and(|cause| DISK_CAUSES.contains(&cause))
}

/// Returns when the restore init container last failed. It counts as failed until a retry succeeds.
fn restore_failed_s(pod: &KubePod) -> Option<u64> {
    let init_containers = pod.status.as_ref()?.init_container_statuses.as_deref()?;
    let Exit { code, at_s } = last_exit(init_containers.iter().find(|container| container.name == RESTORE)?)?;
    (code != 0).then_some(at_s)
}

struct Exit {
    code: i32,
    at_s: u64,
}

fn last_exit(container: &ContainerStatus) -> Option<Exit> {
    let end = last_end(container)?;
    Some(Exit { code: end.exit_code, at_s: end.finished_at.as_ref().map_or(0, seconds) })
}

fn server_status(pod: &KubePod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_deref()?.iter().find(|container| container.name == "conclave")
}
