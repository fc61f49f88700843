//! The conditions `Ready`, `Reconciling` and `Stalled`, as kstatus (Helm, Flux) reads them.
//!
//! `Stalled` makes those tools fail a deployment at once, so it is reserved for problems that only a user can solve.

use k8s_openapi::{
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use kube::ResourceExt;

use super::{ConditionState, condition, pods};
use crate::{
    manifest::serial_of,
    plan::{Plan, Reason},
    resource::{
        BackupPhase, BackupStatus, ClusterStatus, ConclaveBackup, ConclaveCluster, ConclaveOperation, OperationStatus,
        Phase,
    },
};

const NO_SPACE: &str = "NoSpace";

/// Something that keeps a cluster from being ready.
#[derive(Clone, Debug)]
pub struct Problem {
    pub reason: String,
    pub message: String,
    /// Retrying will not solve it.
    pub needs_user: bool,
}

impl Problem {
    #[must_use]
    pub fn no_space() -> Self {
        let message = "the NOSPACE alarm is raised and writes are rejected: delete keys and compact, or increase \
                       `server.quotaBytes` or `storage.size`; if the alarm stays, run `conclavectl alarm disarm`";
        Self { reason: NO_SPACE.to_owned(), message: message.to_owned(), needs_user: true }
    }

    #[must_use]
    pub fn restore_skipped() -> Self {
        let message = "`bootstrap` (the chart's `restore`) had no effect, because the cluster already has data, and no \
                       backup starts until it is removed: remove it, and then run `kubectl conclave restore` if the \
                       data should still be replaced";
        Self { reason: "RestoreSkipped".to_owned(), message: message.to_owned(), needs_user: true }
    }

    /// Why the planner is blocked, if it is.
    #[must_use]
    pub fn blocked(plan: &Plan, pods: &[Pod]) -> Option<Self> {
        let Plan::Blocked(blocked) = plan else { return None };
        let output = match blocked.reason {
            Reason::BootstrapFailed | Reason::PodsDoNotStart => pods::termination_messages(pods),
            _ => None,
        };
        let output = output.map_or_else(String::new, |output| format!(" ({output})"));
        let message = format!("{}{output}: {}", blocked.message, blocked.remedy);
        Some(Self { reason: format!("{:?}", blocked.reason), message, needs_user: true })
    }
}

/// Which of the three conditions is true.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    Reconciling,
    Stalled,
    /// Stopped on request. There is no `Ready` condition: true would be wrong, and kstatus would wait for ever on false.
    Suspended,
    /// A schedule is in place, but stores nothing. This has no `Ready` condition either: the next backup may be days
    /// away, and may need the very upgrade or rollback that kstatus would hold up.
    BackupsFail,
}

impl Readiness {
    pub(crate) fn conditions(
        self,
        reason: &str,
        message: &str,
        old: &[Condition],
        generation: Option<i64>,
        now: &Time,
    ) -> Vec<Condition> {
        let build = |kind, holds| condition(kind, ConditionState::new(holds, reason, message), old, generation, now);
        // By convention, `Reconciling` and `Stalled` are present only while they are true.
        match self {
            Self::Ready => vec![build("Ready", true)],
            Self::Reconciling => vec![build("Ready", false), build("Reconciling", true)],
            Self::Stalled => vec![build("Ready", false), build("Stalled", true)],
            Self::Suspended | Self::BackupsFail => Vec::new(),
        }
    }
}

