//! Keeps the Pod of a continuous backup running. Its name is fixed, so two never run at once.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, PostParams, Preconditions},
};

use super::{backups::Backups, error::ReconcileError, now_s, ownership::check_name_conflict, schedules::Report};
use crate::{
    backup::BackupProgress,
    manifest::{self, APPLIED, BACKUP_STATUS_PORT, SCHEDULE, is_terminal},
    report::{Readiness, is_ready, problem, termination_messages},
    resource::{ConclaveBackupSchedule, Continuous, seconds},
};

const STARTING_POLL_S: u64 = 3;
const RUNNING_POLL_S: u64 = 15;
/// After this time, a Pod whose status port does not respond is assumed to have an older image or to be firewalled.
const STATUS_GRACE_S: u64 = 30;
/// A Pod that stores nothing holds up a release for this long. Helm gives up after five minutes by default.
const START_GRACE_S: u64 = 120;

/// Returns None if the schedule is suspended or not continuous, and has no Pod left.
pub(super) async fn reconcile(
    backups: &Backups,
    schedule: &ConclaveBackupSchedule,
) -> Result<Option<Report>, ReconcileError> {
    let pending = |message: &str| Ok(Some(Report::new(Readiness::Reconciling, "Pending", message, STARTING_POLL_S)));
    let namespace = schedule.namespace().unwrap_or_default();
    let cluster = backups.cluster(&namespace, &schedule.spec.cluster).await;
    let intervals = schedule.spec.continuous.filter(|_| !schedule.spec.suspend);
    let awake = cluster.as_ref().filter(|cluster| !cluster.spec.hibernate);
    let desired = awake.zip(intervals).map(|(cluster, intervals)| manifest::continuous(cluster, schedule, intervals));

    let api: Api<Pod> = Api::namespaced(backups.client.clone(), &namespace);
    let pods = api.list(&ListParams::default().labels(&format!("{SCHEDULE}={}", schedule.name_any()))).await?.items;
    if let Some(pod) = pods.iter().find(|pod| pod.annotations().contains_key(APPLIED)) {
        let is_current =
            desired.is_some_and(|desired| desired.annotations().get(APPLIED) == pod.annotations().get(APPLIED));
        let usable = is_current && !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none();
        let Some(intervals) = intervals.filter(|_| usable) else {
            let same_pod = Preconditions { uid: pod.uid(), resource_version: None };
            api.delete(&pod.name_any(), &DeleteParams::default().preconditions(same_pod)).await?;
            return pending("waiting for the old backup Pod to be deleted");
        };
        if !is_ready(pod) {
            let cause = termination_messages(&pods).or_else(|| problem(pod));
            let message = cause.unwrap_or_else(|| "the backup Pod is starting".to_owned());
            return Ok(Some(report_not_storing(pod, "BackupFailing", message, now_s())));
        }
        return Ok(Some(report_running(pod, intervals).await));
    }

    // There is no Pod. Create one once the cluster can serve it.
    if intervals.is_none() {
        return Ok(None);
    }
    let Some(cluster) = &cluster else { return pending("the cluster does not exist") };
    let Some(pod) = desired else {
        return Ok(Some(Report::new(Readiness::Suspended, "Suspended", "the cluster is hibernated", RUNNING_POLL_S)));
    };
    let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
    if !conditions.any(|condition| condition.type_ == "Available" && condition.status == "True") {
        return pending("waiting for the cluster to become available");
    }

    let default_resources = schedule.spec.pod.resources.is_none();
    let created = backups
        .platform
        .create_pod(&backups.client, cluster, pod.clone(), default_resources, &PostParams::default())
        .await;
    check_name_conflict(&backups.client, &pod, SCHEDULE, created).await?;
    pending("the backup Pod is starting")
}

/// Reports a Pod that does not store the newest writes. `reason` applies once it has had time to start.
fn report_not_storing(pod: &Pod, reason: &'static str, message: String, now_s: u64) -> Report {
    let created_s = pod.metadata.creation_timestamp.as_ref().map_or(now_s, seconds);
    if now_s < created_s + START_GRACE_S {
        Report::new(Readiness::Reconciling, "Pending", message, STARTING_POLL_S)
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

    let status = pod.status.as_ref();
    let progress = match status.and_then(|status| status.pod_ip.as_deref()?.parse().ok()) {
        Some(ip) => BackupProgress::query(SocketAddr::new(ip, BACKUP_STATUS_PORT)).await,
        None => None,
    };
    let Some(progress) = progress else {
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let mut changes = conditions.iter().filter_map(|condition| condition.last_transition_time.as_ref());
        if changes.any(|changed| now_s() < seconds(changed) + STATUS_GRACE_S) {
            return overdue("the backup Pod is starting".to_owned());
        }
        return ready("is running, but does not report its progress");
    };

    let mut report = progress.problem(intervals, now_s()).map_or_else(|| ready("is storing increments"), overdue);
    report.current_at = progress.current_at;
    report.restorable = progress.restorable;
    report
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
