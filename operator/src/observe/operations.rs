//! Converts one-off operations into planner input, and computes their status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::Objects;
use crate::{
    manifest::{Names, serial_of},
    plan::{Answer, Observed, Recovery, Request, Stage, answer},
    resource::{
        ConclaveCluster, ConclaveOperation, OperationStatus, Phase, RecoverQuorum, Task, Unreadable, read_uid, seconds,
    },
};

/// A request that cannot start within this time expires, because it may no longer be wanted.
const HOLDS_S: u64 = 3_600;

/// Returns the newest recovery request that is still valid.
///
/// # Errors
/// Fails if its UID is invalid.
pub(super) fn recovery(
    cluster: &ConclaveCluster,
    operations: &[ConclaveOperation],
    now_s: u64,
) -> Result<Option<Recovery>, Unreadable> {
    let recoveries = operations.iter().filter_map(|one| match &one.spec.task {
        Task::RecoverQuorum(asked) => Some((one, asked)),
        _ => None,
    });
    // A recovery that has started never expires.
    let is_open = |one: &ConclaveOperation| match phase(one) {
        Phase::Pending => !is_old(&one.metadata, now_s),
        phase => !phase.is_over(),
    };
    let newest = recoveries.filter(|(one, _)| is_open(one)).max_by_key(|(one, _)| made_s(&one.metadata));
    let Some((operation, asked)) = newest else { return Ok(None) };
    let Some(survivor) = Names::of(cluster).member_called(&asked.survivor) else { return Ok(None) };
    let request = read_uid(operation.metadata.uid.as_deref().unwrap_or_default())?;
    Ok(Some(Recovery { request, survivor }))
}

/// Returns the running requests other than recoveries, oldest first.
pub(super) fn requests(objects: &Objects) -> Vec<Request> {
    let mut begun: Vec<_> = objects.operations.iter().filter(|one| phase(one) == Phase::Running).collect();
    begun.sort_by_key(|one| (made_s(&one.metadata), one.name_any()));
    begun.into_iter().filter_map(|one| request(one, objects, 0)).collect()
}

/// Converts an operation, or returns `None` if it is handled elsewhere or names no valid member. `newest` is the
/// default compaction revision, used until one is recorded.
fn request(operation: &ConclaveOperation, objects: &Objects, newest: i64) -> Option<Request> {
    let names = Names::of(&objects.cluster);
    match &operation.spec.task {
        Task::RecoverQuorum(_) | Task::RotateAuthority(_) => None,
        Task::MoveLeader(asked) => names.member_called(&asked.to).map(Request::Lead),
        Task::Replace(asked) => names.member_called(&asked.member).map(Request::Replace),
        Task::Restart(asked) => {
            let is_meant = |name: &str| asked.member.as_ref().is_none_or(|member| member == name);
            let was_there = |meta: &ObjectMeta| made_s(meta) <= made_s(&operation.metadata);
            let old = objects.pods.iter().filter(|pod| is_meant(&pod.name_any()) && was_there(&pod.metadata));
            Some(Request::Restart(old.filter_map(|pod| serial_of(&pod.metadata)).collect()))
        }
        Task::Compact(asked) => {
            let noted = operation.status.as_ref().and_then(|status| status.revision);
            Some(Request::Compact(noted.or(asked.revision).unwrap_or(newest)))
        }
    }
}

fn phase(operation: &ConclaveOperation) -> Phase {
    operation.status.as_ref().map_or(Phase::Pending, |status| status.phase)
}

fn made_s(meta: &ObjectMeta) -> u64 {
    meta.creation_timestamp.as_ref().map_or(0, seconds)
}

fn is_old(meta: &ObjectMeta, now_s: u64) -> bool {
    now_s.saturating_sub(made_s(meta)) > HOLDS_S
}

/// Returns whether a finished operation has outlived its TTL.
#[must_use]
pub fn is_forgotten(operation: &ConclaveOperation, now_s: u64) -> bool {
    let finished = operation.status.as_ref().and_then(|status| status.finished_at.as_ref());
    let kept_s = operation.spec.ttl_seconds_after_finished;
    finished.zip(kept_s).is_some_and(|(at, kept_s)| now_s >= seconds(at) + u64::from(kept_s.unsigned_abs()))
}

/// Computes an operation's status from an observation of its cluster.
///
/// # Errors
/// Fails if its UID is invalid.
pub fn progress_of(
    operation: &ConclaveOperation,
    objects: &Objects,
    seen: &Observed,
) -> Result<OperationStatus, Unreadable> {
    let request = request(operation, objects, seen.roster().map_or(0, |roster| roster.revision));
    let (phase, message) = match &operation.spec.task {
        Task::RecoverQuorum(asked) => recovered(operation, asked, &objects.cluster, seen)?,
        _ => done(operation, request.as_ref(), seen),
    };
    let revision = match request {
        Some(Request::Compact(revision)) if phase != Phase::Pending => Some(revision),
        _ => None,
    };
    Ok(OperationStatus { revision, ..OperationStatus::at(seen.now_s, phase, message) })
}

fn recovered(
    operation: &ConclaveOperation,
    asked: &RecoverQuorum,
    cluster: &ConclaveCluster,
    seen: &Observed,
) -> Result<(Phase, String), Unreadable> {
    let request = read_uid(operation.metadata.uid.as_deref().unwrap_or_default())?;
    let told = |phase, message: &str| (phase, message.to_owned());
    if seen.status.recovered == Some(request) {
        return Ok(told(Phase::Succeeded, "the cluster is recovered; new members are joining it"));
    }
    if let Stage::Recovering { recovery, .. } = seen.status.stage
        && recovery.request == request
    {
        return Ok(told(Phase::Running, "recovering the cluster from the survivor"));
    }
    Ok(if Names::of(cluster).member_called(&asked.survivor).is_none() {
        told(Phase::Rejected, "the survivor is not a member of this cluster; use the name of its Pod")
    } else if seen.roster().is_some() {
        told(Phase::Rejected, "the cluster has a quorum, so there is nothing to recover")
    } else if is_old(&operation.metadata, seen.now_s) {
        told(Phase::Rejected, VOID)
    } else if seen.wanted.recovery.is_some_and(|wanted| wanted.request != request) {
        told(Phase::Rejected, "superseded by a newer recovery")
    } else {
        told(Phase::Pending, "waiting until the cluster has had no leader for `repair.silentSeconds`")
    })
}

const VOID: &str = "the operation could not start within an hour; create a new one if it is still needed";

fn done(operation: &ConclaveOperation, request: Option<&Request>, seen: &Observed) -> (Phase, String) {
    let Some(request) = request else {
        let who = "no such member in this cluster; use the name of its Pod";
        return (Phase::Rejected, who.to_owned());
    };
    match answer(seen, request, phase(operation) == Phase::Running) {
        Answer::Waits(_) if is_old(&operation.metadata, seen.now_s) => (Phase::Rejected, VOID.to_owned()),
        Answer::Waits(what) => (Phase::Pending, format!("waiting for {what}")),
        Answer::Refused(why) => (Phase::Rejected, why),
        Answer::Runs => (Phase::Running, request.to_string()),
        Answer::Done => (Phase::Succeeded, "done".to_owned()),
    }
}