/// Adds the conditions to a status from [`report`](super::report), and puts the first problem in the summary.
pub fn add_readiness(
    status: &mut ClusterStatus,
    cluster: &ConclaveCluster,
    pods: &[Pod],
    problems: &[Problem],
    now: &Time,
) {
    let old = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let generation = cluster.metadata.generation;
    let is_progressing =
        status.conditions.iter().any(|current| current.type_ == "Progressing" && current.status == "True");
    let first_unready_pod = pods
        .iter()
        .filter(|pod| serial_of(&pod.metadata).is_some() && !pods::is_ready(pod))
        .map(ResourceExt::name_any)
        .min();

    let summary = status.summary.get_or_insert_default();
    let (state, reason, message) = if let Some(first) = problems.first() {
        // Work in progress, such as the rollout of a larger quota, may still solve the problem.
        let is_stalled = !is_progressing && problems.iter().any(|problem| problem.needs_user);
        let messages: Vec<_> = problems.iter().map(|problem| problem.message.as_str()).collect();
        summary.clone_from(&first.reason);
        (
            if is_stalled { Readiness::Stalled } else { Readiness::Reconciling },
            first.reason.as_str(),
            messages.join("; "),
        )
    } else if cluster.spec.paused || (cluster.spec.hibernate && !is_progressing) {
        // A suspended cluster has none of the three conditions; see `Readiness::Suspended`.
        return;
    } else if is_progressing {
        (Readiness::Reconciling, "Progressing", summary.clone())
    } else if let Some(pod) = first_unready_pod {
        *summary = format!("waiting for Pod {pod} to become ready");
        (Readiness::Reconciling, "PodNotReady", summary.clone())
    } else {
        (Readiness::Ready, "Serving", "all members serve clients".to_owned())
    };

    // `Degraded` and `StorageReady` were built without regard to the NOSPACE alarm. Overwrite each one that reports a
    // healthy cluster. One that already reports another problem keeps its reason.
    if let Some(problem) = problems.iter().find(|problem| problem.reason == NO_SPACE) {
        for (kind, holds) in [("Degraded", true), ("StorageReady", false)] {
            let new = condition(kind, ConditionState::new(holds, NO_SPACE, &problem.message), old, generation, now);
            for current in &mut status.conditions {
                if current.type_ == kind && current.status != new.status {
                    current.clone_from(&new);
                }
            }
        }
    }
    status.conditions.extend(state.conditions(reason, &message, old, generation, now));
}

/// The status of a cluster that cannot be observed. It drops everything that may be out of date.
#[must_use]
pub fn unknown(old: &ClusterStatus, generation: Option<i64>, problem: &Problem, now: &Time) -> ClusterStatus {
    let mut conditions =
        Readiness::Stalled.conditions(&problem.reason, &problem.message, &old.conditions, generation, now);
    let progress = ConditionState::new(false, "NeedsAPerson", &problem.message);
    conditions.push(condition("Progressing", progress, &old.conditions, generation, now));
    ClusterStatus {
        observed_generation: generation,
        summary: Some(problem.reason.clone()),
        conditions,
        progress: None,
        working_template: None,
        ready: None,
        replicas: None,
        read_replicas: None,
        leader: None,
        ..old.clone()
    }
}

/// Completes the new status of an operation.
#[must_use]
pub fn operation(operation: &ConclaveOperation, new: OperationStatus, now: &Time) -> OperationStatus {
    let state = match new.phase {
        Phase::Pending | Phase::Running => Readiness::Reconciling,
        Phase::Succeeded => Readiness::Ready,
        Phase::Rejected => Readiness::Stalled,
    };
    let old = operation.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let observed_generation = operation.metadata.generation;
    let conditions = state.conditions(&format!("{:?}", new.phase), &new.message, old, observed_generation, now);
    OperationStatus { observed_generation, conditions, ..new }
}

/// Completes the new status of a backup. The caller derives `new` from the old status, so `new.conditions` still holds
/// the old conditions.
#[must_use]
pub fn backup(backup: &ConclaveBackup, new: BackupStatus, now: &Time) -> BackupStatus {
    let state = match new.phase {
        BackupPhase::Pending | BackupPhase::Running => Readiness::Reconciling,
        BackupPhase::Succeeded => Readiness::Ready,
        BackupPhase::Failed => Readiness::Stalled,
    };
    let observed_generation = backup.metadata.generation;
    let conditions =
        state.conditions(&format!("{:?}", new.phase), &new.message, &new.conditions, observed_generation, now);
    BackupStatus { observed_generation, conditions, ..new }
}
