//! Converts restore operations into planner input, judges the restored data, and computes the operations' status.
//!
//! The *seed* is the first member of the restored cluster. Its first Pod restores the backup, and leaves a
//! [`RestoreReport`] in its termination message.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde::Deserialize;

use super::{
    Objects,
    operations::{created_s, phase},
};
use crate::{
    certificates::login_name,
    manifest::{REPORTS_RESTORES_SINCE, last_end, serial_of},
    plan::{ClusterId, Observed, Plan, PodState, RestorePhase, RestoreRequest, Restoring, Serial, Stage, plan},
    report::{problem, termination_messages},
    resource::{
        APPROVED, Auth, ConclaveCluster, ConclaveOperation, OperationStatus, Phase, PreparedRestore, RestoreTask,
        RestoredBackup, Task, Unreadable, read_id, read_uid, seconds,
    },
};

/// The old cluster writes fewer revisions than this between the last check and its stop.
const REVISION_MARGIN: i64 = 100_000;
/// A suggested `bumpRevision` leaves this many revisions for the time until the next attempt.
const SUGGESTED_MARGIN: i64 = 1_000_000_000;

/// The output of `conclavectl backup restore --report`.
#[derive(Deserialize)]
pub(crate) struct RestoreReport {
    #[serde(flatten)]
    pub(crate) backup: RestoredBackup,
    /// The new cluster starts at this revision or above it.
    first_revision: i64,
    bumps_to_clock: bool,
    auth_enabled: bool,
    root_users: Vec<String>,
}

