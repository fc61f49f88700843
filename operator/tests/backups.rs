//! Tests the backup lifecycle, schedules and backup Pods.

use conclave_operator::{
    backup::{
        BackupAction, Next, Times, after_pod_rejection, failed_prune, failure, is_superseded, last_success, next,
        surplus,
    },
    manifest,
    resource::{BackupPhase, BackupStatus, ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster, time},
};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

const NAME: &str = "conclave-20261121T234600Z-0000000000000012345-9f3c61d2a04b77e5";
/// The time at which containers finish in these tests.
const ENDED: &str = "2026-09-21T14:13:20Z";
const ENDED_S: u64 = 1_790_000_000;

fn cluster() -> ConclaveCluster {
    serde_json::from_value(json!({ "metadata": { "name": "orders" }, "spec": { "version": "0.4.1" } })).unwrap()
}

fn backup(status: &Value) -> ConclaveBackup {
    let spec = json!({ "cluster": "orders", "place": { "claim": "backups" }, "keep": { "last": 7 } });
    serde_json::from_value(json!({ "metadata": { "name": "monday" }, "spec": spec, "status": status })).unwrap()
}

fn container(name: &str, code: i32, message: &str) -> Value {
    let end = json!({ "exitCode": code, "message": message, "finishedAt": ENDED });
    json!({ "name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": { "terminated": end } })
}

fn pod(attempt: i32, phase: &str, containers: &[Value]) -> Pod {
    let mut pod = manifest::backup(&cluster(), &backup(&Value::Null), attempt);
    pod.status = serde_json::from_value(json!({ "phase": phase, "containerStatuses": containers })).unwrap();
    pod
}

/// Returns a container status with conclavectl's golden manifest (`crates/backup/src/golden`).
fn stored() -> Value {
    container("store", 0, include_str!("../../crates/backup/src/golden/manifest.json"))
}

fn next_action(status: &Value, pod: Option<&Pod>, later_s: u64) -> Next {
    next(&backup(status), Some(&cluster()), pod, ENDED_S + later_s)
}

#[test]
fn a_backup_is_taken_once() {
    let fresh = next_action(&Value::Null, None, 0);
    assert_eq!((fresh.action, fresh.status.phase), (BackupAction::CreatePod { attempt: 1 }, BackupPhase::Pending));
    let works = next_action(&Value::Null, Some(&pod(1, "Running", &[])), 0);
    assert_eq!(
        (works.action, works.status.phase, works.status.attempts),
        (BackupAction::Requeue { after_s: 600 }, BackupPhase::Running, 1)
    );

    let thins_out = next_action(&Value::Null, Some(&pod(1, "Running", &[stored()])), 0);
    assert_eq!(
        (thins_out.action, thins_out.status.phase),
        (BackupAction::Requeue { after_s: 86_400 }, BackupPhase::Running)
    );
    assert_eq!(thins_out.status.name.as_deref(), Some(NAME));
    let recorded = serde_json::to_value(&thins_out.status).unwrap();
    for pod in [None, Some(&pod(1, "Succeeded", &[stored(), container("prune", 0, "")]))] {
        let done = next_action(&recorded, pod, 0);
        assert_eq!((done.action, done.status.phase), (BackupAction::DeletePod, BackupPhase::Succeeded));
        assert_eq!((done.status.revision, done.status.bytes), (Some(12_345), Some(4_194_336)));
        let recorded = serde_json::to_value(&done.status).unwrap();
        assert_eq!(next_action(&recorded, None, 9), Next { action: BackupAction::Idle, status: done.status });
    }
}

#[test]
fn a_backup_ends_while_a_sidecar_keeps_its_pod_running() {
    let mut without_pruning = backup(&Value::Null);
    without_pruning.spec.keep = None;
    let only_stores =
        Pod { spec: manifest::backup(&cluster(), &without_pruning, 1).spec, ..pod(1, "Running", &[stored()]) };
    for pod in [only_stores, pod(1, "Running", &[stored(), container("prune", 0, "")])] {
        let done = next_action(&Value::Null, Some(&pod), 0);
        assert_eq!((done.action, done.status.phase), (BackupAction::DeletePod, BackupPhase::Succeeded));
        assert_eq!(done.status.message, "");
    }
}

#[test]
fn a_resource_that_velero_has_restored_is_not_run_again() {
    let mut restored = backup(&Value::Null);
    restored.metadata.labels = Some([("velero.io/restore-name".to_owned(), "shop".to_owned())].into());
    let refused = next(&restored, Some(&cluster()), None, ENDED_S);
    assert_eq!((refused.action, refused.status.phase), (BackupAction::Idle, BackupPhase::Failed));
}

