//! Creates a `ConclaveBackup` whenever a schedule is due. The backup controller then runs it.
//!
//! The schedule controller calls [`reconcile`] when a `ConclaveBackupSchedule` or one of its backups changes, and after
//! the delay that the last call returned. [`advance`] does the work and returns a [`Report`], which becomes the
//! schedule's conditions and metrics. A continuous schedule has a long-running Pod instead of `ConclaveBackup`s
//! (`continuous`).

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
    ownership::check_name_conflict,
};
use crate::{
    backup::{Times, failure, is_superseded, last_success, surplus},
    manifest::{SCHEDULE, backup_for_schedule},
    metrics::ScheduleHealth,
    report::{self, ConditionState, Readiness, condition},
    resource::{
        BackupPhase, BackupStatus, ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster, Restorable, ScheduleStatus,
        seconds, time,
    },
};

const RETRY_S: u64 = 10;
/// Limits each sleep, because the wall clock can be adjusted.
const MAX_SLEEP_S: u64 = 600;

/// The state of a schedule.
pub(super) struct Report {
    pub(super) state: Readiness,
    reason: &'static str,
    message: String,
    requeue_s: u64,
    pub(super) restorable: Option<Restorable>,
    /// A continuous backup has stored every write up to this time. It changes too often for the status.
    pub(super) current_at: Option<Time>,
}

impl Report {
    pub(super) fn new(state: Readiness, reason: &'static str, message: impl Into<String>, requeue_s: u64) -> Self {
        Self { state, reason, message: message.into(), requeue_s, restorable: None, current_at: None }
    }
}

pub(super) async fn reconcile(backups: &Backups, schedule: &ConclaveBackupSchedule) -> Result<Action, ReconcileError> {
    let namespace = schedule.namespace().unwrap_or_default();
    if schedule.metadata.deletion_timestamp.is_some() {
        backups.metrics.set_schedule(&namespace, &schedule.name_any(), None);
        return Ok(Action::await_change());
    }

    let old = schedule.status.clone().unwrap_or_default();
    let mut new = old.clone();
    let Report { state, reason, message, requeue_s, restorable, current_at } =
        match advance(backups, schedule, &mut new).await {
            // A *stale* error comes from an outdated view of an object. It is retried without being reported.
            Err(error) if !error.is_stale() => {
                Report::new(Readiness::Reconciling, "ReconcileFailed", error.to_string(), RETRY_S)
            }
            report => report?,
        };

    new.last_success_time = new.last_success_time.max(restorable.as_ref().map(|span| span.to_time.clone()));
    let health = ScheduleHealth {
        failing: matches!(state, Readiness::Reconciling | Readiness::Stalled | Readiness::BackupsFail),
        last_success_s: current_at.as_ref().max(new.last_success_time.as_ref()).map_or(0, seconds),
    };
    backups.metrics.set_schedule(&namespace, &schedule.name_any(), Some(health));

    let generation = schedule.metadata.generation;
    let now = Time(Timestamp::now());
    let scheduled = ConditionState::new(state == Readiness::Ready, reason, &message);
    let mut conditions = vec![condition("Scheduled", scheduled, &old.conditions, generation, &now)];
    conditions.extend(state.conditions(reason, &message, &old.conditions, generation, &now));
    let new = ScheduleStatus { conditions, observed_generation: generation, restorable, ..new };
    if new != old {
        update_status(&backups.client, schedule, &new).await?;
    }
    Ok(Action::requeue(Duration::from_secs(requeue_s.min(MAX_SLEEP_S))))
}

