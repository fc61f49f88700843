//! Keeps the Pod of a continuous backup running. Its name is fixed, so two never run at once.
//!
//! The Pod runs `conclavectl backup run`, which stores full backups and the increments between them. Each
//! reconciliation of the schedule does one of three things: it creates a missing Pod, reports the progress of a usable
//! one, or deletes any other, which a later reconciliation replaces if it is still needed.
//!
//! The [`Report`] becomes the schedule's conditions. Helm and Flux do not finish an install or upgrade while a schedule
//! is `Reconciling`. So a Pod that stores nothing is reported that way only at first, and then as `BackupsFail`.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, PostParams, Preconditions},
};

use super::{backups::Backups, error::ReconcileError, now_s, ownership::check_name_conflict, schedules::Report};
use crate::{
    backup::{BackupProgress, Pause},
    manifest::{self, APPLIED, BACKUP_STATUS_PORT, SCHEDULE, is_terminal},
    report::{Readiness, is_ready, problem, termination_messages},
    resource::{ConclaveBackupSchedule, ConclaveCluster, Continuous, seconds},
};

/// Time until the next reconciliation while the Pod is starting or failing.
const STARTING_POLL_S: u64 = 3;
/// The same while the Pod works or backups are paused.
const RUNNING_POLL_S: u64 = 15;
/// After this time, a Pod whose status port does not respond is assumed to be firewalled.
const STATUS_GRACE_S: u64 = 30;
/// A new Pod that stores nothing counts as `Reconciling` for this long. Helm gives up after five minutes by default.
const START_GRACE_S: u64 = 120;

/// Creates, checks or deletes the Pod. Returns `None` if the schedule is suspended or not continuous, and has no Pod.
pub(super) async fn reconcile(
    backups: &Backups,
    schedule: &ConclaveBackupSchedule,
) -> Result<Option<Report>, ReconcileError> {
    let namespace = schedule.namespace().unwrap_or_default();
    let cluster = backups.cluster(&namespace, &schedule.spec.cluster).await;
    // `None` if the schedule should have no Pod.
    let intervals = if schedule.spec.suspend { None } else { schedule.spec.continuous };

    // The operator's Pod has the annotation `APPLIED`, with the hash of the manifest that it was created from.
    let api: Api<Pod> = Api::namespaced(backups.client.clone(), &namespace);
    let pods = api.list(&ListParams::default().labels(&format!("{SCHEDULE}={}", schedule.name_any()))).await?.items;
    let existing = pods.iter().find(|pod| pod.annotations().contains_key(APPLIED));
    let Some(pod) = existing else {
        let Some(intervals) = intervals else { return Ok(None) };
        return create_pod(backups, schedule, cluster.as_ref(), intervals).await.map(Some);
    };

    if let Some(intervals) = intervals
        && let Some(cluster) = &cluster
        && Pause::of(cluster, /* is_harmless */ false).is_none()
        && is_usable(pod, &manifest::continuous(cluster, schedule, intervals))
    {
        if is_ready(pod) {
            return Ok(Some(report_running(pod, intervals).await));
        }
        let cause = termination_messages(&pods).or_else(|| problem(pod));
        let message = cause.unwrap_or_else(|| "the backup Pod is starting".to_owned());
        return Ok(Some(report_not_storing(pod, "BackupFailing", message, now_s())));
    }

    // The Pod is unusable or no longer needed. Its UID keeps the deletion from hitting a successor of the same name.
    let same_pod = Preconditions { uid: pod.uid(), resource_version: None };
    api.delete(&pod.name_any(), &DeleteParams::default().preconditions(same_pod)).await?;
    Ok(Some(report_pending("waiting for the old backup Pod to be deleted")))
}

