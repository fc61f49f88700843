//! Restores that must be corrected, and the progress of the continuous backups that they need.

use conclave_operator::{
    backup::BackupProgress,
    plan::{Lifecycle, Mode, Plan, PodState, Reason, Recovery, Retention, Serial, Stage, Step, plan},
    resource::Continuous,
};
use serde_json::json;

use crate::situations::{
    CLUSTER, empty_state, make_unreachable, pod_of, reason, settled, step, waits, with, write_status,
};

const DELETE_POD: Step = Step::DeletePod { serial: Serial(1), force: false };

#[test]
fn a_failed_restore_is_retried_with_a_corrected_pod() {
    let mut observed = with(settled(1), make_unreachable);
    observed.status.stage = Stage::Bootstrapping { seed: Serial(1) };
    observed.status.working = None;
    let pod = pod_of(&mut observed, 1);
    (pod.mode, pod.state) = (Mode::Bootstrap, PodState::Rejected);
    assert_eq!(reason(&observed), Reason::BootstrapFailed);
    observed.desired.resources_hash += 1;
    assert_eq!(step(&observed), DELETE_POD);
}

#[test]
fn a_recovery_that_cannot_start_is_retried_with_a_corrected_pod() {
    let mut observed = with(settled(1), make_unreachable);
    let recovery = Recovery { request: 7, survivor: Serial(1) };
    observed.status.stage = Stage::Recovering { recovery, lost: CLUSTER, recreated: false };
    let pod = pod_of(&mut observed, 1);
    (pod.mode, pod.state) = (Mode::Recover, PodState::Waiting);
    assert!(waits(&observed).contains("to finish"));
    observed.desired.template += 1;
    write_status(&mut observed);
    assert_eq!(step(&observed), DELETE_POD);
}

#[test]
fn deletion_spares_disks_that_were_never_adopted() {
    let mut observed = empty_state(3);
    observed.disks = settled(3).disks;
    (observed.desired.lifecycle, observed.desired.when_deleted) = (Lifecycle::Deleted, Retention::Delete);
    assert_eq!(plan(&observed), Plan::Settled);
}

#[test]
fn a_continuous_backup_needs_a_base_and_recent_increments() {
    let time = "1970-01-01T00:00:10Z";
    let span = json!({ "fromRevision": 1, "fromTime": time, "toRevision": 5, "toTime": time });
    let problem = |span, now_s| {
        let progress: BackupProgress =
            serde_json::from_value(json!({ "currentAt": time, "restorable": span })).unwrap();
        progress.problem(Continuous { full_every_seconds: 3_600, increment_every_seconds: 300 }, now_s)
    };
    assert!(problem(None, 10).unwrap().contains("full backup"));
    assert_eq!(problem(Some(&span), 400), None);
    assert!(problem(Some(&span), 500).unwrap().contains(time));
}
