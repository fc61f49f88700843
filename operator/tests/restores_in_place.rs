//! The decisions of a restore in place that neither the model checker nor `tests/charts/test_restores.py` reaches.

use conclave_operator::{
    manifest::{disk, restore_pod},
    members::{MemberResponses, UnreachableSince},
    plan::{
        Mode, Observed, Operation, OperationKind, Pod, PodState, Reason, Recovery, RestorePhase, RestoreRequest,
        Restoring, Serial, Stage, Status,
    },
    resource::{ClusterStatus, ConclaveOperation, Progress, Task},
};
use serde_json::{Value, json};

use crate::{
    observing::{container, objects, stored},
    situations::{
        self, CLUSTER, LONG_AGO_S, NOW_S, make_unreachable, operation, pod_of, reason, settled, waits, with,
        write_status,
    },
};

const SEED: Serial = Serial(4);
/// The UID that [`stored`] gives to an object.
const REQUEST: u128 = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;

fn request() -> RestoreRequest {
    RestoreRequest {
        request: REQUEST,
        replaces: CLUSTER,
        min_wait_s: None,
        lock_ttl_s: Some(10),
        is_approved: false,
        objection: None,
    }
}

fn stage(phase: RestorePhase) -> Stage {
    let (request, old, seed) = (REQUEST, CLUSTER, SEED);
    Stage::Restoring(Restoring { request, old, seed, phase, since_s: NOW_S, wait_s: 10, interrupted: false })
}

/// Three members serve, and the seed's Pod has restored the backup.
fn restored(phase: RestorePhase, request: RestoreRequest) -> Observed {
    let mut observed = settled(3);
    observed.status.stage = stage(phase);
    observed.desired.restore = Some(request);
    observed.disks.entry(SEED).or_insert(situations::disk(SEED.0)).retained = true;
    observed.pods.insert(SEED, Pod { mode: Mode::Restore, state: PodState::Done, ..situations::pod(SEED.0) });
    observed
}

#[track_caller]
fn next_phase(mut observed: Observed) -> (RestorePhase, u64) {
    write_status(&mut observed);
    let Stage::Restoring(restoring) = observed.status.stage else { panic!("no restore: {:?}", observed.status) };
    (restoring.phase, restoring.wait_s)
}

#[test]
fn the_wait_is_the_longest_that_the_user_or_a_lock_needs() {
    use RestorePhase::{Cancelling, Prepared, Preparing, Stopping};

    for (phase, min_wait_s, lock_ttl_s, next) in [
        (Preparing, Some(3), Some(20), (Prepared, 20)),
        (Preparing, Some(30), Some(20), (Prepared, 30)),
        (Preparing, Some(0), None, (Prepared, 0)),
        (Preparing, None, None, (Cancelling, 10)),
        (Prepared, None, Some(20), (Stopping, 20)),
        (Prepared, None, Some(0), (Stopping, 10)),
        (Prepared, None, None, (Stopping, 10)),
    ] {
        let request = RestoreRequest { min_wait_s, lock_ttl_s, is_approved: true, ..request() };
        assert_eq!(next_phase(restored(phase, request)), next, "{phase:?} with {min_wait_s:?} and {lock_ttl_s:?}");
    }
}

#[test]
fn an_approval_applies_only_to_the_data_that_was_shown_and_only_for_an_hour() {
    let observed = restored(RestorePhase::Prepared, request());
    assert!(waits(&observed).contains("approved"));
    assert_eq!(next_phase(with(observed, |observed| observed.now_s += 3_600)).0, RestorePhase::Cancelling);

    let mut approved = restored(RestorePhase::Prepared, RestoreRequest { is_approved: true, ..request() });
    approved.disks.remove(&SEED);
    assert_eq!(next_phase(approved).0, RestorePhase::Cancelling);
}

#[test]
fn a_pod_that_never_starts_cancels_the_restore_and_interrupted_work_gets_its_quiet_time() {
    for is_interrupted in [false, true] {
        let mut observed = with(settled(3), |observed| observed.desired.restore = Some(request()));
        if is_interrupted {
            operation(&mut observed, OperationKind::Add { serial: Serial(3), replaces: None });
        }
        write_status(&mut observed);
        observed.now_s += 600;
        write_status(&mut observed);
        write_status(&mut observed);

        let quiet = is_interrupted.then_some(Operation { since_s: observed.now_s, kind: OperationKind::Quiet });
        assert_eq!(observed.status.stage, Stage::Running { cluster: CLUSTER, operation: quiet });
        assert!(observed.status.last_restore.unwrap().failure.unwrap().contains("did not start"));
    }
}

