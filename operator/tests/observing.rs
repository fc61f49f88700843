//! Tests the conversion of API server objects into the planner's input.

use std::collections::BTreeMap;

use conclave_operator::{
    manifest::{self, Start},
    members::{MemberResponses, UnreachableSince},
    observe::{self, MEMBER, Objects, RETAINED_LABEL, ROLL_OUT},
    plan::{
        ClusterId, DiskState, Lifecycle, MemberId, Mode, Observed, PodState, Recovery, Request, Retention, Rollout,
        Serial, Stage, Stamp,
    },
    resource::{ConclaveCluster, ConclaveOperation, Phase, Unreadable},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::situations::{NOW_S, member, settled};

const UID: &str = "00112233-4455-6677-8899-aabbccddeeff";
const STAMP: Stamp = Stamp { uid: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff, version: 77 };
const CREATED_S: u64 = 1_790_000_000;

pub(crate) fn cluster(spec: &Value) -> ConclaveCluster {
    ConclaveCluster::new("orders", serde_json::from_value(spec.clone()).unwrap())
}

pub(crate) fn plain_cluster() -> ConclaveCluster {
    cluster(&json!({ "version": "0.4.1" }))
}

/// Adds the fields that the API server sets, then merges `change`.
pub(crate) fn stored<T: Serialize + DeserializeOwned>(object: &T, change: &Value) -> T {
    let mut stored = serde_json::to_value(object).unwrap();
    let meta =
        json!({ "metadata": { "uid": UID, "resourceVersion": "77", "creationTimestamp": "2026-09-21T14:13:20Z" } });
    merge(&mut stored, &meta);
    merge(&mut stored, change);
    serde_json::from_value(stored).unwrap()
}

/// A cluster that has no other objects yet.
pub(crate) fn objects(spec: &Value) -> Objects {
    let (pods, claims, secrets, operations, users, nodes) = Default::default();
    Objects { cluster: stored(&cluster(spec), &json!({})), pods, claims, secrets, operations, users, nodes }
}

fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                merge(into.entry(name).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from.clone(),
    }
}

/// Returns a Pod status with the server container's current and previous state.
pub(crate) fn container(phase: &str, state: &Value, last: &Value) -> Value {
    let server = json!({ "name": "conclave", "image": "", "imageID": "", "ready": false, "restartCount": 1, "state": state, "lastState": last });
    json!({ "status": { "phase": phase, "containerStatuses": [server] } })
}

#[test]
fn pod_state_follows_container_status() {
    let running = json!({ "running": { "startedAt": "2026-09-21T14:13:30Z" } });
    let ended = |code: i32| json!({ "terminated": { "exitCode": code, "finishedAt": "2026-09-21T14:13:40Z" } });
    let refused = |cause: &str| {
        let mut state = ended(78);
        state["terminated"]["message"] = json!({ "exit": 78, "cause": cause }).to_string().into();
        state
    };
    let waiting = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
    let none = json!({});
    let leaving = json!({ "metadata": { "deletionTimestamp": "2026-09-21T14:13:50Z" } });
    for (status, state, since_s) in [
        (json!({}), PodState::Waiting, 0),
        (json!({ "status": { "phase": "Pending" } }), PodState::Waiting, 0),
        (container("Running", &running, &none), PodState::Running, 10),
        (container("Running", &running, &refused("empty-data")), PodState::Running, 10),
        (container("Running", &waiting, &refused("empty-data")), PodState::Rejected, 20),
        (container("Running", &refused("data-lost"), &none), PodState::Rejected, 20),
        (container("Running", &waiting, &refused("newer-data")), PodState::Waiting, 20),
        (container("Running", &waiting, &ended(78)), PodState::Waiting, 20),
        (container("Running", &waiting, &ended(70)), PodState::Waiting, 20),
        (container("Running", &ended(0), &none), PodState::Waiting, 20),
        (container("Succeeded", &ended(0), &none), PodState::Done, 20),
        (leaving, PodState::Leaving, 30),
    ] {
        let (start, mode) = match state {
            PodState::Done => (Start::Recover { lost: ClusterId(0xcd) }, Mode::Recover),
            _ => (Start::Resume { cluster: None, member: None }, Mode::Resume(None)),
        };
        let created = manifest::pod(&cluster(&json!({ "version": "0.4.1" })), Serial(3), &start);
        let pods = observe::pods(&plain_cluster(), &[stored(&created, &status)], &BTreeMap::new()).unwrap();
        let pod = &pods[&Serial(3)];
        assert_eq!((pod.state, pod.since_s, pod.stamp), (state, CREATED_S + since_s, STAMP), "{status}");
        assert_eq!((pod.mode, pod.node_gone), (mode, false));
    }
}

