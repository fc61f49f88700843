//! Pods, and the nodes that they are on.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Node, Pod as KubePod};
use kube::ResourceExt;

use super::stamp;
use crate::{
    manifest::{RESTORE, is_terminal, last_end, mode_of, room_of, serial_of, template_of},
    plan::{Mode, Pod, PodState, Serial},
    resource::{Unreadable, seconds},
};

/// `EXIT_IDENTITY` of the server: the disk is not what its arguments say.
const REFUSED: i32 = 78;
/// People put it on a node that is off for good.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
const ZONE: &str = "topology.kubernetes.io/zone";

/// The Pods of one cluster: those that its selector finds. `nodes`: all that there are, by name.
///
/// # Errors
/// If one cannot be understood.
pub fn pods(pods: &[KubePod], nodes: &BTreeMap<String, Node>) -> Result<BTreeMap<Serial, Pod>, Unreadable> {
    let ours = pods.iter().filter_map(|pod| Some((serial_of(&pod.metadata)?, pod)));
    ours.map(|(serial, pod)| Ok((serial, read(pod, nodes)?))).collect()
}

/// The name of the node that it is on, if it has one yet.
#[must_use]
pub fn node_of(pod: &KubePod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

fn read(pod: &KubePod, nodes: &BTreeMap<String, Node>) -> Result<Pod, Unreadable> {
    let name = node_of(pod);
    let node = name.and_then(|name| nodes.get(name));
    let is_off = |node: &Node| {
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        taints.iter().any(|taint| taint.key == OUT_OF_SERVICE)
    };
    let (state, since_s) = state(pod);
    Ok(Pod {
        stamp: stamp(&pod.metadata)?,
        mode: mode_of(pod).ok_or_else(|| Unreadable::Pod(pod.name_any()))?,
        template: template_of(pod).unwrap_or_default(),
        room: room_of(pod),
        state,
        since_s,
        // Not on a node yet is not on one that is gone.
        node_gone: name.is_some() && node.is_none_or(is_off),
        zone: node.and_then(|node| node.labels().get(ZONE)).cloned().unwrap_or_default(),
    })
}

fn state(pod: &KubePod) -> (PodState, u64) {
    let meta = &pod.metadata;
    let created_s = meta.creation_timestamp.as_ref().map_or(0, seconds);
    if let Some(deleted) = &meta.deletion_timestamp {
        return (PodState::Leaving, seconds(deleted));
    }
    // The phase comes first: the container statuses of a terminal Pod may be missing or out of date.
    if is_terminal(pod) {
        return match server(pod).and_then(code_and_time) {
            Some((0, at_s)) if mode_of(pod) == Some(Mode::Recover) => (PodState::Done, at_s),
            end => (PodState::Ended { backing_off: false }, end.map_or(created_s, |(_, at_s)| at_s)),
        };
    }
    if let Some(refused_s) = not_restored_s(pod) {
        return (PodState::Refused, refused_s);
    }
    let Some(server) = server(pod) else {
        return (PodState::Waiting, created_s);
    };
    if let Some(running) = server.state.as_ref().and_then(|state| state.running.as_ref()) {
        return (PodState::Running, running.started_at.as_ref().map_or(created_s, seconds));
    }
    // Between two restarts the end of the last one tells.
    match code_and_time(server) {
        Some((REFUSED, at_s)) => (PodState::Refused, at_s),
        end => (PodState::Waiting, end.map_or(created_s, |(_, at_s)| at_s)),
    }
}

/// Since when a backup cannot be put in, which comes before the server starts. It is tried again, and until that went well it
/// has failed.
fn not_restored_s(pod: &KubePod) -> Option<u64> {
    let before = pod.status.as_ref()?.init_container_statuses.as_deref()?;
    let (code, at_s) = code_and_time(before.iter().find(|container| container.name == RESTORE)?)?;
    (code != 0).then_some(at_s)
}

/// Exit code, and when.
fn code_and_time(container: &ContainerStatus) -> Option<(i32, u64)> {
    let end = last_end(container)?;
    Some((end.exit_code, end.finished_at.as_ref().map_or(0, seconds)))
}

fn server(pod: &KubePod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_deref()?.iter().find(|container| container.name == "conclave")
}
