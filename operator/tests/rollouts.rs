//! A bad change costs at most one Pod, and changing the spec again always recovers.

use conclave_operator::{
    manifest::{self, Start},
    observe,
    plan::{Observed, OperationKind, Plan, PodState, Reason, Request, Rollout, Serial, Step, plan},
    resource::PodTemplate,
};
use serde_json::json;

use crate::{
    observing::{cluster, plain_cluster, stored},
    situations::{
        LONG_AGO_S, NOW_S, begins, id, make_unreachable, member, member_list, pod_of, reason, settled, stamp, step,
        waits, with, write_status,
    },
};

fn hold(observed: &mut Observed) {
    observed.desired.rollout = Rollout::Held("approval".to_owned());
}

fn restart(serial: u32) -> OperationKind {
    OperationKind::Restart { serial: Serial(serial), pod: stamp(serial) }
}

fn delete(serial: u32) -> Step {
    Step::DeletePod { serial: Serial(serial), force: false }
}

fn fail(observed: &mut Observed, serial: u32, state: PodState) {
    let pod = pod_of(observed, serial);
    pod.state = state;
    pod.ready_since_s = None;
    pod.failing = true;
}

/// The last member has moved to template 2, and its Pod is in this state and not ready.
fn halted(replicas: u32, state: PodState) -> Observed {
    with(settled(replicas), |observed| {
        observed.desired.template = 2;
        observed.status = observed.status_after_moving(Serial(replicas)).unwrap();
        pod_of(observed, replicas).template = 2;
        fail(observed, replicas, state);
        member(observed, replicas).silent_since_s = (state != PodState::Running).then_some(LONG_AGO_S);
    })
}

#[test]
fn a_failing_update_stops_at_one_pod_and_is_reverted_without_approval() {
    for state in [PodState::Running, PodState::Waiting, PodState::Rejected] {
        let mut observed = halted(3, state);
        assert_eq!(reason(&observed), Reason::PodsDoNotStart, "{state:?}");
        assert_eq!([1, 2, 3].map(|serial| observed.revision_for(Serial(serial)).template), [1, 1, 2]);

        observed.desired.template = 1;
        hold(&mut observed);
        if state == PodState::Running {
            write_status(&mut observed);
            assert_eq!(begins(&observed), restart(3));
        } else {
            assert_eq!(step(&observed), delete(3));
        }
    }
}

#[test]
fn the_previous_release_is_upgraded_in_one_rollout() {
    let desired = |version| observe::desired(&cluster(&json!({ "version": version }))).unwrap().template;
    let (old, new) = (desired("0.7.0"), desired(env!("CARGO_PKG_VERSION")));
    let mut observed = settled(3);
    observed.pods.values_mut().for_each(|pod| pod.template = old);
    observed.status.working.as_mut().unwrap().template = old;
    observed.desired.template = old;
    assert_eq!(plan(&observed), Plan::Settled);

    observed.desired.template = new;
    write_status(&mut observed);
    assert!((1..=3).any(|serial| observed.revision_for(Serial(serial)).template == new));
}

#[test]
fn running_read_replicas_do_not_hide_a_lost_quorum() {
    let mut observed = with(halted(5, PodState::Waiting), make_unreachable);
    observed.desired.replicas = 3;
    observed.desired.read_replicas = 2;
    for serial in [1, 2] {
        observed.disks.get_mut(&Serial(serial)).unwrap().read_replica = true;
    }
    for serial in [3, 4] {
        fail(&mut observed, serial, PodState::Waiting);
    }
    hold(&mut observed);
    assert_eq!(reason(&observed), Reason::QuorumLost);
}

#[test]
fn a_failing_read_replica_is_not_blamed_for_a_lost_quorum() {
    let mut observed = with(halted(4, PodState::Waiting), make_unreachable);
    observed.desired.replicas = 3;
    observed.desired.read_replicas = 1;
    observed.disks.get_mut(&Serial(4)).unwrap().read_replica = true;
    for serial in [1, 2] {
        fail(&mut observed, serial, PodState::Waiting);
    }
    hold(&mut observed);
    assert_eq!(reason(&observed), Reason::QuorumLost);
}

#[test]
fn a_sole_member_is_reverted_without_a_leader() {
    for state in [PodState::Running, PodState::Waiting, PodState::Rejected] {
        let mut observed = with(halted(1, state), make_unreachable);
        assert_eq!(reason(&observed), Reason::PodsDoNotStart, "a recovery must not be advised");
        observed.desired.template = 1;
        assert_eq!(step(&observed), delete(1));
    }
}

