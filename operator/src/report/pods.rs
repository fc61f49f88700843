//! Extracts from a Pod's status why it is not running.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kube::ResourceExt;

use super::ConditionState;
use crate::{
    manifest::{is_terminal, last_end, mode_of},
    plan::Mode,
};

/// Waiting reasons that are part of a normal start.
const TRANSIENT_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

pub(super) fn ready(pods: &[Pod]) -> ConditionState {
    // A restore Pod is meant to end, and its operation reports a failure.
    let members = pods.iter().filter(|pod| mode_of(pod) != Some(Mode::Restore));
    let mut faults: Vec<_> = members.filter_map(|pod| Some(format!("{}: {}", pod.name_any(), problem(pod)?))).collect();
    faults.sort();
    if faults.is_empty() {
        return ConditionState::new(true, "PodsRun", "no Pod is failing");
    }
    ConditionState::new(false, "PodsDoNotRun", faults.join("; "))
}

/// Whether Services send traffic to the Pod.
pub(crate) fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns the problem that keeps a Pod from running, if any.
pub(crate) fn problem(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    if is_terminal(pod) {
        let details: Vec<_> = [&status.phase, &status.reason, &status.message].into_iter().flatten().cloned().collect();
        return Some(details.join(": "));
    }
    let unschedulable = || {
        let scheduled = status.conditions.as_deref()?.iter().find(|condition| condition.type_ == "PodScheduled")?;
        (scheduled.status == "False").then(|| scheduled.message.clone().unwrap_or_else(|| "unschedulable".to_owned()))
    };
    let container_problem = || {
        container_statuses(pod).find_map(|container| {
            let waiting = container.state.as_ref()?.waiting.as_ref()?;
            let reason = waiting.reason.as_deref().filter(|reason| !TRANSIENT_REASONS.contains(reason))?;
            Some(waiting.message.as_ref().map_or_else(|| reason.to_owned(), |message| format!("{reason}: {message}")))
        })
    };
    unschedulable().or_else(container_problem)
}

/// Returns the termination messages of failed containers.
pub(crate) fn termination_messages(pods: &[Pod]) -> Option<String> {
    let ends = pods.iter().flat_map(container_statuses).filter_map(last_end).filter(|end| end.exit_code != 0);
    let words: Vec<_> = ends.filter_map(|end| end.message.as_deref()).flat_map(str::split_whitespace).collect();
    (!words.is_empty()).then(|| words.join(" "))
}

/// Returns all container statuses, in start order.
fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod.status.iter();
    status.flat_map(|status| [&status.init_container_statuses, &status.container_statuses]).flatten().flatten()
}
