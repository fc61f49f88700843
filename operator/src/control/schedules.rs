//! Creates a `ConclaveBackup` whenever a schedule is due. The backup controller then runs it.

use std::time::Duration;

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, PostParams},
    runtime::controller::Action,
};

use super::{
    backups::{Backups, update_status},
    continuous,
    error::ReconcileError,
    now_s,
    ownership::explain,
};
use crate::{
    backup::{Times, surplus},
    manifest::{SCHEDULE, scheduled},
    report::{ConditionState, Readiness, condition},
    resource::{ConclaveBackup, ConclaveBackupSchedule, Restorable, ScheduleStatus, seconds, time},
};

const RETRY_S: u64 = 10;
/// Limits each sleep, because the wall clock can be adjusted.
const MAX_SLEEP_S: u64 = 600;

/// The state of a schedule.
pub(super) struct Report {
    state: Readiness,
    reason: &'static str,
    message: String,
    requeue_s: u64,
    pub(super) restorable: Option<Restorable>,
}

impl Report {
    pub(super) fn new(state: Readiness, reason: &'static str, message: impl Into<String>, requeue_s: u64) -> Self {
        Self { state, reason, message: message.into(), requeue_s, restorable: None }
    }
}

pub(super) async fn reconcile(backups: &Backups, schedule: &ConclaveBackupSchedule) -> Result<Action, ReconcileError> {
    if schedule.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let old = schedule.status.clone().unwrap_or_default();
    let mut last_time = old.last_time.clone();
    let Report { state, reason, message, requeue_s, restorable } =
        match advance(backups, schedule, &mut last_time).await {
            Err(error) if !error.is_stale() => {
                Report::new(Readiness::Reconciling, "ReconcileFailed", error.to_string(), RETRY_S)
            }
            report => report?,
        };
    let (generation, now) = (schedule.metadata.generation, Time(Timestamp::now()));
    let scheduled = ConditionState::new(state == Readiness::Ready, reason, &message);
    let mut conditions = vec![condition("Scheduled", scheduled, &old.conditions, generation, &now)];
    conditions.extend(state.conditions(reason, &message, &old.conditions, generation, &now));
    let new = ScheduleStatus { last_time, conditions, observed_generation: generation, restorable };
    if new != old {
        update_status(&backups.client, schedule, &new).await?;
    }
    Ok(Action::requeue(Duration::from_secs(requeue_s.min(MAX_SLEEP_S))))
}

/// Starts the backup that is due, and sets `last` to its time.
async fn advance(
    backups: &Backups,
    schedule: &ConclaveBackupSchedule,
    last: &mut Option<Time>,
) -> Result<Report, ReconcileError> {
    if let Some(report) = continuous::reconcile(backups, schedule).await? {
        return Ok(report);
    }
    if schedule.spec.suspend {
        return Ok(Report::new(
            Readiness::Suspended,
            "Suspended",
            "no backup starts until `suspend` is false",
            MAX_SLEEP_S,
        ));
    }
    let times = match Times::read(&schedule.spec.schedule) {
        Ok(times) => times,
        Err(reason) => {
            return Ok(Report::new(
                Readiness::Stalled,
                "NoSuchTime",
                format!("invalid schedule: {reason}"),
                MAX_SLEEP_S,
            ));
        }
    };
    let (since, now_s) = (last.clone().or_else(|| schedule.creation_timestamp()), now_s());
    if let Some(due_s) = times.due(since.as_ref().map_or(0, seconds), now_s) {
        if !make(&backups.client, schedule, due_s).await? {
            return Ok(Report::new(Readiness::Ready, "Waiting", "waiting for the previous backup to finish", RETRY_S));
        }
        *last = time(due_s);
    }
    let next_s = times.after(now_s).unwrap_or(u64::MAX);
    let message = time(next_s).map_or_else(String::new, |Time(time)| format!("the next backup is due at {time}"));
    Ok(Report::new(Readiness::Ready, "Waiting", message, next_s - now_s))
}

/// Creates the backup due at `due_s`. Returns `false` if an earlier backup is still running.
async fn make(client: &Client, schedule: &ConclaveBackupSchedule, due_s: u64) -> Result<bool, ReconcileError> {
    let backups: Api<ConclaveBackup> = Api::namespaced(client.clone(), &schedule.namespace().unwrap_or_default());
    let ours = ListParams::default().labels(&format!("{SCHEDULE}={}", schedule.name_any()));
    let created = backups.list(&ours).await?.items;
    let desired = scheduled(schedule, due_s);
    // An operator created it but stopped before recording that.
    if created.iter().any(|backup| backup.name_any() == desired.name_any()) {
        return Ok(true);
    }
    if created.iter().any(|backup| !backup.status.as_ref().is_some_and(|status| status.phase.is_finished())) {
        return Ok(false);
    }
    explain(client, &desired, SCHEDULE, backups.create(&PostParams::default(), &desired).await).await?;
    for old in surplus(&created, usize::try_from(schedule.spec.history_limit).unwrap_or(usize::MAX)) {
        backups.delete(&old, &DeleteParams::default()).await?;
    }
    Ok(true)
}