#[test]
fn a_failed_prune_does_not_fail_the_backup() {
    let pod = pod(1, "Failed", &[stored(), container("prune", 1, "Error: AccessDenied\nHint:  ask somebody\n")]);
    let done = next_action(&Value::Null, Some(&pod), 0).status;
    assert_eq!(done.phase, BackupPhase::Succeeded);
    assert_eq!(done.message, "cannot prune older backups: Error: AccessDenied Hint: ask somebody");
}

#[test]
fn a_prune_that_never_ended_is_reported() {
    let pruning = pod(1, "Running", &[stored()]);
    let recorded = json!(next_action(&Value::Null, Some(&pruning), 0).status);
    let mut evicted = pod(1, "Failed", &[stored()]);
    evicted.status.get_or_insert_default().message = Some("the node is low on memory".to_owned());
    let mut hung = pruning;
    hung.metadata.creation_timestamp = time(ENDED_S - 86_400);

    for (pod, cause) in [(Some(&evicted), "low on memory"), (Some(&hung), "did not finish"), (None, "was deleted")] {
        let done = next_action(&recorded, pod, 0).status;
        assert_eq!(done.phase, BackupPhase::Succeeded);
        assert!(done.message.starts_with("cannot prune") && done.message.contains(cause), "{done:?}");
    }
}

#[test]
fn a_schedule_reports_a_failed_prune_until_a_later_one_succeeds() {
    let [failed, pruned] = [1, 0].map(|code| {
        let pod = pod(1, "Running", &[stored(), container("prune", code, "AccessDenied")]);
        backup(&json!(next_action(&Value::Null, Some(&pod), 0).status))
    });
    let running = backup(&json!({ "phase": "Running" }));

    assert!(failed_prune(&[pruned.clone(), failed.clone(), running]).unwrap().contains("AccessDenied"));
    assert_eq!(failed_prune(&[failed, pruned]), None);
}

#[test]
fn a_failed_backup_is_retried_up_to_a_limit() {
    let failed = |attempt| pod(attempt, "Failed", &[container("store", 5, "Error: etcdserver: no leader\n")]);
    let first = next_action(&Value::Null, Some(&failed(1)), 5);
    assert_eq!(first.action, BackupAction::Requeue { after_s: 10 });
    assert_eq!(first.status.message, "attempt 1 of 5 failed: Error: etcdserver: no leader");
    assert_eq!(next_action(&Value::Null, Some(&failed(1)), 15).action, BackupAction::DeletePod);
    assert_eq!(next_action(&Value::Null, Some(&failed(3)), 0).action, BackupAction::Requeue { after_s: 240 });
    let recorded = serde_json::to_value(&first.status).unwrap();
    assert_eq!(next_action(&recorded, None, 15).action, BackupAction::CreatePod { attempt: 2 });

    let last = next_action(&recorded, Some(&failed(5)), 0);
    assert_eq!((last.action, last.status.phase), (BackupAction::DeletePod, BackupPhase::Failed));
    assert_eq!(last.status.message, "gave up after 5 attempts: Error: etcdserver: no leader");
    let taken_away = next_action(&json!({ "phase": "Running", "attempts": 5 }), None, 0);
    assert_eq!((taken_away.action, taken_away.status.phase), (BackupAction::Idle, BackupPhase::Failed));
}

#[test]
fn every_attempt_has_a_deadline() {
    let mut running = container("store", 0, "");
    running["state"] = json!({ "running": {} });
    for (mut pod, limit_s, phase) in [
        (pod(1, "Pending", &[]), 600, BackupPhase::Running),
        (pod(5, "Pending", &[]), 600, BackupPhase::Failed),
        (pod(5, "Running", &[running]), 86_400, BackupPhase::Failed),
        (pod(1, "Running", &[stored()]), 86_400, BackupPhase::Succeeded),
    ] {
        pod.metadata.creation_timestamp = time(ENDED_S);
        assert_eq!(next_action(&Value::Null, Some(&pod), limit_s - 1).action, BackupAction::Requeue { after_s: 1 });
        let overdue = next_action(&Value::Null, Some(&pod), limit_s);
        assert_eq!((overdue.action, overdue.status.phase), (BackupAction::DeletePod, phase));
    }

    let mut rejected = backup(&Value::Null);
    rejected.metadata.creation_timestamp = time(ENDED_S);
    let phases =
        [2_999, 3_000].map(|age_s| after_pod_rejection(&rejected, BackupStatus::default(), ENDED_S + age_s).phase);
    assert_eq!(phases, [BackupPhase::Pending, BackupPhase::Failed]);
}

