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
    backup::{Pause, Times, failed_prune, failure, has_stored, is_superseded, last_success, surplus},
    manifest::{SCHEDULE, backup_for_schedule},
    metrics::ScheduleHealth,
    report::{self, ConditionState, Readiness, condition},
    resource::{
        BackupPhase, BackupStatus, ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster, Restorable, ScheduleStatus,
        seconds, time,
    },
};

/// How soon a schedule is checked again if it has a problem or waits for its cluster.
const RETRY_S: u64 = 10;
/// Limits each sleep, because the wall clock can be adjusted, and no watch reports that the cluster was restored.
const MAX_SLEEP_S: u64 = 60;

/// The state of a schedule.
pub(super) struct Report {
    pub(super) state: Readiness,
    reason: &'static str,
    message: String,
    /// The delay until the next call of [`reconcile`].
    requeue_s: u64,
    /// The span of time to which a continuous backup can restore the cluster.
    pub(super) restorable: Option<Restorable>,
    /// A continuous backup has stored every write up to this time. Only the metrics show it, because it changes too
    /// often to be written to the status.
    pub(super) current_at: Option<Time>,
}

impl Report {
    pub(super) fn new(state: Readiness, reason: &'static str, message: impl Into<String>, requeue_s: u64) -> Self {
        Self { state, reason, message: message.into(), requeue_s, restorable: None, current_at: None }
    }

    pub(super) fn paused(pause: Pause, requeue_s: u64) -> Self {
        match pause {
            Pause::Hibernated | Pause::Restoring => {
                Self::new(Readiness::Suspended, "Suspended", pause.message(), requeue_s)
            }
            // No one has asked for this pause, so it raises the alert for failing backups.
            Pause::RestoreMissed => Self::new(Readiness::BackupsFail, "RestoreSkipped", pause.message(), requeue_s),
        }
    }

    /// Adds a problem to the message that does not keep backups from being stored.
    pub(super) fn with_warning(mut self, warning: Option<String>) -> Self {
        self.message.extend(warning.map(|warning| format!("; {warning}")));
        self
    }
}

/// A missing, failing or overdue backup, as the schedule's conditions describe it.
struct Problem {
    reason: &'static str,
    message: String,
}

pub(super) async fn reconcile(backups: &Backups, schedule: &ConclaveBackupSchedule) -> Result<Action, ReconcileError> {
    let namespace = schedule.namespace().unwrap_or_default();
    if schedule.metadata.deletion_timestamp.is_some() {
        backups.metrics.set_schedule(&namespace, &schedule.name_any(), None);
        return Ok(Action::await_change());
    }

    let old = schedule.status.clone().unwrap_or_default();
    let mut new = old.clone();
    let report = match advance(backups, schedule, &mut new).await {
        Ok(report) => report,
        // The operator acted on an outdated copy of an object. The controller retries without changing the status.
        Err(error) if error.is_stale() => return Err(error),
        Err(error) => Report::new(Readiness::Reconciling, "ReconcileFailed", error.to_string(), RETRY_S),
    };
    let Report { state, reason, message, requeue_s, restorable, current_at } = report;

    // `None` is less than any time, so `max` chooses the latest time that is known.
    let restorable_until = restorable.as_ref().map(|span| span.to_time.clone());
    new.last_success_time = new.last_success_time.max(restorable_until);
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

/// Starts the backup that is due and updates the times in `status`, or manages the Pod of a continuous schedule.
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
    let of_this_schedule = ListParams::default().labels(&format!("{SCHEDULE}={}", schedule.name_any()));
    let mut created = api.list(&of_this_schedule).await?.items;
    created.sort_by_key(|backup| (backup.creation_timestamp(), backup.name_any()));
    status.last_success_time = status.last_success_time.take().max(last_success(&created));

    let now_s = now_s();
    let cluster = backups.cluster(&namespace, &schedule.spec.cluster).await;
    let since = status.last_time.clone().or_else(|| schedule.creation_timestamp());
    let scheduled_s = times.due(since.as_ref().map_or(0, seconds), now_s);

    // New or corrected settings are tried in the current minute, because the next scheduled time may be days away.
    let superseded = created.last().filter(|newest| is_superseded(newest, schedule));
    if let Some(newest) = superseded {
        cancel(&backups.client, newest).await?;
    }
    let is_due_now = superseded.is_some() || needs_first_backup(schedule, cluster.as_ref(), &created);
    let due_s = if is_due_now { Some(now_s - now_s % 60) } else { scheduled_s };

    let mut problem = problem_of(schedule, cluster.as_ref(), &created);
    if let Some(due_s) = due_s {
        let backup_exists = create_backup_and_prune(&backups.client, schedule, &created, due_s).await?;
        if backup_exists {
            status.last_time = time(due_s);
        } else {
            let message = "a backup is due, but the previous one has not finished".to_owned();
            problem.get_or_insert(Problem { reason: "BackupOverdue", message });
        }
    }
    Ok(describe(cluster.as_ref(), problem, &times, now_s).with_warning(failed_prune(&created)))
}

/// Returns whether the schedule has stored nothing of this cluster at its location, and a backup could start now.
fn needs_first_backup(
    schedule: &ConclaveBackupSchedule,
    cluster: Option<&ConclaveCluster>,
    created: &[ConclaveBackup],
) -> bool {
    let mut conditions = cluster.into_iter().flat_map(|cluster| &cluster.status).flat_map(|status| &status.conditions);
    let is_available = conditions.any(|condition| condition.type_ == "Available" && condition.status == "True");
    is_available && !has_stored(schedule, cluster, created) && created.iter().all(is_finished)
}