#[test]
fn readiness_counts_from_the_last_transition() {
    let cluster = plain_cluster();
    let pod = manifest::pod(&cluster, Serial(3), &Start::Resume { cluster: None, member: None });
    let pod = stored(&pod, &container("Running", &json!({ "running": {} }), &json!({})));
    let ready_since_s = |status: &str| {
        let ready = json!({ "type": "Ready", "status": status, "lastTransitionTime": "2026-09-21T14:13:40Z" });
        let pod = stored(&pod, &json!({ "status": { "conditions": [ready] } }));
        observe::pods(&cluster, &[pod], &BTreeMap::new()).unwrap()[&Serial(3)].ready_since_s
    };
    assert_eq!(ready_since_s("False"), None);
    assert_eq!(ready_since_s("True"), Some(CREATED_S + 20));
}

#[test]
fn a_labelled_secret_is_shared_with_the_clusters_that_name_it() {
    let objects = objects(&json!({ "version": "0.4.1", "rootPasswordSecret": { "name": "passwords", "key": "root" } }));
    let uses = |name: &str, label: &str, namespace: Option<&str>| {
        let metadata = json!({ "name": name, "namespace": namespace, "labels": { "conclave.dev/cluster": label } });
        objects.uses(&serde_json::from_value(json!({ "metadata": metadata })).unwrap())
    };
    assert!(uses("passwords", "books", None) && uses("orders-client", "orders", None));
    assert!(!uses("orders-client", "books", None) && !uses("passwords", "orders", Some("elsewhere")));
}

/// The seed counts as failed until the restore succeeds, including during retries.
#[test]
fn a_failed_restore_marks_the_seed_as_failed() {
    let location = json!({ "restore": { "place": { "claim": "backups" } } });
    let cluster = cluster(&json!({ "version": "0.4.1", "bootstrap": location }));
    let created = manifest::pod(&cluster, Serial(0), &Start::Bootstrap { token: 1 });
    let ended = |code: i32| json!({ "terminated": { "exitCode": code, "finishedAt": "2026-09-21T14:13:40Z" } });
    let running = json!({ "running": { "startedAt": "2026-09-21T14:13:50Z" } });
    for (state, last, expected) in [
        (&running, json!({}), PodState::Waiting),
        (&ended(1), json!({}), PodState::Rejected),
        (&running, ended(1), PodState::Rejected),
        (&ended(0), ended(1), PodState::Waiting),
    ] {
        let restore = json!({ "name": "restore", "image": "", "imageID": "", "ready": false, "restartCount": 1, "state": state, "lastState": last });
        let pod = stored(&created, &json!({ "status": { "phase": "Pending", "initContainerStatuses": [restore] } }));
        assert_eq!(
            observe::pods(&plain_cluster(), &[pod], &BTreeMap::new()).unwrap()[&Serial(0)].state,
            expected,
            "{state}, {last}"
        );
    }
}