#[test]
fn an_update_that_cuts_a_member_off_does_not_spread_and_is_reverted_without_a_leader() {
    let mut observed = with(halted(3, PodState::Running), make_unreachable);
    pod_of(&mut observed, 3).failing = false;
    fail(&mut observed, 2, PodState::Waiting);
    assert!(matches!(plan(&observed), Plan::Blocked(_)), "the evicted member must keep the working revision");

    observed.desired.template = 1;
    assert_eq!(step(&observed), delete(3));

    pod_of(&mut observed, 3).ready_since_s = Some(LONG_AGO_S);
    assert!(matches!(plan(&observed), Plan::Blocked(_)), "a ready Pod may be part of a quorum");
}

#[test]
fn a_working_revision_that_stops_working_can_be_corrected() {
    let mut observed = with(settled(3), make_unreachable);
    (1..=3).for_each(|serial| fail(&mut observed, serial, PodState::Waiting));
    observed.desired.template = 2;
    assert_eq!(reason(&with(observed.clone(), hold)), Reason::QuorumLost);

    for serial in 1..=2 {
        write_status(&mut observed);
        assert_eq!(step(&observed), delete(serial));
        pod_of(&mut observed, serial).template = 2;
        assert!(matches!(plan(&observed), Plan::Blocked(_)), "the next member must wait for this one");
        pod_of(&mut observed, serial).state = PodState::Running;
        pod_of(&mut observed, serial).failing = false;
    }
}

#[test]
fn pods_that_are_all_unready_can_be_corrected() {
    let mut observed = with(settled(3), |observed| observed.desired.template = 2);
    (1..=3).for_each(|serial| fail(&mut observed, serial, PodState::Running));
    assert_eq!(begins(&observed), restart(2));
}

#[test]
fn a_serving_pod_is_not_removed_while_another_is_unready() {
    let unready = with(settled(3), |observed| pod_of(observed, 3).ready_since_s = None);
    for request in [Request::Restart([Serial(2)].into()), Request::Replace(Serial(2))] {
        assert!(
            waits(&with(unready.clone(), |observed| observed.desired.requests = vec![request])).contains("healthy")
        );
    }
    assert_eq!(
        begins(&with(unready, |observed| observed.desired.replicas = 1)),
        OperationKind::Remove { member: id(3) }
    );

    let mut restarting = with(settled(3), |observed| observed.desired.template = 2);
    write_status(&mut restarting);
    pod_of(&mut restarting, 3).ready_since_s = Some(NOW_S - 4);
    assert!(waits(&restarting).contains("to be ready"));
    restarting.now_s += 1;
    assert_eq!(step(&restarting), delete(2));
}

#[test]
fn a_change_of_resources_needs_approval_and_restarts_each_server() {
    let mut observed = with(settled(3), |observed| observed.desired.resources_hash = 2);
    assert!(waits(&with(observed.clone(), hold)).contains("approval"));

    for serial in [2, 3, 1] {
        assert_eq!(begins(&observed), restart(serial));
        pod_of(&mut observed, serial).resources_hash = Some(2);
        pod_of(&mut observed, serial).ready_since_s = Some(observed.now_s);
        assert!(waits(&observed).contains("minReadySeconds"));
        observed.now_s += observed.desired.min_ready_s;
    }
    write_status(&mut observed);
    assert_eq!(observed.status.working, Some(observed.desired.revision()));
    assert_eq!(plan(&observed), Plan::Settled);
}

#[test]
fn an_upgrade_is_finalized_only_on_request_and_after_its_rollout() {
    let mut observed = with(settled(3), |observed| member_list(observed).finalizable = true);
    assert_eq!(plan(&observed), Plan::Settled);
    observed.desired.finalize = true;
    assert_eq!(step(&observed), Step::FinalizeUpgrade);
    assert!(waits(&with(observed.clone(), |observed| pod_of(observed, 3).ready_since_s = None)).contains("finalized"));
    observed.desired.template = 2;
    assert!(waits(&with(observed, hold)).contains("approval"));

    let finalizes = |version| {
        observe::desired(&cluster(&json!({ "version": version, "finalizeVersion": "0.2.0" }))).unwrap().finalize
    };
    assert_eq!(["0.2.0", "0.3.0"].map(finalizes), [true, false]);
}

#[test]
fn the_stored_template_gives_the_same_pod() {
    let spec = json!({
        "version": "0.3.0", "image": { "repository": "example.com/conclave" }, "server": { "logLevel": "warn" },
        "pod": { "resources": {}, "sidecars": [{ "name": "logs" }] }, "console": "ReadOnly", "discovery": { "dns": true },
        "zookeeper": { "enabled": true }, "tls": { "clientCertificates": "Optional" }, "service": { "ipFamilies": ["IPv6"] },
    });
    let original = stored(&cluster(&spec), &json!({}));
    let changed =
        stored(&plain_cluster(), &json!({ "status": { "workingTemplate": PodTemplate::of(&original.spec) } }));
    let [restored, expected] = [changed.with_working_template().unwrap(), original]
        .map(|cluster| manifest::pod(&cluster, Serial(0), &Start::Resume { cluster: None, member: None }));
    assert_eq!(restored, expected);
}
