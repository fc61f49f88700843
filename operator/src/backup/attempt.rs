//! Decides a backup's next action from the state of its Pod.

use k8s_openapi::{
    api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use serde::Deserialize;

use crate::{
    manifest::{MAX_DURATION_S, PRUNE, STORE, attempt_of, is_terminal, last_end},
    report::problem,
    resource::{BackupPhase, BackupStatus, ConclaveBackup, ConclaveCluster, seconds},
};

const ATTEMPTS: i32 = 5;
/// Initial retry delay, multiplied by four after each failure.
const FIRST_PAUSE_S: u64 = 15;
/// A Pod that has been terminating for longer is assumed to be on a lost node.
const LEAVES_S: u64 = 300;
/// Time for a Pod to be scheduled, mount its volumes and pull its image.
const START_TIMEOUT_S: u64 = 600;
/// Poll interval while the cluster is missing or hibernated.
const WITHOUT_CLUSTER_S: u64 = 30;

#[derive(Clone, Debug, PartialEq)]
pub struct Next {
    /// Must be written before the action is taken.
    pub status: BackupStatus,
    pub act: BackupAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupAction {
    /// Wait for the next change.
    Idle,
    Requeue {
        after_s: u64,
    },
    MakePod {
        attempt: i32,
    },
    DeletePod,
}

/// Returns the next status and action. `pod` is the backup's Pod.
#[must_use]
pub fn next(backup: &ConclaveBackup, cluster: Option<&ConclaveCluster>, pod: Option<&Pod>, now_s: u64) -> Next {
    let mut old = backup.status.clone().unwrap_or_default();
    old.attempts = pod.and_then(attempt_of).unwrap_or(old.attempts);
    let leaves_s = |pod: &Pod| pod.metadata.deletion_timestamp.as_ref().map(seconds);
    let is_stuck = |pod: &&Pod| leaves_s(pod).is_some_and(|since_s| now_s > since_s + LEAVES_S);
    let Some(pod) = pod.filter(|pod| !is_stuck(pod)) else { return without_pod(backup, cluster, old) };
    if leaves_s(pod).is_some() {
        return Next { status: old, act: BackupAction::Requeue { after_s: LEAVES_S } };
    }
    if old.phase.is_finished() {
        return Next { status: old, act: BackupAction::DeletePod };
    }
    let old = BackupStatus { phase: BackupPhase::Running, ..old };
    let reported = |message: String, act| Next { status: BackupStatus { message, ..old.clone() }, act };
    let is_finished = is_terminal(pod);
    let failed = |reason: &str, at_s: u64| {
        if old.attempts >= ATTEMPTS {
            let status = abandoned(&old, reason);
            return Next { status, act: BackupAction::DeletePod };
        }
        let pause_s = FIRST_PAUSE_S * 4_u64.pow(old.attempts.clamp(1, ATTEMPTS).unsigned_abs() - 1);
        let remaining_s = (at_s + pause_s).saturating_sub(now_s);
        let act =
            if remaining_s == 0 { BackupAction::DeletePod } else { BackupAction::Requeue { after_s: remaining_s } };
        reported(format!("attempt {} of {ATTEMPTS} failed: {reason}", old.attempts), act)
    };
    let (limit_s, verb) =
        if has_started(pod) { (MAX_DURATION_S.unsigned_abs(), "finish") } else { (START_TIMEOUT_S, "start") };
    // Kubernetes enforces its own deadline only on a node that responds.
    let deadline_s = pod.metadata.creation_timestamp.as_ref().map_or(now_s, seconds) + limit_s;
    let until_deadline = BackupAction::Requeue { after_s: deadline_s.saturating_sub(now_s) };
    match ended(pod, STORE) {
        Some(end) if end.exit_code == 0 => match stored(&old, end) {
            Ok(status) if is_finished || now_s >= deadline_s => succeeded(status, ended(pod, PRUNE)),
            Ok(status) => Next { status, act: until_deadline },
            Err(reason) => failed(&reason, ended_s(end)),
        },
        Some(end) => failed(&termination_message(end), ended_s(end)),
        // The Pod was evicted or timed out, so retry without further delay.
        None if is_finished => {
            let status = pod.status.as_ref();
            failed(status.and_then(|status| status.message.as_deref()).unwrap_or("its Pod was terminated"), 0)
        }
        None if now_s >= deadline_s => {
            let cause = problem(pod).map_or_else(String::new, |problem| format!(": {problem}"));
            failed(&format!("its Pod did not {verb} within {limit_s} s{cause}"), 0)
        }
        None => reported(problem(pod).unwrap_or_default(), until_deadline),
    }
}

/// Returns the status of a backup whose Pod the API server rejects. It gets as long as one whose Pods do not start.
#[must_use]
pub fn without_admission(backup: &ConclaveBackup, status: BackupStatus, now_s: u64) -> BackupStatus {
    let created_s = backup.metadata.creation_timestamp.as_ref().map_or(now_s, seconds);
    if now_s < created_s + START_TIMEOUT_S * u64::from(ATTEMPTS.unsigned_abs()) {
        return status;
    }
    BackupStatus { phase: BackupPhase::Failed, ..status }
}

fn has_started(pod: &Pod) -> bool {
    let state = container(pod, STORE).and_then(|store| store.state.as_ref());
    state.is_some_and(|state| state.running.is_some() || state.terminated.is_some())
}

fn without_pod(backup: &ConclaveBackup, cluster: Option<&ConclaveCluster>, old: BackupStatus) -> Next {
    if old.phase.is_finished() {
        return Next { status: old, act: BackupAction::Idle };
    }
    // The Pod was deleted during pruning, after the backup was stored.
    if old.name.is_some() {
        return succeeded(old, None);
    }
    if old.attempts >= ATTEMPTS {
        let status = abandoned(&old, "its Pod was deleted");
        return Next { status, act: BackupAction::Idle };
    }
    let waits = match cluster {
        None => format!("there is no ConclaveCluster {} in this namespace", backup.spec.cluster),
        Some(cluster) if cluster.spec.hibernate => "the cluster is hibernated".to_owned(),
        Some(_) => return Next { act: BackupAction::MakePod { attempt: old.attempts + 1 }, status: old },
    };
    Next { status: BackupStatus { message: waits, ..old }, act: BackupAction::Requeue { after_s: WITHOUT_CLUSTER_S } }
}

fn abandoned(old: &BackupStatus, reason: &str) -> BackupStatus {
    let message = format!("gave up after {} attempts: {reason}", old.attempts);
    BackupStatus { phase: BackupPhase::Failed, message, ..old.clone() }
}

/// `pruned` is the result of the prune container, if there was one.
fn succeeded(status: BackupStatus, pruned: Option<&ContainerStateTerminated>) -> Next {
    let error = pruned.filter(|end| end.exit_code != 0);
    let message =
        error.map_or_else(String::new, |end| format!("cannot prune older backups: {}", termination_message(end)));
    Next { status: BackupStatus { phase: BackupPhase::Succeeded, message, ..status }, act: BackupAction::DeletePod }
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

fn stored(old: &BackupStatus, end: &ContainerStateTerminated) -> Result<BackupStatus, String> {
    let text = end.message.as_deref().unwrap_or_default();
    let Manifest { name, created, revision, index, keys, znodes, archive } = serde_json::from_str(text)
        .map_err(|error| format!("cannot parse the backup manifest from conclavectl ({error}): {text}"))?;
    let (revision, bytes, taken) = (Some(revision), Some(archive.bytes), Some(created));
    Ok(BackupStatus {
        name: Some(name),
        revision,
        index,
        keys,
        znodes,
        bytes,
        taken,
        message: String::new(),
        ..old.clone()
    })
}

fn ended<'p>(pod: &'p Pod, name: &str) -> Option<&'p ContainerStateTerminated> {
    last_end(container(pod, name)?)
}

fn container<'p>(pod: &'p Pod, name: &str) -> Option<&'p ContainerStatus> {
    let status = pod.status.as_ref()?;
    let mut all = [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten();
    all.find(|container| container.name == name)
}

fn ended_s(end: &ContainerStateTerminated) -> u64 {
    end.finished_at.as_ref().map_or(0, seconds)
}

/// Returns the termination message on one line.
fn termination_message(end: &ContainerStateTerminated) -> String {
    let messages: Vec<_> = end.message.iter().flat_map(|message| message.split_whitespace()).collect();
    if messages.is_empty() { format!("exit code {}", end.exit_code) } else { messages.join(" ") }
}