impl RestoreReport {
    /// Returns the report in the seed's Pod, if it has one.
    pub(crate) fn of(objects: &Objects, seed: Serial) -> Option<Self> {
        let status = pod_of(objects, seed)?.status.as_ref()?;
        let containers = [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten();
        containers.filter_map(last_end).find_map(|end| serde_json::from_str(end.message.as_deref()?).ok())
    }
}

fn pod_of(objects: &Objects, seed: Serial) -> Option<&Pod> {
    objects.pods.iter().find(|pod| serial_of(&pod.metadata) == Some(seed))
}

fn uid_of(operation: &ConclaveOperation) -> Result<u128, Unreadable> {
    read_uid(operation.metadata.uid.as_deref().unwrap_or_default())
}

fn restores(objects: &Objects) -> impl Iterator<Item = (&ConclaveOperation, &RestoreTask)> {
    objects.operations.iter().filter_map(|operation| match &operation.spec.task {
        Task::Restore(task) => Some((operation, task.as_ref())),
        _ => None,
    })
}

/// Returns the task of the restore operation with this UID.
pub(crate) fn restore_task(objects: &Objects, request: u128) -> Option<&RestoreTask> {
    restores(objects).find(|(operation, _)| uid_of(operation) == Ok(request)).map(|(_, task)| task)
}

/// Returns the restore in progress, if it is this operation's.
fn restoring_for(operation: &ConclaveOperation, observed: &Observed) -> Option<Restoring> {
    let Stage::Restoring(restoring) = observed.status.stage else { return None };
    (uid_of(operation) == Ok(restoring.request)).then_some(restoring)
}

/// Returns the newest restore that may begin, or that has begun and can still be cancelled.
///
/// # Errors
/// Fails if its UID or the cluster ID in it is invalid.
pub(super) fn request(objects: &Objects, observed: &Observed) -> Result<Option<RestoreRequest>, Unreadable> {
    let is_open = |&(operation, task): &(&ConclaveOperation, &RestoreTask)| match restoring_for(operation, observed) {
        Some(restoring) => restoring.phase.can_be_cancelled() && !phase(operation).is_finished(),
        None => phase(operation) == Phase::Pending && refusal(task, &objects.cluster, observed).is_none(),
    };
    let newest = restores(objects)
        .filter(is_open)
        .max_by_key(|(operation, _)| (created_s(&operation.metadata), operation.name_any()));
    let Some((operation, task)) = newest else { return Ok(None) };

    let restoring = restoring_for(operation, observed);
    Ok(Some(RestoreRequest {
        request: uid_of(operation)?,
        replaces: ClusterId(read_id(&task.replaces)?),
        min_wait_s: task.wait_seconds.map(|seconds| seconds.unsigned_abs().into()),
        // The caller asks the leader if the planner needs it.
        lock_ttl_s: None,
        is_approved: !task.needs_approval || operation.annotations().get(APPROVED).is_some_and(|value| value == "true"),
        objection: restoring.and_then(|restoring| objection(task, objects, observed, restoring.seed)),
    }))
}

/// Returns why a restore may not begin.
fn refusal(task: &RestoreTask, cluster: &ConclaveCluster, observed: &Observed) -> Option<String> {
    let current = match observed.status.stage {
        Stage::New | Stage::Bootstrapping { .. } => None,
        Stage::Running { cluster: id, .. }
        | Stage::Recovering { lost: id, .. }
        | Stage::Restoring(Restoring { old: id, .. }) => Some(id),
    };
    if let Some(ClusterId(id)) = current
        && read_id(&task.replaces) != Ok(id)
    {
        return Some(format!("`replaces` is {}, but the cluster's ID is {id:x}", task.replaces));
    }
    if observed.now_s > seconds(&task.not_after) {
        return Some("the restore did not begin before `notAfter`".to_owned());
    }
    if cluster.may_run_version_before(REPORTS_RESTORES_SINCE) {
        return Some(format!(
            "a restore in place needs members of version {REPORTS_RESTORES_SINCE} or later, and these have {}; upgrade \
             them first, or restore into a new cluster with `bootstrap`",
            cluster.oldest_version()
        ));
    }

    let has_own_timeout = cluster.spec.zookeeper.enabled
        && cluster.spec.server.extra_args.iter().any(|flag| flag.starts_with("--zookeeper-max-session-timeout"));
    (has_own_timeout && task.wait_seconds.is_none())
        .then(|| "set `waitSeconds` to the longest session timeout of a ZooKeeper client".to_owned())
}

/// Returns why the seed's Pod has failed, or why the data that it has restored must not serve.
fn objection(task: &RestoreTask, objects: &Objects, observed: &Observed, seed: Serial) -> Option<String> {
    let pod = pod_of(objects, seed)?;
    match observed.pods.get(&seed)?.state {
        PodState::Rejected | PodState::Ended { .. } => {
            termination_messages(std::slice::from_ref(pod)).or_else(|| problem(pod))
        }
        PodState::Done => match RestoreReport::of(objects, seed) {
            Some(report) => {
                auth_objection(&report, objects, observed.now_s).or_else(|| revision_objection(&report, task, observed))
            }
            None => Some(format!("Pod {} has left no report of its restore", pod.name_any())),
        },
        PodState::Waiting | PodState::Running | PodState::Leaving => None,
    }
}

/// Objects to data that would lock the operator out, or admit clients that the cluster now refuses.
fn auth_objection(report: &RestoreReport, objects: &Objects, now_s: u64) -> Option<String> {
    let cluster = &objects.cluster;
    if !report.auth_enabled {
        // With `auth: Enabled`, the members keep clients out until the operator has turned authentication on.
        // A recovery clears `auth_enabled`, but the other field is set for as long as authentication was last seen on.
        let is_on = cluster
            .status
            .as_ref()
            .is_some_and(|status| status.auth_enabled == Some(true) || status.auth_enabled_by_operator.is_some());
        return (is_on && cluster.spec.auth != Auth::Enabled).then(|| {
            "the backup has authentication off, so the restore would open the cluster; set `auth` to Enabled, or turn \
             authentication off first"
                .to_owned()
        });
    }

    match login_name(objects, now_s) {
        Some(name) if report.root_users.contains(&name) => None,
        Some(name) => Some(format!(
            "the backup has authentication on, and the operator's certificate names {name:?}, which does not have the \
             root role there"
        )),
        None => Some(
            "the backup has authentication on, and the operator cannot log in without TLS; restore it into a new \
             cluster with TLS"
                .to_owned(),
        ),
    }
}

/// Objects if revisions, which clients use as fencing tokens, could fall.
fn revision_objection(report: &RestoreReport, task: &RestoreTask, observed: &Observed) -> Option<String> {
    let first = report.first_revision;
    let Some(reached) = observed.member_list().map(|member_list| member_list.revision) else {
        return (!report.bumps_to_clock && task.bump_revision.is_none()).then(|| {
            format!(
                "the restored cluster would start at revision {first}, and no leader can confirm that fencing tokens \
                 rise; set `bumpRevision` above the highest revision that clients have seen"
            )
        });
    };

    let suggested = reached.saturating_sub(report.backup.revision).max(0).saturating_add(SUGGESTED_MARGIN);
    (first < reached.saturating_add(REVISION_MARGIN)).then(|| {
        format!(
            "the restored cluster would start at revision {first}, but this one has reached {reached}, so fencing \
             tokens could fall; set `bumpRevision` to {suggested}"
        )
    })
}

/// Computes the status of a restore operation.
///
/// # Errors
/// Fails if its UID is invalid.
pub(super) fn progress_of(
    operation: &ConclaveOperation,
    task: &RestoreTask,
    objects: &Objects,
    observed: &Observed,
) -> Result<OperationStatus, Unreadable> {
    let request = uid_of(operation)?;
    let cluster_status = objects.cluster.status.as_ref();
    let result = observed.status.last_restore.as_ref().filter(|result| result.request == request);
    let restoring = restoring_for(operation, observed);

    let (phase, message) = match (result.map(|result| &result.failure), restoring) {
        (Some(Some(failure)), _) => (Phase::Rejected, format!("nothing was restored: {failure}")),
        (Some(None), _) => {
            let backup = cluster_status.and_then(|status| status.restored_backup.as_ref());
            (
                Phase::Succeeded,
                format!("restored {}", backup.map_or_else(|| "a backup".to_owned(), ToString::to_string)),
            )
        }
        (None, Some(restoring)) => (Phase::Running, describe(objects, observed, restoring.seed)),
        (None, None) => phase_outside_stage(operation, request, task, &objects.cluster, observed),
    };

    let prepared = restoring.filter(|restoring| restoring.phase != RestorePhase::Preparing).and_then(|restoring| {
        let backup = cluster_status?.prepared_backup.clone()?;
        Some(PreparedRestore { backup, wait_seconds: i64::try_from(restoring.wait_s).ok()? })
    });
    let restore = prepared.or_else(|| operation.status.as_ref()?.restore.clone());
    Ok(OperationStatus { restore, ..OperationStatus::at(observed.now_s, phase, message) })
}

/// Describes the work of a running restore.
fn describe(objects: &Objects, observed: &Observed, seed: Serial) -> String {
    let is_waiting = observed.pods.get(&seed).is_some_and(|pod| pod.state == PodState::Waiting);
    let cause = pod_of(objects, seed).filter(|_| is_waiting).and_then(problem);
    match (plan(observed), cause) {
        (Plan::Act(act), _) => act.reason,
        (Plan::Wait(event), Some(cause)) if cause.contains("anti-affinity") => format!(
            "waiting for {event}: {cause}; add a node, or let `pod.affinity` select the label conclave.dev/serves, which \
             this Pod lacks"
        ),
        (Plan::Wait(event), Some(cause)) => format!("waiting for {event}: {cause}"),
        (Plan::Wait(event), None) => format!("waiting for {event}"),
        (Plan::Blocked(blocked), _) => format!("{:?}: {}: {}", blocked.reason, blocked.message, blocked.remedy),
        (Plan::Settled, _) => "waiting for the cluster to be woken".to_owned(),
    }
}

/// Returns the phase and message of a restore of which the cluster's status has no record.
fn phase_outside_stage(
    operation: &ConclaveOperation,
    request: u128,
    task: &RestoreTask,
    cluster: &ConclaveCluster,
    observed: &Observed,
) -> (Phase, String) {
    if phase(operation) == Phase::Running {
        let message = "the restore was interrupted, because the cluster lost its status or a newer restore took over";
        return (Phase::Rejected, message.to_owned());
    }
    if let Some(reason) = refusal(task, cluster, observed) {
        return (Phase::Rejected, reason);
    }
    if observed.desired.restore.as_ref().is_some_and(|newest| newest.request != request) {
        return (Phase::Rejected, "superseded by a newer restore".to_owned());
    }

    let event = match observed.status.stage {
        _ if cluster.spec.paused || cluster.spec.hibernate => "the cluster to be resumed; it is paused or hibernated",
        Stage::New | Stage::Bootstrapping { .. } => "the cluster to be bootstrapped",
        Stage::Recovering { .. } => "the quorum recovery to end",
        Stage::Restoring(_) => "another restore to end",
        Stage::Running { .. } => "the restore to begin",
    };
    (Phase::Pending, format!("waiting for {event}"))
}