#[test]
fn zone_and_node_loss_are_read_from_the_node() {
    let created =
        manifest::pod(&cluster(&json!({ "version": "0.4.1" })), Serial(3), &Start::Join { through: Vec::new() });
    let pod: Pod = stored(&created, &json!({ "spec": { "nodeName": "a" } }));
    let node = |spec: Value| -> Node {
        serde_json::from_value(
            json!({ "metadata": { "labels": { "topology.kubernetes.io/zone": "west" } }, "spec": spec }),
        )
        .unwrap()
    };
    let off = json!({ "taints": [{ "key": "node.kubernetes.io/out-of-service", "effect": "NoExecute" }] });
    let unreachable = json!({ "taints": [{ "key": "node.kubernetes.io/unreachable", "effect": "NoExecute" }] });
    for (nodes, gone, zone) in [
        (vec![("a", node(json!({})))], false, "west"),
        (vec![("a", node(unreachable))], false, "west"),
        (vec![("a", node(off))], true, "west"),
        (vec![("b", node(json!({})))], true, ""),
    ] {
        let nodes = nodes.into_iter().map(|(name, node)| (name.to_owned(), node)).collect();
        let pods = observe::pods(&plain_cluster(), std::slice::from_ref(&pod), &nodes).unwrap();
        let found = pods[&Serial(3)].location.as_ref().and_then(|location| location.zone.as_deref());
        assert_eq!((pods[&Serial(3)].node_gone, found.unwrap_or_default()), (gone, zone));
    }
}

/// It has the labels of a member, so it may hold a member's disk.
#[test]
fn an_unrecognized_member_pod_blocks_reconciliation() {
    let created =
        manifest::pod(&cluster(&json!({ "version": "0.4.1" })), Serial(3), &Start::Recover { lost: ClusterId(0xcd) });
    let by_hand: Pod = stored(&created, &json!({ "spec": { "containers": [{ "name": "shell" }] } }));
    assert_eq!(
        observe::pods(&plain_cluster(), &[by_hand], &BTreeMap::new()),
        Err(Unreadable::Pod("orders-3".to_owned()))
    );
}

#[test]
fn disks_are_read_from_claims() {
    let claim = manifest::disk(&cluster(&json!({ "version": "0.4.1" })), Serial(3), 8 << 30);
    let read = |change: &Value| {
        let claim: PersistentVolumeClaim = stored(&claim, change);
        observe::disks(&plain_cluster(), &[claim]).map(|disks| disks[&Serial(3)].clone())
    };
    let fresh = read(&json!({})).unwrap();
    assert_eq!((fresh.stamp, fresh.member, fresh.bytes, fresh.retained), (STAMP, None, 8 << 30, false));
    assert_eq!(read(&json!({ "status": { "phase": "Bound" } })).unwrap().state, DiskState::Intact);
    assert_eq!(read(&json!({ "status": { "phase": "Lost" } })).unwrap().state, DiskState::Lost);
    let leaving = json!({ "metadata": { "deletionTimestamp": "2026-09-21T14:13:50Z" }, "status": { "phase": "Lost" } });
    assert_eq!(read(&leaving).unwrap().state, DiskState::Leaving);
    let labelled =
        read(&json!({ "metadata": { "labels": { MEMBER: "8e9e05c52164694d", RETAINED_LABEL: "true" } } })).unwrap();
    assert_eq!((labelled.member, labelled.retained), (Some(MemberId(0x8e9e_05c5_2164_694d)), true));
    let by_hand = read(&json!({ "metadata": { "labels": { MEMBER: "three" } } }));
    assert_eq!(by_hand, Err(Unreadable::Id("three".to_owned())));
}

#[test]
fn desired_state_is_read_from_the_resource() {
    let of = |spec: Value, meta: Value| -> ConclaveCluster { stored(&cluster(&spec), &json!({ "metadata": meta })) };
    let plain = observe::desired(&of(json!({ "version": "0.4.1" }), json!({}))).unwrap();
    assert_eq!(
        (plain.lifecycle, plain.replicas, plain.disk_bytes, plain.rollout),
        (Lifecycle::Running, 3, 8 << 30, Rollout::Now)
    );
    assert_eq!((plain.when_deleted, plain.when_scaled), (Retention::Retain, Retention::Delete));
    assert_eq!((plain.repair, plain.lost_after_s, plain.min_ready_s), (true, 300, 10));
    let lifecycle = |spec, meta| observe::desired(&of(spec, meta)).unwrap().lifecycle;
    let both = json!({ "version": "0.4.1", "paused": true, "hibernate": true });
    assert_eq!(lifecycle(both.clone(), json!({})), Lifecycle::Paused);
    assert_eq!(lifecycle(both, json!({ "deletionTimestamp": "2026-09-21T14:13:50Z" })), Lifecycle::Deleted);
    assert_eq!(lifecycle(json!({ "version": "0.4.1", "hibernate": true }), json!({})), Lifecycle::Hibernating);
    let rollout = |allowed: &str| {
        let spec = json!({ "version": "0.4.1", "update": { "strategy": "Supervised" } });
        observe::desired(&of(spec, json!({ "generation": 5, "annotations": { ROLL_OUT: allowed } }))).unwrap().rollout
    };
    assert_eq!(rollout("5"), Rollout::Now);
    assert!(matches!(rollout("4"), Rollout::Held(_)), "that was another change");
}

