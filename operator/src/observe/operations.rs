//! Converts one-off operations into planner input, and computes their status.
//!
//! A user creates a `ConclaveOperation`, for example to restart a member. Each reconciliation calls [`progress_of`],
//! which moves it from `Pending` to `Running` once it can start. [`requests`] then passes it to the planner as a
//! [`Request`], until `progress_of` sees its result.
//!
//! A quorum recovery differs: [`recovery`] passes it on while it is still pending, and the planner decides when it
//! starts. So it is with a restore (`restores`). CA rotations are handled in `certificates`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::{Objects, restores};
use crate::{
    manifest::{Names, serial_of},
    plan::{Cluster, Observed, Recovery, Request, RequestStatus, Serial, Stage, request_status},
    resource::{
        ConclaveCluster, ConclaveOperation, OperationStatus, Phase, RecoverQuorum, Task, Unreadable, read_uid, seconds,
    },
};

/// A request that cannot start within this time expires, because it may no longer be wanted.
const START_TIMEOUT_S: u64 = 3_600;
const EXPIRED: &str = "the operation could not start within an hour; create a new one if it is still needed";

/// Returns the newest recovery that has neither finished nor expired, or `None` if its survivor is not a member's name.
///
/// # Errors
/// Fails if its UID is invalid.
pub(super) fn recovery(
    cluster: &ConclaveCluster,
    operations: &[ConclaveOperation],
    now_s: u64,
) -> Result<Option<Recovery>, Unreadable> {
    let recoveries = operations.iter().filter_map(|operation| match &operation.spec.task {
        Task::RecoverQuorum(requested) => Some((operation, requested)),
        _ => None,
    });
    // A recovery that has started never expires.
    let is_open = |operation: &ConclaveOperation| match phase(operation) {
        Phase::Pending => !is_expired(&operation.metadata, now_s),
        phase => !phase.is_finished(),
    };

    let newest = recoveries
        .filter(|(operation, _)| is_open(operation))
        .max_by_key(|(operation, _)| created_s(&operation.metadata));
    let Some((operation, requested)) = newest else { return Ok(None) };
    let Some(survivor) = Names::of(cluster).member_called(&requested.survivor) else { return Ok(None) };
    let request = read_uid(operation.metadata.uid.as_deref().unwrap_or_default())?;
    Ok(Some(Recovery { request, survivor }))
}

/// Returns the running requests other than recoveries, oldest first.
pub(super) fn requests(objects: &Objects) -> Vec<Request> {
    let mut started: Vec<_> =
        objects.operations.iter().filter(|operation| phase(operation) == Phase::Running).collect();
    started.sort_by_key(|operation| (created_s(&operation.metadata), operation.name_any()));
    // A running compaction has its revision in its status, so the default of 0 is not used.
    started.into_iter().filter_map(|operation| request(operation, objects, 0)).collect()
}

/// Converts an operation, or returns `None` if it is handled elsewhere or names no valid member. A compaction uses
/// `default_revision` if neither its status nor its spec has one.
fn request(operation: &ConclaveOperation, objects: &Objects, default_revision: i64) -> Option<Request> {
    let names = Names::of(&objects.cluster);
    match &operation.spec.task {
        Task::RecoverQuorum(_) | Task::Restore(_) | Task::RotateAuthority(_) => None,
        Task::MoveLeader(requested) => names.member_called(&requested.to).map(Request::Lead),
        Task::Replace(requested) => names.member_called(&requested.member).map(Request::Replace),
        Task::Restart(requested) => {
            let is_selected = |name: &str| requested.member.as_ref().is_none_or(|member| member == name);
            // A Pod that is newer than the request counts as restarted, so the set shrinks until it is empty.
            let predates_request = |meta: &ObjectMeta| created_s(meta) <= created_s(&operation.metadata);
            let old = objects.pods.iter().filter(|pod| is_selected(&pod.name_any()) && predates_request(&pod.metadata));
            Some(Request::Restart(old.filter_map(|pod| serial_of(&pod.metadata)).collect()))
        }
        Task::Compact(requested) => {
            let recorded = operation.status.as_ref().and_then(|status| status.revision);
            Some(Request::Compact(recorded.or(requested.revision).unwrap_or(default_revision)))
        }
    }
}

pub(super) fn phase(operation: &ConclaveOperation) -> Phase {
    operation.status.as_ref().map_or(Phase::Pending, |status| status.phase)
}

pub(super) fn created_s(meta: &ObjectMeta) -> u64 {
    meta.creation_timestamp.as_ref().map_or(0, seconds)
}

fn is_expired(meta: &ObjectMeta, now_s: u64) -> bool {
    now_s.saturating_sub(created_s(meta)) > START_TIMEOUT_S
}

/// Returns whether a finished operation has outlived its TTL.
#[must_use]
pub fn has_outlived_ttl(operation: &ConclaveOperation, now_s: u64) -> bool {
    let finished = operation.status.as_ref().and_then(|status| status.finished_at.as_ref());
    let ttl_s = operation.spec.ttl_seconds_after_finished;
    let (Some(finished), Some(ttl_s)) = (finished, ttl_s) else { return false };
    now_s >= seconds(finished) + u64::from(ttl_s.unsigned_abs())
}