fn problem_of(
    schedule: &ConclaveBackupSchedule,
    cluster: Option<&ConclaveCluster>,
    created: &[ConclaveBackup],
) -> Option<Problem> {
    if let Some(message) = failure(created) {
        return Some(Problem { reason: "BackupFailing", message });
    }
    let message = "the first backup at this location is not stored yet".to_owned();
    (!has_stored(schedule, cluster, created)).then_some(Problem { reason: "Pending", message })
}

fn is_finished(backup: &ConclaveBackup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.phase.is_finished())
}

/// Reports a valid schedule. A missing cluster or a pause takes precedence over `problem`.
fn describe(cluster: Option<&ConclaveCluster>, problem: Option<Problem>, times: &Times, now_s: u64) -> Report {
    match (cluster.map(|cluster| Pause::of(cluster, /* is_harmless */ false)), problem) {
        (None, _) => Report::new(Readiness::Reconciling, "Pending", "the cluster does not exist", RETRY_S),
        (Some(Some(pause)), _) => Report::paused(pause, RETRY_S),
        (_, Some(Problem { reason, message })) => Report::new(Readiness::BackupsFail, reason, message, RETRY_S),
        (_, None) => {
            let next_s = times.after(now_s).unwrap_or(u64::MAX);
            let message =
                time(next_s).map_or_else(String::new, |Time(time)| format!("the next backup is due at {time}"));
            Report::new(Readiness::Ready, "Waiting", message, next_s - now_s)
        }
    }
}

/// Marks the backup as failed, unless it has finished. The backup controller then deletes the backup's Pod.
async fn cancel(client: &Client, backup: &ConclaveBackup) -> Result<(), ReconcileError> {
    let Some(old) = backup.status.clone().filter(|status| !status.phase.is_finished()) else { return Ok(()) };
    let message = format!("cancelled because its schedule changed: {}", old.message);
    let status = BackupStatus { phase: BackupPhase::Failed, message, ..old };
    update_status(client, backup, &report::backup(backup, status, &Time(Timestamp::now()))).await
}

/// Creates the backup due at `due_s`, and deletes the finished `ConclaveBackup`s beyond the history limit.
///
/// Returns whether the due backup now exists. It is not created while another backup in `created` is unfinished.
async fn create_backup_and_prune(
    client: &Client,
    schedule: &ConclaveBackupSchedule,
    created: &[ConclaveBackup],
    due_s: u64,
) -> Result<bool, ReconcileError> {
    let desired = backup_for_schedule(schedule, due_s);
    // An earlier call may have created the backup, and stopped before recording that in the schedule's status.
    if created.iter().any(|backup| backup.name_any() == desired.name_any()) {
        return Ok(true);
    }
    if !created.iter().all(is_finished) {
        return Ok(false);
    }

    let api: Api<ConclaveBackup> = Api::namespaced(client.clone(), &schedule.namespace().unwrap_or_default());
    let outcome = api.create(&PostParams::default(), &desired).await;
    check_name_conflict(client, &desired, SCHEDULE, outcome).await?;

    let history_limit = usize::try_from(schedule.spec.history_limit).unwrap_or(usize::MAX);
    for name in surplus(created, history_limit) {
        api.delete(&name, &DeleteParams::default()).await?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_is_due_and_pending_until_it_has_stored_a_backup_at_its_location() {
        let schedule_to = |claim: &str| {
            let spec = serde_json::json!({ "cluster": "orders", "schedule": "0 3 1 1 *", "place": { "claim": claim } });
            ConclaveBackupSchedule::new("orders", serde_json::from_value(spec).expect("a valid schedule"))
        };
        let backup = |claim, phase| {
            let name = (phase == BackupPhase::Succeeded).then(|| "stored".to_owned());
            let status = Some(BackupStatus { phase, name, ..BackupStatus::default() });
            ConclaveBackup { status, ..backup_for_schedule(&schedule_to(claim), 0) }
        };
        let available =
            condition("Available", ConditionState::new(true, "", ""), &[], None, &Time(Timestamp::UNIX_EPOCH));
        let cluster = serde_json::json!({ "metadata": {}, "spec": { "version": "0.2.0" } });
        let mut cluster: ConclaveCluster = serde_json::from_value(cluster).expect("a valid cluster");
        let schedule = schedule_to("new");
        assert!(!needs_first_backup(&schedule, Some(&cluster), &[]), "the cluster is not available yet");

        cluster.status.get_or_insert_default().conditions.push(available);
        for (created, is_due, is_scheduled) in [
            (vec![], true, false),
            (vec![backup("new", BackupPhase::Running)], false, false),
            (vec![backup("new", BackupPhase::Failed)], true, false),
            (vec![backup("old", BackupPhase::Succeeded)], true, false),
            (vec![backup("new", BackupPhase::Succeeded), backup("old", BackupPhase::Succeeded)], true, false),
            (vec![backup("new", BackupPhase::Succeeded)], false, true),
        ] {
            assert_eq!(needs_first_backup(&schedule, Some(&cluster), &created), is_due, "{created:?}");
            assert_eq!(problem_of(&schedule, Some(&cluster), &created).is_none(), is_scheduled, "{created:?}");
        }

        cluster.status.get_or_insert_default().replaced_at = time(100);
        for (taken_s, is_due) in [(99, true), (100, false)] {
            let mut stored = backup("new", BackupPhase::Succeeded);
            stored.status.get_or_insert_default().taken = time(taken_s);
            assert_eq!(needs_first_backup(&schedule, Some(&cluster), &[stored]), is_due, "taken at {taken_s}");
        }
    }

    /// Deployment tools that use the kstatus library wait while `Ready` is false or `Reconciling` is true, so a
    /// failing schedule must have neither condition.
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
        let problem = Problem { reason: "BackupFailing", message: "no such claim".to_owned() };
        assert_eq!(conditions(Some(problem)), Vec::<String>::new());
    }
}