#[test]
fn a_restore_cancels_only_a_recovery_that_is_stuck() {
    let mut observed = with(settled(1), make_unreachable);
    let recovery = Recovery { request: 7, survivor: Serial(1) };
    observed.status.stage = Stage::Recovering { recovery, lost: CLUSTER, recreated: false };
    observed.desired.restore = Some(request());
    pod_of(&mut observed, 1).mode = Mode::Recover;
    assert!(waits(&observed).contains("recovery Pod"));

    pod_of(&mut observed, 1).state = PodState::Rejected;
    write_status(&mut observed);
    assert_eq!(next_phase(observed).0, RestorePhase::Preparing);
}

#[test]
fn a_restored_member_that_cannot_start_gives_way_to_another_restore() {
    let mut observed = with(restored(RestorePhase::Starting, request()), make_unreachable);
    observed.disks.iter_mut().for_each(|(serial, disk)| disk.retained = *serial != SEED);
    let rejected = Pod { mode: Mode::Resume(None), state: PodState::Rejected, ..situations::pod(SEED.0) };
    observed.pods = [(SEED, rejected)].into();
    assert_eq!(reason(&observed), Reason::RestoreFailed);

    pod_of(&mut observed, SEED.0).state = PodState::Waiting;
    assert!(waits(&observed).contains("to lead"));
    observed.now_s += 120;
    assert_eq!(reason(&observed), Reason::RestoreFailed);

    observed.desired.restore = Some(RestoreRequest { request: 8, ..request() });
    assert_eq!(next_phase(observed).0, RestorePhase::Preparing);
}

/// Returns the objection to a seed that has left this report, in a cluster without TLS or a leader.
fn objection(auth_enabled: bool, report: &Value) -> Option<String> {
    let mut objects = objects(&json!({ "version": "0.8.0", "tls": { "mode": "Disabled" } }));
    let progress = Progress::of(&Status { stage: stage(RestorePhase::Preparing), ..Status::new(0) });
    objects.cluster.status = Some(ClusterStatus {
        progress: Some(progress),
        auth_enabled_by_operator: auth_enabled.then_some(false),
        ..ClusterStatus::default()
    });

    let task = json!({ "place": { "claim": "backups" }, "replaces": "c1", "notAfter": "2026-12-24T17:29:59Z" });
    let spec = serde_json::from_value(json!({ "cluster": "orders", "task": { "restore": task } })).unwrap();
    let operation = stored(&ConclaveOperation::new("restore", spec), &json!({}));
    let Task::Restore(task) = &operation.spec.task else { panic!("not a restore") };

    let ended = json!({ "terminated": { "exitCode": 0, "message": report.to_string() } });
    objects.pods =
        vec![stored(&restore_pod(&objects.cluster, SEED, 1, task), &container("Succeeded", &ended, &json!({})))];
    objects.claims = vec![stored(&disk(&objects.cluster, SEED, 8), &json!({}))];
    objects.operations = vec![operation];
    let observed = objects.observed(LONG_AGO_S, &MemberResponses::default(), &UnreachableSince::default()).unwrap();
    observed.desired.restore.unwrap().objection
}

#[test]
fn data_is_refused_if_it_would_lock_the_operator_out_open_the_cluster_or_might_lower_tokens() {
    let report = |auth_enabled: bool, bumps_to_clock: bool| {
        json!({
            "name": null, "time": null, "revision": 5, "index": 9, "first_revision": 1_000_000_005,
            "bumps_to_clock": bumps_to_clock, "auth_enabled": auth_enabled, "root_users": ["root"],
        })
    };
    assert_eq!(objection(false, &report(false, true)), None);
    for (auth_enabled, report, expected) in [
        (false, report(true, true), "cannot log in without TLS"),
        (true, report(false, true), "would open the cluster"),
        (false, report(false, false), "set `bumpRevision`"),
        (false, json!({}), "no report"),
    ] {
        let found = objection(auth_enabled, &report);
        assert!(found.as_ref().is_some_and(|found| found.contains(expected)), "{report}: {found:?}");
    }
}