#[test]
fn progress_is_read_from_the_status() {
    let created: ConclaveCluster = stored(&cluster(&json!({ "version": "0.4.1" })), &json!({}));
    let first = observe::status(&created).unwrap();
    assert_eq!((first.version, first.next_serial, first.stage), (77, Serial(0), Stage::New));
    let progress = json!({ "form": 1, "nextSerial": 3, "stage": { "founding": { "seed": 2 } } });
    let later = observe::status(&stored(&created, &json!({ "status": { "progress": progress } }))).unwrap();
    assert_eq!((later.next_serial, later.stage), (Serial(3), Stage::Bootstrapping { seed: Serial(2) }));
}

/// A recovery request is valid once, for one cluster and one hour.
#[test]
fn a_recovery_request_applies_once_and_expires() {
    let operation = |created: &str, survivor: &str, status: Value| -> ConclaveOperation {
        let task = json!({ "recoverQuorum": { "survivor": survivor, "acceptDataLoss": true } });
        serde_json::from_value(json!({
            "metadata": { "name": "save", "uid": UID, "creationTimestamp": created },
            "spec": { "cluster": "orders", "task": task }, "status": status,
        }))
        .unwrap()
    };
    let (now_s, fresh, old) = (CREATED_S + 7_200, "2026-09-21T16:13:20Z", "2026-09-21T15:13:19Z");
    let pending = json!({ "phase": "Pending" });
    let request = STAMP.uid;
    let wanted = Some(Recovery { request, survivor: Serial(2) });
    for (operation, recovery, phase) in [
        (operation(fresh, "orders-2", Value::Null), wanted, Phase::Pending),
        (operation(old, "orders-2", pending.clone()), None, Phase::Rejected),
        // A started recovery continues.
        (operation(old, "orders-2", json!({ "phase": "Running" })), wanted, Phase::Rejected),
        (operation(fresh, "orders-2", json!({ "phase": "Rejected" })), None, Phase::Pending),
        (operation(fresh, "books-2", pending.clone()), None, Phase::Rejected),
        (operation(fresh, "orders-02", pending), None, Phase::Rejected),
    ] {
        let cluster = stored(&cluster(&json!({ "version": "0.4.1" })), &json!({}));
        let (pods, claims, nodes) = (Vec::new(), Vec::new(), BTreeMap::new());
        let objects = Objects {
            cluster,
            pods,
            claims,
            secrets: Vec::new(),
            operations: vec![operation.clone()],
            users: Vec::new(),
            nodes,
        };
        let mut observed = objects.observed(now_s, &MemberResponses::default(), &UnreachableSince::default()).unwrap();
        assert_eq!(observed.desired.recovery, recovery, "{operation:?}");
        let reported = |observed: &Observed| observe::progress_of(&operation, &objects, observed).unwrap().phase;
        assert_eq!(reported(&observed), phase, "{operation:?}");
        observed.status.recovered = Some(request);
        assert_eq!(reported(&observed), Phase::Succeeded);
    }
}

/// Returns an operation on a cluster with two Pods, created ten seconds apart.
fn with_operation(task: &Value, created: &str, status: &Value) -> Objects {
    let cluster = stored(&cluster(&json!({ "version": "0.4.1" })), &json!({}));
    let pod = |serial, created: &str| {
        let start = Start::Resume { cluster: None, member: None };
        stored(
            &manifest::pod(&cluster, Serial(serial), &start),
            &json!({ "metadata": { "creationTimestamp": created } }),
        )
    };
    let pods = vec![pod(1, "2026-09-21T14:13:20Z"), pod(2, "2026-09-21T14:13:30Z")];
    let operation = serde_json::from_value(json!({
        "metadata": { "name": "once", "uid": UID, "creationTimestamp": created },
        "spec": { "cluster": "orders", "task": task, "ttlSecondsAfterFinished": 60 }, "status": status,
    }));
    Objects {
        pods,
        claims: Vec::new(),
        nodes: BTreeMap::new(),
        operations: vec![operation.unwrap()],
        users: Vec::new(),
        secrets: Vec::new(),
        cluster,
    }
}