/// Starts the backup that is due, and updates the times in `status`.
async fn advance(
    backups: &Backups,
    schedule: &ConclaveBackupSchedule,
    status: &mut ScheduleStatus,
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
    let times = match Times::parse(&schedule.spec.schedule) {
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

    let namespace = schedule.namespace().unwrap_or_default();
    let api: Api<ConclaveBackup> = Api::namespaced(backups.client.clone(), &namespace);
    let mut created =
        api.list(&ListParams::default().labels(&format!("{SCHEDULE}={}", schedule.name_any()))).await?.items;
    created.sort_by_key(|backup| (backup.creation_timestamp(), backup.name_any()));
    status.last_success_time = status.last_success_time.take().max(last_success(&created));

    let now_s = now_s();
    let since = status.last_time.clone().or_else(|| schedule.creation_timestamp());
    let mut due_s = times.due(since.as_ref().map_or(0, seconds), now_s);
    // If the newest backup is failing and the user has since changed the schedule's settings, retry with those in the
    // current minute. The next scheduled time may be days away.
    if let Some(newest) = created.last().filter(|newest| is_superseded(newest, schedule)) {
        cancel(&backups.client, newest).await?;
        due_s = Some(now_s - now_s % 60);
    }
    let mut problem = failure(&created).map(|message| ("BackupFailing", message));
    if let Some(due_s) = due_s {
        if create_backup(&backups.client, schedule, &created, due_s).await? {
            status.last_time = time(due_s);
        } else {
            problem
                .get_or_insert(("BackupOverdue", "a backup is due, but the previous one has not finished".to_owned()));
        }
    }

    let cluster = backups.cluster(&namespace, &schedule.spec.cluster).await;
    Ok(describe(cluster.as_ref(), problem, &times, now_s))
}

/// Reports a valid schedule. `problem` is the reason and message of a failing or overdue backup.
fn describe(
    cluster: Option<&ConclaveCluster>,
    problem: Option<(&'static str, String)>,
    times: &Times,
    now_s: u64,
) -> Report {
    match (cluster, problem) {
        (None, _) => Report::new(Readiness::Reconciling, "Pending", "the cluster does not exist", RETRY_S),
        (Some(cluster), _) if cluster.spec.hibernate => {
            Report::new(Readiness::Suspended, "Suspended", "the cluster is hibernated", RETRY_S)
        }
        (_, Some((reason, message))) => Report::new(Readiness::BackupsFail, reason, message, RETRY_S),
        (_, None) => {
            let next_s = times.after(now_s).unwrap_or(u64::MAX);
            let message =
                time(next_s).map_or_else(String::new, |Time(time)| format!("the next backup is due at {time}"));
            Report::new(Readiness::Ready, "Waiting", message, next_s - now_s)
        }
    }
}

/// Ends an unfinished backup. Its controller then deletes its Pod.
async fn cancel(client: &Client, backup: &ConclaveBackup) -> Result<(), ReconcileError> {
    let Some(old) = backup.status.clone().filter(|status| !status.phase.is_finished()) else { return Ok(()) };
    let message = format!("cancelled because its schedule changed: {}", old.message);
    let status = BackupStatus { phase: BackupPhase::Failed, message, ..old };
    update_status(client, backup, &report::backup(backup, status, &Time(Timestamp::now()))).await
}

/// Creates the backup due at `due_s`. Returns `false` if one of those already `created` is still running.
async fn create_backup(
    client: &Client,
    schedule: &ConclaveBackupSchedule,
    created: &[ConclaveBackup],
    due_s: u64,
) -> Result<bool, ReconcileError> {
    let desired = backup_for_schedule(schedule, due_s);
    // An operator created it but stopped before recording that.
    if created.iter().any(|backup| backup.name_any() == desired.name_any()) {
        return Ok(true);
    }
    if created.iter().any(|backup| !backup.status.as_ref().is_some_and(|status| status.phase.is_finished())) {
        return Ok(false);
    }

    let backups: Api<ConclaveBackup> = Api::namespaced(client.clone(), &schedule.namespace().unwrap_or_default());
    check_name_conflict(client, &desired, SCHEDULE, backups.create(&PostParams::default(), &desired).await).await?;
    for old in surplus(created, usize::try_from(schedule.spec.history_limit).unwrap_or(usize::MAX)) {
        backups.delete(&old, &DeleteParams::default()).await?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// kstatus waits while `Ready` is false or `Reconciling` is true.
    #[test]
    fn a_failing_schedule_is_not_ready_and_holds_up_no_release() {
        let cluster = serde_json::json!({ "metadata": { "name": "orders" }, "spec": { "version": "0.2.0" } });
        let cluster: ConclaveCluster = serde_json::from_value(cluster).expect("a valid cluster");
        let times = Times::parse("0 2 * * *").expect("a valid schedule");
        let conditions = |problem| {
            let report = describe(Some(&cluster), problem, &times, 0);
            let all = report.state.conditions(report.reason, &report.message, &[], None, &Time(Timestamp::UNIX_EPOCH));
            all.iter().map(|condition| format!("{}={}", condition.type_, condition.status)).collect::<Vec<_>>()
        };

        assert_eq!(conditions(None), ["Ready=True"]);
        assert_eq!(conditions(Some(("BackupFailing", "no such claim".to_owned()))), [""; 0]);
    }
}