/// Computes an operation's status from an observation of its cluster.
///
/// # Errors
/// Fails if its UID is invalid.
pub fn progress_of(
    operation: &ConclaveOperation,
    objects: &Objects,
    observed: &Observed,
) -> Result<OperationStatus, Unreadable> {
    let newest_revision = observed.member_list().map_or(0, |member_list| member_list.revision);
    let request = request(operation, objects, newest_revision);
    let (phase, message) = match &operation.spec.task {
        Task::RecoverQuorum(requested) => recovery_phase(operation, requested, &objects.cluster, observed)?,
        Task::Restore(task) => return restores::progress_of(operation, task, objects, observed),
        _ => request_phase(operation, request.as_ref(), &objects.cluster, observed),
    };

    // Record a compaction's revision when it starts, so that its target does not move with later writes.
    let revision = match request {
        Some(Request::Compact(revision)) if phase != Phase::Pending => Some(revision),
        _ => None,
    };
    Ok(OperationStatus { revision, ..OperationStatus::at(observed.now_s, phase, message) })
}

/// Returns the phase and message of a quorum recovery. In a [`Recovery`], `request` is the UID of its operation.
fn recovery_phase(
    operation: &ConclaveOperation,
    requested: &RecoverQuorum,
    cluster: &ConclaveCluster,
    observed: &Observed,
) -> Result<(Phase, String), Unreadable> {
    let request = read_uid(operation.metadata.uid.as_deref().unwrap_or_default())?;
    let reported = |phase, message: &str| (phase, message.to_owned());
    if observed.status.recovered == Some(request) {
        return Ok(reported(Phase::Succeeded, "the cluster is recovered; new members are joining it"));
    }
    if let Stage::Recovering { recovery, .. } = observed.status.stage
        && recovery.request == request
    {
        return Ok(reported(Phase::Running, "recovering the cluster from the survivor"));
    }

    // The member list is known only if a leader responded.
    let has_leader = observed.member_list().is_some();
    Ok(if Names::of(cluster).member_called(&requested.survivor).is_none() {
        reported(Phase::Rejected, "the survivor is not a member of this cluster; use the name of its Pod")
    } else if has_leader {
        reported(Phase::Rejected, "the cluster has a quorum, so there is nothing to recover")
    } else if let Cluster::Unverified { cause, .. } | Cluster::Unreachable { cause, .. } = &observed.cluster {
        (Phase::Rejected, format!("the cluster may have a quorum: {cause}"))
    } else if is_expired(&operation.metadata, observed.now_s) {
        reported(Phase::Rejected, EXPIRED)
    } else if observed.desired.recovery.is_some_and(|desired| desired.request != request) {
        reported(Phase::Rejected, "superseded by a newer recovery")
    } else {
        reported(Phase::Pending, "waiting until the cluster has had no leader for `repair.silentSeconds`")
    })
}

fn request_phase(
    operation: &ConclaveOperation,
    request: Option<&Request>,
    cluster: &ConclaveCluster,
    observed: &Observed,
) -> (Phase, String) {
    let Some(request) = request else {
        let message = "no such member in this cluster; use the name of its Pod";
        return (Phase::Rejected, message.to_owned());
    };
    let started = phase(operation) == Phase::Running;
    match request_status(observed, request, started) {
        RequestStatus::Waits(_) if is_expired(&operation.metadata, observed.now_s) => {
            (Phase::Rejected, EXPIRED.to_owned())
        }
        RequestStatus::Waits(description) => (Phase::Pending, format!("waiting for {description}")),
        RequestStatus::Rejected(reason) => (Phase::Rejected, reason),
        RequestStatus::Runs => (Phase::Running, request.to_string()),
        RequestStatus::Done => match absent_after_restart(operation, cluster, observed) {
            None => (Phase::Succeeded, "done".to_owned()),
            Some(serial) if is_expired(&operation.metadata, observed.now_s) => {
                (Phase::Rejected, format!("{serial} was restarted, but has not rejoined"))
            }
            Some(serial) => (Phase::Running, format!("waiting for {serial} to rejoin")),
        },
    }
}

/// Returns a member that the operation restarted, and that is unreachable. The planner stops waiting for such a member
/// so that it can repair the cluster, but the restart has not succeeded.
fn absent_after_restart(
    operation: &ConclaveOperation,
    cluster: &ConclaveCluster,
    observed: &Observed,
) -> Option<Serial> {
    let Task::Restart(requested) = &operation.spec.task else { return None };
    let selected = requested.member.as_ref().and_then(|name| Names::of(cluster).member_called(name));
    let absent = observed.member_list()?.members.values().filter(|member| member.started && !member.is_reachable());
    absent.filter_map(|member| member.serial).find(|serial| selected.is_none_or(|selected| selected == *serial))
}
