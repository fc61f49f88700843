//! Member Pods in a terminal phase are recreated on the same disk.

use std::collections::BTreeMap;

use conclave_operator::{
    manifest::{self, Start},
    observe::{self, Backoff, Objects},
    plan::{ClusterId, Plan, PodState, Serial, Step},
    report::report,
    resource::time,
};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::{
    observing::{cluster, container, objects, plain_cluster, stored},
    situations::{LONG_AGO_S, make_unreachable, member, pod_of, settled, step, waits, with},
};

const ENDED: PodState = PodState::Ended { backing_off: false };

fn pod(start: &Start, status: &Value) -> Pod {
    stored(&manifest::pod(&cluster(&json!({ "version": "0.4.1" })), Serial(3), start), status)
}

#[test]
fn a_terminal_phase_overrides_container_states() {
    let exit = |code: i32| json!({ "terminated": { "exitCode": code } });
    let resume = Start::Resume { cluster: None, member: None };
    let recover = Start::Recover { lost: ClusterId(1) };
    for start in [Start::Bootstrap { token: 1 }, Start::Join { through: vec![Serial(0)] }, resume, recover.clone()] {
        let state = |status: &Value| {
            observe::pods(&plain_cluster(), &[pod(&start, status)], &BTreeMap::new()).unwrap()[&Serial(3)].state
        };
        for phase in ["Failed", "Succeeded"] {
            assert_eq!(state(&json!({ "status": { "phase": phase } })), ENDED);
            for server in [exit(137), exit(78), json!({ "running": {} }), json!({ "waiting": {} })] {
                assert_eq!(state(&container(phase, &server, &json!({}))), ENDED, "{start:?} {phase} {server}");
            }
            let clean_exit = if start == recover { PodState::Done } else { ENDED };
            assert_eq!(state(&container(phase, &exit(0), &json!({}))), clean_exit);
        }
    }
}

#[test]
fn a_recovery_is_judged_by_its_command_while_a_sidecar_keeps_the_pod_running() {
    for (code, expected) in [(0, PodState::Done), (1, PodState::Rejected), (137, PodState::Waiting)] {
        let status = container("Running", &json!({ "waiting": {} }), &json!({ "terminated": { "exitCode": code } }));
        let recovery = pod(&Start::Recover { lost: ClusterId(1) }, &status);
        assert_eq!(observe::pods(&plain_cluster(), &[recovery], &BTreeMap::new()).unwrap()[&Serial(3)].state, expected);
    }
}

#[test]
fn a_terminal_pod_is_reported_and_not_dialled() {
    let status = json!({ "status": { "phase": "Failed", "reason": "Evicted", "podIP": "127.0.0.2" } });
    let objects =
        Objects { pods: vec![pod(&Start::Bootstrap { token: 1 }, &status)], ..objects(&json!({ "version": "0.4.1" })) };
    assert!(objects.urls().is_empty());
    let status = report(&objects.cluster, &settled(3), &objects.pods, &Plan::Settled, None, &time(5).unwrap());
    let ready = status.conditions.iter().find(|one| one.type_ == "MembersReady").unwrap();
    assert_eq!((ready.status.as_str(), ready.message.as_str()), ("False", "orders-3: Failed: Evicted"));
}

#[test]
fn recreation_comes_before_replacement_and_needs_no_leader() {
    for state in [ENDED, PodState::Done] {
        let leader_view = with(settled(3), |observed| {
            pod_of(observed, 2).state = state;
            member(observed, 2).silent_since_s = Some(LONG_AGO_S);
        });
        for observed in [with(leader_view.clone(), make_unreachable), leader_view] {
            assert_eq!(step(&observed), Step::DeletePod { serial: Serial(2), force: false });
        }
    }
}

#[test]
fn repeated_terminations_back_off_and_reset() {
    let (mut observed, mut backoff) = (with(settled(1), make_unreachable), Backoff::default());
    pod_of(&mut observed, 1).state = ENDED;
    for (ran_s, delay_s) in [(1, 0), (1, 2), (1, 4), (1, 8), (1, 16), (1, 32), (1, 60), (1, 60), (600, 0)] {
        observed.now_s += ran_s;
        pod_of(&mut observed, 1).stamp.uid += 1;
        for _ in 0..delay_s {
            backoff.apply(&mut observed);
            assert!(waits(&observed).contains("back-off"));
            observed.now_s += 1;
        }
        backoff.apply(&mut observed);
        assert_eq!(step(&observed), Step::DeletePod { serial: Serial(1), force: false });
    }
}
