//! Restores that must be corrected, and the progress of the continuous backups that they need.

use conclave_operator::{
    backup::BackupProgress,
    manifest::bootstrap_hash,
    plan::{Lifecycle, Mode, Plan, PodState, Reason, Recovery, Retention, Serial, Stage, Step, plan},
    report::report,
    resource::{ClusterStatus, Continuous},
};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use serde_json::json;

use crate::{
    observing::cluster,
    situations::{CLUSTER, empty_state, make_unreachable, pod_of, reason, settled, step, waits, with, write_status},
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

fn report_with_bootstrap(old: ClusterStatus, claim: Option<&str>) -> ClusterStatus {
    let bootstrap = claim.map(|claim| json!({ "restore": { "place": { "claim": claim } } }));
    let mut cluster = cluster(&json!({ "version": "0.4.1", "bootstrap": bootstrap }));
    cluster.status = Some(old);
    report(&cluster, &settled(1), &[], &Plan::Settled, None, &Time(Timestamp::UNIX_EPOCH))
}

/// Reports a running cluster whose `bootstrap` names each of `claims` in turn. Returns `restored` and `restoreSkipped`.
fn restore_reports<const N: usize>(mut status: ClusterStatus, claims: [Option<&str>; N]) -> [(bool, bool); N] {
    claims.map(|claim| {
        status = report_with_bootstrap(status.clone(), claim);
        (status.restored, status.restore_skipped)
    })
}

#[test]
fn only_the_bootstrap_that_was_restored_is_reported_as_restored() {
    const RESTORED: (bool, bool) = (true, false);
    const SKIPPED: (bool, bool) = (false, true);

    assert_eq!(restore_reports(ClusterStatus::default(), [None]), [(false, false)]);
    let adopted = ClusterStatus { restore_skipped: true, ..ClusterStatus::default() };
    assert_eq!(restore_reports(adopted, [Some("a"), None, Some("a")]), [SKIPPED; 3]);

    // An older operator has recorded either nothing or `restored` alone.
    let of_older_operator = ClusterStatus { restored: true, ..ClusterStatus::default() };
    assert_eq!(restore_reports(of_older_operator.clone(), [None, Some("a")]), [RESTORED, SKIPPED]);
    for status in [ClusterStatus::default(), of_older_operator] {
        let reports = restore_reports(status, [Some("a"), None, Some("b"), None, Some("a")]);
        assert_eq!(reports, [RESTORED, RESTORED, SKIPPED, RESTORED, RESTORED]);
    }
}

#[test]
fn a_skipped_bootstrap_needs_a_decision_unless_an_older_operator_has_accepted_it() {
    let missed = |mut status: ClusterStatus, claims: &[Option<&str>]| {
        for claim in claims {
            status = report_with_bootstrap(status, *claim);
        }
        status.restore_missed == Some(true)
    };
    let skipped_long_ago = ClusterStatus { restore_skipped: true, ..ClusterStatus::default() };
    let adopted = ClusterStatus { restore_missed: Some(true), ..skipped_long_ago.clone() };

    assert!(missed(adopted.clone(), &[Some("a"), Some("a")]));
    assert!(!missed(adopted, &[Some("a"), None]));
    assert!(!missed(skipped_long_ago.clone(), &[Some("a"), Some("a")]));
    assert!(missed(skipped_long_ago, &[None, Some("b")]));
    assert!(missed(ClusterStatus::default(), &[Some("a"), None, Some("b"), Some("b")]));
    assert!(!missed(ClusterStatus::default(), &[Some("a"), None, Some("a")]));
}

/// Statuses and claims store the hash, so another value would end `restored` when the operator is upgraded.
#[test]
fn the_hash_of_a_bootstrap_is_stable() {
    let restoring = cluster(&json!({ "version": "0.4.1", "bootstrap": { "restore": { "place": { "claim": "a" } } } }));
    assert_eq!(bootstrap_hash(&restoring).as_deref(), Some("0e81d8e792affbd0"));
}

#[test]
fn a_continuous_backup_needs_a_base_and_recent_increments() {
    let time = "1970-01-01T00:00:10Z";
    let span = json!({ "fromRevision": 1, "fromTime": time, "toRevision": 5, "toTime": time });
    let problem = |span, now_s| {
        let progress: BackupProgress =
            serde_json::from_value(json!({ "currentAt": time, "restorable": span, "pruneFailed": false })).unwrap();
        progress.problem(Continuous { full_every_seconds: 3_600, increment_every_seconds: 300 }, now_s)
    };
    assert!(problem(None, 10).unwrap().contains("full backup"));
    assert_eq!(problem(Some(&span), 400), None);
    assert!(problem(Some(&span), 500).unwrap().contains(time));
}

#[test]
fn a_continuous_backup_reports_a_failed_prune() {
    let failed_prune = |response| serde_json::from_value::<BackupProgress>(response).unwrap().failed_prune();
    assert!(failed_prune(json!({ "pruneFailed": true })).unwrap().contains("cannot prune"));
    assert_eq!(failed_prune(json!({ "pruneFailed": false })), None);
}
