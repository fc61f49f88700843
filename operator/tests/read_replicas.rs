//! Read replicas stay apart from the quorum. The model checker covers their lifecycle.

use conclave_operator::{
    manifest::{self, READ_REPLICA, Start},
    plan::{Disk, ListedMember, Observed, OperationKind, Plan, Serial, Step, min_available, plan},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    manifests::cluster,
    situations::{LONG_AGO_S, NOW_S, begins, disk, id, member, pod_of, settled, step, voter, waits, with},
};

/// Voters 1 to 3 and replicas 4 and 5.
fn with_replicas() -> Observed {
    with(settled(5), |observed| {
        (observed.desired.replicas, observed.desired.read_replicas) = (3, 2);
        for serial in [4, 5] {
            *member(observed, serial) = ListedMember { voter: false, read_replica: true, ready: true, ..voter(serial) };
            observed.disks.insert(Serial(serial), Disk { read_replica: true, ..disk(serial) });
        }
    })
}

#[test]
fn replicas_are_not_promoted_removed_or_counted_in_the_budget() {
    assert_eq!((plan(&with_replicas()), min_available(&with_replicas())), (Plan::Settled, Some(2)));
}

#[test]
fn a_replica_that_cannot_be_created_blocks_no_work_on_voters() {
    let unlisted = with(settled(3), |observed| observed.desired.read_replicas = 1);
    assert_eq!(step(&unlisted), Step::AddReadReplica { serial: Serial(4) });
    let without_pod = with(with_replicas(), |observed| {
        observed.pods.remove(&Serial(4));
        member(observed, 4).silent_since_s = Some(NOW_S);
    });
    assert!(matches!(step(&without_pod), Step::CreatePod { serial: Serial(4), .. }));
    for observed in [unlisted, without_pod] {
        let lost = with(observed.clone(), |observed| member(observed, 2).silent_since_s = Some(LONG_AGO_S));
        assert!(matches!(begins(&lost), OperationKind::Add { replaces, .. } if replaces == Some(id(2))));
        let upgraded = with(observed, |observed| observed.desired.template = 2);
        assert!(matches!(begins(&upgraded), OperationKind::Restart { serial: Serial(2), .. }));
    }
}

#[test]
fn replicas_restart_one_at_a_time() {
    let mut observed = with(with_replicas(), |observed| pod_of(observed, 5).template = 0);
    assert!(matches!(begins(&observed), OperationKind::Restart { serial: Serial(5), .. }));
    pod_of(&mut observed, 4).since_s = NOW_S;
    assert!(waits(&observed).contains("healthy"));
}

#[test]
fn a_silent_replica_is_replaced_only_if_it_had_started() {
    let mut observed = with(with_replicas(), |observed| member(observed, 4).silent_since_s = Some(LONG_AGO_S));
    assert_eq!(begins(&observed), OperationKind::Remove { member: id(4) });
    member(&mut observed, 4).started = false;
    assert!(waits(&observed).contains("read replica"));
}

#[test]
fn only_the_read_service_selects_replicas() {
    let labels = json!({ "conclave.dev/serves": "true", READ_REPLICA: "true" });
    let cluster = cluster(&json!({ "version": "0.4.1", "readReplicas": 1, "pod": { "labels": labels } }));
    let start = Start::Resume { cluster: None, member: None };
    let pods = [manifest::pod, manifest::read_replica_pod].map(|build| build(&cluster, Serial(1), &start));
    for (selector, expected) in [
        (manifest::clients(&cluster).spec.unwrap().selector, [true, false]),
        (manifest::budget(&cluster, 2).spec.unwrap().selector.unwrap().match_labels, [true, false]),
        (manifest::read_service(&cluster).unwrap().spec.unwrap().selector, [false, true]),
    ] {
        let selected = pods
            .each_ref()
            .map(|pod| selector.iter().flatten().all(|(name, value)| pod.labels().get(name) == Some(value)));
        assert_eq!(selected, expected, "{selector:?}");
    }
}