#[test]
fn a_schedule_fails_from_its_first_problem_until_it_stores_a_backup() {
    let succeeded = || backup(&json!({ "phase": "Succeeded", "name": NAME, "taken": ENDED, "attempts": 2 }));
    let running = || backup(&json!({ "phase": "Running", "attempts": 1 }));
    let stuck = || backup(&json!({ "phase": "Running", "attempts": 1, "message": "no such claim" }));
    assert_eq!(failure(&[stuck(), succeeded(), running()]), None);
    assert!(failure(&[succeeded(), stuck(), running()]).unwrap().contains("no such claim"));
    assert_eq!(last_success(&[succeeded(), stuck()]), time(ENDED_S));

    let schedule = |claim: &str| {
        let spec =
            json!({ "schedule": "0 2 * * *", "cluster": "orders", "place": { "claim": claim }, "keep": { "last": 7 } });
        ConclaveBackupSchedule::new("nightly", serde_json::from_value(spec).unwrap())
    };
    assert!(!is_superseded(&stuck(), &schedule("backups")));
    let superseded = [stuck(), running(), succeeded()].map(|backup| is_superseded(&backup, &schedule("corrected")));
    assert_eq!(superseded, [true, false, false]);
}

/// Its node has disappeared without being reported.
#[test]
fn a_pod_stuck_terminating_does_not_block_retries() {
    let mut stuck = pod(1, "Running", &[]);
    stuck.metadata.deletion_timestamp = serde_json::from_value(json!(ENDED)).unwrap();
    let waits = next_action(&Value::Null, Some(&stuck), 300);
    assert_eq!((waits.action, waits.status.attempts), (BackupAction::Requeue { after_s: 300 }, 1));
    assert_eq!(next_action(&Value::Null, Some(&stuck), 301).action, BackupAction::CreatePod { attempt: 2 });
}

#[test]
fn a_backup_waits_for_a_missing_or_hibernating_cluster() {
    let waits = next(&backup(&Value::Null), None, None, ENDED_S);
    assert_eq!((waits.action, waits.status.phase), (BackupAction::Requeue { after_s: 30 }, BackupPhase::Pending));
    assert_eq!(waits.status.message, "there is no ConclaveCluster orders in this namespace");
    let mut asleep = cluster();
    asleep.spec.hibernate = true;
    assert_eq!(next(&backup(&Value::Null), Some(&asleep), None, ENDED_S).action, BackupAction::Requeue { after_s: 30 });
}

/// 14:13:20 UTC, a Monday.
#[test]
fn missed_runs_cause_one_catch_up_backup() {
    let (hour, day) = (3_600, 86_400);
    let hourly = Times::parse("0 * * * *").unwrap();
    let last_s = ENDED_S - 800;
    assert_eq!(hourly.due(last_s - 1, ENDED_S), Some(last_s));
    assert_eq!(hourly.due(last_s - 5 * hour, ENDED_S), Some(last_s), "four others were missed before it");
    assert_eq!(hourly.due(last_s, ENDED_S), None, "it was made");
    assert_eq!(hourly.due(last_s, last_s + hour), Some(last_s + hour), "to the second");
    assert_eq!(hourly.after(last_s), Some(last_s + hour));
    let mondays = Times::parse("30 2 * * MON").unwrap();
    assert_eq!(mondays.due(0, ENDED_S), Some(last_s - 11 * hour - hour / 2));
    assert_eq!(mondays.after(ENDED_S), Some(last_s - 11 * hour - hour / 2 + 7 * day));
    for (schedule, reason) in
        [("0 0 30 2 *", "matches no date"), ("60 * * * *", "60"), ("0 0 * * * *", "5 fields"), ("", "empty")]
    {
        let message = Times::parse(schedule).unwrap_err().to_string();
        assert!(message.contains(reason), "{schedule:?}: {message}");
    }
}

/// Two operators that handle the same scheduled time create one backup.
#[test]
fn a_scheduled_backup_is_named_by_its_time() {
    let schedule: ConclaveBackupSchedule = serde_json::from_value(json!({
        "metadata": { "name": "nightly", "namespace": "shop", "uid": "1" },
        "spec": { "schedule": "0 2 * * *", "cluster": "orders", "place": { "claim": "backups" }, "keep": { "days": 14 } },
    }))
    .unwrap();
    let created = manifest::backup_for_schedule(&schedule, ENDED_S);
    assert_eq!(created.metadata.name.as_deref(), Some("nightly-29833333"));
    assert_eq!((created.spec.keep, &created.spec.place), (schedule.spec.keep, &schedule.spec.place));
}

#[test]
fn the_oldest_finished_backups_are_deleted_first() {
    let created = |name: &str, day: u32, phase: &str| -> ConclaveBackup {
        let mut created = backup(&json!({ "phase": phase }));
        created.metadata.name = Some(name.to_owned());
        created.metadata.creation_timestamp =
            serde_json::from_value(json!(format!("2026-09-{day:02}T00:00:00Z"))).unwrap();
        created
    };
    let backups = [
        created("b", 2, "Failed"),
        created("d", 4, "Succeeded"),
        created("a", 1, "Running"),
        created("c", 3, "Succeeded"),
    ];
    assert_eq!(surplus(&backups, 2), ["b"]);
    assert_eq!(surplus(&backups, 3), [""; 0]);
}