/// Returns whether `pod` matches `desired`, has not ended and is not being deleted.
fn is_usable(pod: &Pod, desired: &Pod) -> bool {
    let is_current = desired.annotations().get(APPLIED) == pod.annotations().get(APPLIED);
    is_current && !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Creates the Pod if the cluster can serve it, and otherwise reports why not.
async fn create_pod(
    backups: &Backups,
    schedule: &ConclaveBackupSchedule,
    cluster: Option<&ConclaveCluster>,
    intervals: Continuous,
) -> Result<Report, ReconcileError> {
    let Some(cluster) = cluster else { return Ok(report_pending("the cluster does not exist")) };
    if let Some(pause) = Pause::of(cluster, /* is_harmless */ false) {
        return Ok(Report::paused(pause, RUNNING_POLL_S));
    }
    if !is_available(cluster) {
        return Ok(report_pending("waiting for the cluster to become available"));
    }

    let pod = manifest::continuous(cluster, schedule, intervals);
    let default_resources = schedule.spec.pod.resources.is_none();
    let created = backups
        .platform
        .create_pod(&backups.client, cluster, pod.clone(), default_resources, &PostParams::default())
        .await;
    check_name_conflict(&backups.client, &pod, SCHEDULE, created).await?;
    Ok(report_pending("the backup Pod is starting"))
}

fn is_available(cluster: &ConclaveCluster) -> bool {
    let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
    conditions.any(|condition| condition.type_ == "Available" && condition.status == "True")
}

fn report_pending(message: impl Into<String>) -> Report {
    Report::new(Readiness::Reconciling, "Pending", message, STARTING_POLL_S)
}

/// Reports a Pod that does not store the newest writes. `reason` applies once it has had time to start.
fn report_not_storing(pod: &Pod, reason: &'static str, message: String, now_s: u64) -> Report {
    let created_s = pod.metadata.creation_timestamp.as_ref().map_or(now_s, seconds);
    if now_s < created_s + START_GRACE_S {
        report_pending(message)
    } else {
        Report::new(Readiness::BackupsFail, reason, message, STARTING_POLL_S)
    }
}

/// Reports what a running Pod has stored. It keeps running while its increments fail, so its readiness is not enough.
async fn report_running(pod: &Pod, intervals: Continuous) -> Report {
    let overdue = |message| report_not_storing(pod, "BackupOverdue", message, now_s());
    let ready = |detail| {
        Report::new(Readiness::Ready, "Continuous", format!("Pod {} {detail}", pod.name_any()), RUNNING_POLL_S)
    };

    let Some(progress) = query_progress(pod).await else {
        // A Pod that has just started or restarted may not listen on its status port yet.
        if has_changed_recently(pod) {
            return overdue("the backup Pod is starting".to_owned());
        }
        return ready("is running, but does not report its progress");
    };

    let mut report = match progress.problem(intervals, now_s()) {
        Some(message) => overdue(message),
        None => ready("is storing increments").with_warning(progress.failed_prune()),
    };
    report.current_at = progress.current_at;
    report.restorable = progress.restorable;
    report
}

/// Asks the Pod's status port what it has stored. Returns `None` if the Pod has no address or does not respond.
async fn query_progress(pod: &Pod) -> Option<BackupProgress> {
    let ip: IpAddr = pod.status.as_ref()?.pod_ip.as_deref()?.parse().ok()?;
    BackupProgress::query(SocketAddr::new(ip, BACKUP_STATUS_PORT)).await
}

/// Returns whether a condition of the Pod, such as `Ready`, changed within the last [`STATUS_GRACE_S`].
fn has_changed_recently(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let mut changes = conditions.iter().filter_map(|condition| condition.last_transition_time.as_ref());
    changes.any(|changed| now_s() < seconds(changed) + STATUS_GRACE_S)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::time;

    #[test]
    fn a_pod_that_stores_nothing_holds_up_a_release_only_while_it_is_new() {
        let mut pod = Pod::default();
        pod.metadata.creation_timestamp = time(1_000);
        let state_at = |now_s| report_not_storing(&pod, "BackupFailing", "no such claim".to_owned(), now_s).state;

        assert!(matches!(state_at(1_119), Readiness::Reconciling));
        assert!(matches!(state_at(1_120), Readiness::BackupsFail));
    }
}
