//! Decides a backup's next action from the state of its Pod.
//!
//! Each attempt is one Pod. Its `STORE` container takes the backup and leaves the manifest in its termination message.
//! If the backup has retention rules, a `PRUNE` container then deletes older backups.

use k8s_openapi::{
    api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;
use serde::Deserialize;

use super::Pause;
use crate::{
    manifest::{MAX_DURATION_S, PRUNE, STORE, attempt_of, is_terminal, last_end},
    report::problem,
    resource::{BackupPhase, BackupStatus, ConclaveBackup, ConclaveCluster, seconds},
};

const MAX_ATTEMPTS: i32 = 5;
/// Initial retry delay, multiplied by four after each failure.
const FIRST_PAUSE_S: u64 = 15;
/// A Pod that has been terminating for longer is assumed to be on a lost node.
const TERMINATION_TIMEOUT_S: u64 = 300;
/// Time for a Pod to be scheduled, mount its volumes and pull its image.
const START_TIMEOUT_S: u64 = 600;
/// Poll interval while the cluster is missing, or its backups are paused.
const CLUSTER_POLL_S: u64 = 30;
/// A failure time so early that every retry delay has passed.
const LONG_AGO_S: u64 = 0;
/// Label that Velero puts on every object that it restores.
const RESTORED_BY_VELERO: &str = "velero.io/restore-name";

/// The decision for one backup.
#[derive(Clone, Debug, PartialEq)]
pub struct Next {
    /// Must be written before the action is taken. Until then, only the Pod holds the attempt's number and result, and
    /// `DeletePod` would lose them.
    pub status: BackupStatus,
    pub action: BackupAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupAction {
    /// Wait for the next change.
    Idle,
    Requeue {
        after_s: u64,
    },
    CreatePod {
        attempt: i32,
    },
    DeletePod,
}

/// Returns the next status and action. `pod` is the backup's Pod.
#[must_use]
pub fn next(backup: &ConclaveBackup, cluster: Option<&ConclaveCluster>, pod: Option<&Pod>, now_s: u64) -> Next {
    let mut old = backup.status.clone().unwrap_or_default();
    // An attempt counts once its Pod exists, and the Pod has the number in a label.
    old.attempts = pod.and_then(attempt_of).unwrap_or(old.attempts);

    let Some(pod) = pod else { return without_pod(backup, cluster, old) };
    if let Some(deleted) = &pod.metadata.deletion_timestamp {
        let is_stuck = now_s > seconds(deleted) + TERMINATION_TIMEOUT_S;
        if is_stuck {
            return without_pod(backup, cluster, old);
        }
        return Next { status: old, action: BackupAction::Requeue { after_s: TERMINATION_TIMEOUT_S } };
    }
    if old.phase.is_finished() {
        return Next { status: old, action: BackupAction::DeletePod };
    }
    follow_attempt(BackupStatus { phase: BackupPhase::Running, ..old }, pod, now_s)
}

/// Judges the current attempt by the container that stores the backup.
fn follow_attempt(old: BackupStatus, pod: &Pod, now_s: u64) -> Next {
    let (limit_s, verb) =
        if has_started(pod) { (MAX_DURATION_S.unsigned_abs(), "finish") } else { (START_TIMEOUT_S, "start") };
    // Kubernetes enforces its own deadline only on a node that responds.
    let deadline_s = pod.metadata.creation_timestamp.as_ref().map_or(now_s, seconds) + limit_s;
    let until_deadline = BackupAction::Requeue { after_s: deadline_s.saturating_sub(now_s) };

    match termination(pod, STORE) {
        Some(end) if end.exit_code == 0 => {
            let manifest = end.message.as_deref().unwrap_or_default();
            match with_manifest(&old, manifest) {
                Ok(status) if has_nothing_left_to_do(pod) || now_s >= deadline_s => {
                    succeeded(status, prune_failure(pod))
                }
                // The backup is stored. Record that, and wait for pruning to end.
                Ok(status) => Next { status, action: until_deadline },
                Err(error) => {
                    let reason = format!("cannot parse the backup manifest from conclavectl ({error}): {manifest}");
                    retry_or_abandon(old, &reason, ended_s(end), now_s)
                }
            }
        }
        Some(end) => retry_or_abandon(old, &termination_message(end), ended_s(end), now_s),
        // The Pod was evicted or timed out, so retry without further delay.
        None if is_terminal(pod) => retry_or_abandon(old, why_terminated(pod), LONG_AGO_S, now_s),
        None if now_s >= deadline_s => {
            let cause = problem(pod).map_or_else(String::new, |problem| format!(": {problem}"));
            retry_or_abandon(old, &format!("its Pod did not {verb} within {limit_s} s{cause}"), LONG_AGO_S, now_s)
        }
        None => {
            let message = problem(pod).unwrap_or_default();
            Next { status: BackupStatus { message, ..old }, action: until_deadline }
        }
    }
}

/// Handles a failed attempt. Its Pod is kept during the retry delay, because deleting it starts the next attempt.
fn retry_or_abandon(old: BackupStatus, reason: &str, failed_s: u64, now_s: u64) -> Next {
    if old.attempts >= MAX_ATTEMPTS {
        return Next { status: abandoned(&old, reason), action: BackupAction::DeletePod };
    }

    let earlier_failures = old.attempts.max(1).unsigned_abs() - 1;
    let pause_s = FIRST_PAUSE_S * 4_u64.pow(earlier_failures);
    let action = match (failed_s + pause_s).saturating_sub(now_s) {
        0 => BackupAction::DeletePod,
        after_s => BackupAction::Requeue { after_s },
    };
    let message = format!("attempt {} of {MAX_ATTEMPTS} failed: {reason}", old.attempts);
    Next { status: BackupStatus { message, ..old }, action }
}

/// Returns the status of a backup whose Pod the API server rejects. Without a Pod no attempt is counted, so the backup
/// fails once it is as old as the start timeouts of all attempts together.
#[must_use]
pub fn after_pod_rejection(backup: &ConclaveBackup, status: BackupStatus, now_s: u64) -> BackupStatus {
    let created_s = backup.metadata.creation_timestamp.as_ref().map_or(now_s, seconds);
    if now_s < created_s + START_TIMEOUT_S * u64::from(MAX_ATTEMPTS.unsigned_abs()) {
        return status;
    }
    BackupStatus { phase: BackupPhase::Failed, ..status }
}

/// Returns whether pruning has ended or was not requested. The phase is not enough, because an injected sidecar keeps it
/// at `Running`.
fn has_nothing_left_to_do(pod: &Pod) -> bool {
    !prunes(pod) || termination(pod, PRUNE).is_some() || is_terminal(pod)
}

fn prunes(pod: &Pod) -> bool {
    pod.spec.iter().flat_map(|spec| &spec.containers).any(|container| container.name == PRUNE)
}

/// Returns why a Pod that has stored its backup, and gets no more time, has not pruned as requested.
fn prune_failure(pod: &Pod) -> Option<String> {
    match termination(pod, PRUNE) {
        Some(end) => (end.exit_code != 0).then(|| termination_message(end)),
        None if !prunes(pod) => None,
        None if is_terminal(pod) => Some(why_terminated(pod).to_owned()),
        None => Some(format!("its Pod did not finish within {MAX_DURATION_S} s")),
    }
}

fn why_terminated(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.message.as_deref()).unwrap_or("its Pod was terminated")
}

fn has_started(pod: &Pod) -> bool {
    let state = container(pod, STORE).and_then(|store| store.state.as_ref());
    state.is_some_and(|state| state.running.is_some() || state.terminated.is_some())
}

fn without_pod(backup: &ConclaveBackup, cluster: Option<&ConclaveCluster>, old: BackupStatus) -> Next {
    if old.phase.is_finished() {
        return Next { status: old, action: BackupAction::Idle };
    }
    // `with_manifest` sets `name` once the backup is stored. So the Pod was deleted during pruning.
    if old.name.is_some() {
        return succeeded(old, Some("its Pod was deleted before it reported a result".to_owned()));
    }
    // Velero restores a resource without its status. Repeating every old backup would prune the real ones.
    if old.attempts == 0 && backup.labels().contains_key(RESTORED_BY_VELERO) {
        let message = "this resource was restored by Velero, and is not run again".to_owned();
        return Next {
            status: BackupStatus { phase: BackupPhase::Failed, message, ..old },
            action: BackupAction::Idle,
        };
    }
    if old.attempts >= MAX_ATTEMPTS {
        let status = abandoned(&old, "its Pod was deleted");
        return Next { status, action: BackupAction::Idle };
    }

    let reason = match cluster.map(|cluster| Pause::of(cluster, /* is_harmless */ backup.spec.keep.is_none())) {
        None => format!("there is no ConclaveCluster {} in this namespace", backup.spec.cluster),
        Some(Some(pause)) => pause.message().to_owned(),
        Some(None) => return Next { action: BackupAction::CreatePod { attempt: old.attempts + 1 }, status: old },
    };
    Next { status: BackupStatus { message: reason, ..old }, action: BackupAction::Requeue { after_s: CLUSTER_POLL_S } }
}

fn abandoned(old: &BackupStatus, reason: &str) -> BackupStatus {
    let message = format!("gave up after {} attempts: {reason}", old.attempts);
    BackupStatus { phase: BackupPhase::Failed, message, ..old.clone() }
}

/// The backup is stored, so a failure to prune shows only in the message.
fn succeeded(status: BackupStatus, prune_failure: Option<String>) -> Next {
    let message = prune_failure.map_or_else(String::new, |cause| format!("cannot prune older backups: {cause}"));
    Next { status: BackupStatus { phase: BackupPhase::Succeeded, message, ..status }, action: BackupAction::DeletePod }
}

/// The relevant fields of the manifest that conclavectl reports.
#[derive(Deserialize)]
struct Manifest {
    name: String,
    created: Time,
    revision: i64,
    index: Option<i64>,
    keys: Option<i64>,
    znodes: Option<i64>,
    archive: SnapshotInfo,
}

#[derive(Deserialize)]
struct SnapshotInfo {
    bytes: i64,
}

/// Copies the description of a stored backup into the status.
fn with_manifest(old: &BackupStatus, json: &str) -> serde_json::Result<BackupStatus> {
    let Manifest { name, created, revision, index, keys, znodes, archive } = serde_json::from_str(json)?;
    Ok(BackupStatus {
        name: Some(name),
        revision: Some(revision),
        index,
        keys,
        znodes,
        bytes: Some(archive.bytes),
        taken: Some(created),
        message: String::new(),
        ..old.clone()
    })
}

fn termination<'p>(pod: &'p Pod, name: &str) -> Option<&'p ContainerStateTerminated> {
    last_end(container(pod, name)?)
}

fn container<'p>(pod: &'p Pod, name: &str) -> Option<&'p ContainerStatus> {
    let status = pod.status.as_ref()?;
    let mut all = [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten();
    all.find(|container| container.name == name)
}

fn ended_s(end: &ContainerStateTerminated) -> u64 {
    end.finished_at.as_ref().map_or(LONG_AGO_S, seconds)
}

/// Returns the termination message on one line.
fn termination_message(end: &ContainerStateTerminated) -> String {
    let words: Vec<_> = end.message.iter().flat_map(|message| message.split_whitespace()).collect();
    if words.is_empty() { format!("exit code {}", end.exit_code) } else { words.join(" ") }
}