#[test]
fn only_accepted_unfinished_operations_are_pending() {
    let running = json!({ "phase": "Running", "revision": 7 });
    let (before, between, after) = ("2026-09-21T14:13:19Z", "2026-09-21T14:13:25Z", "2026-09-21T14:13:31Z");
    let restart = |serials: &[u32]| vec![Request::Restart(serials.iter().copied().map(Serial).collect())];
    for (task, created, status, wanted) in [
        (json!({ "restart": {} }), after, &running, restart(&[1, 2])),
        (json!({ "restart": {} }), between, &running, restart(&[1])),
        (json!({ "restart": {} }), before, &running, restart(&[])),
        (json!({ "restart": { "member": "orders-2" } }), after, &running, restart(&[2])),
        (json!({ "restart": {} }), after, &Value::Null, vec![]),
        (json!({ "restart": {} }), after, &json!({ "phase": "Succeeded" }), vec![]),
        (json!({ "moveLeader": { "to": "orders-2" } }), after, &running, vec![Request::Lead(Serial(2))]),
        (json!({ "replace": { "member": "orders-2" } }), after, &running, vec![Request::Replace(Serial(2))]),
        // The revision is fixed when the operation starts.
        (json!({ "compact": {} }), after, &running, vec![Request::Compact(7)]),
    ] {
        let objects = with_operation(&task, created, status);
        let observed = objects.observed(CREATED_S, &MemberResponses::default(), &UnreachableSince::default()).unwrap();
        assert_eq!(observed.desired.requests, wanted, "{task} {created} {status}");
    }
}

#[test]
fn operation_status_reports_progress() {
    let observed = settled(3);
    for (task, phase, message, revision) in [
        (json!({ "compact": {} }), Phase::Running, "before revision 1000", Some(1_000)),
        (json!({ "compact": { "revision": 9 } }), Phase::Running, "before revision 9", Some(9)),
        (json!({ "restart": { "member": "books-1" } }), Phase::Rejected, "no such Pod", None),
        (json!({ "replace": { "member": "books-1" } }), Phase::Rejected, "name of its Pod", None),
        (json!({ "moveLeader": { "to": "orders-9" } }), Phase::Rejected, "does not belong", None),
    ] {
        let objects = with_operation(&task, "1970-01-12T13:46:00Z", &Value::Null);
        let mut operation = objects.operations[0].clone();
        let reported = observe::progress_of(&operation, &objects, &observed).unwrap();
        assert_eq!((reported.phase, reported.revision), (phase, revision), "{task}: {}", reported.message);
        assert!(reported.message.contains(message), "{task}: {}", reported.message);
        assert_eq!(reported.finished_at.is_some(), phase.is_finished());
        operation.status = Some(reported);
        let has_outlived_ttl = |after_s| observe::has_outlived_ttl(&operation, NOW_S + after_s);
        assert_eq!([has_outlived_ttl(59), has_outlived_ttl(60)], [false, phase.is_finished()]);
    }
}

#[test]
fn a_restart_succeeds_only_if_its_members_rejoin() {
    let mut observed = settled(3);
    member(&mut observed, 2).silent_since_s = Some(NOW_S);
    for (restart, created, phase) in [
        (json!({ "member": "orders-1" }), "1970-01-12T13:46:00Z", Phase::Succeeded),
        (json!({ "member": "orders-2" }), "1970-01-12T13:46:00Z", Phase::Running),
        (json!({}), "1970-01-12T12:00:00Z", Phase::Rejected),
    ] {
        let objects = with_operation(&json!({ "restart": restart }), created, &json!({ "phase": "Running" }));
        let reported = observe::progress_of(&objects.operations[0], &objects, &observed).unwrap();
        assert_eq!(reported.phase, phase, "{restart}: {}", reported.message);
    }
}
