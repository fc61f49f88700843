//! A resource without a status resumes the cluster on its disks, or refuses to guess.

use conclave_operator::{
    manifest,
    members::{MemberResponses, UnreachableSince},
    observe::{BOOTSTRAP, MEMBER, Objects, RETAINED_LABEL, SEED},
    plan::{
        ClusterId, Disk, DiskState, Guard, MemberId, Mode, Observed, OperationKind, Plan, Reason, Serial, Stage,
        Status, Step, plan,
    },
    resource::{TlsMode, Unreadable},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    observing::{objects, stored},
    situations::{CLUSTER, NOW_S, begins, disk, empty_state, id, member, pod, reason, settled, step, waits, with},
};

const OTHER: Option<ClusterId> = Some(ClusterId(0xc2));

fn with_disks(disks: &[(u32, Disk)]) -> Observed {
    with(empty_state(3), |observed| {
        observed.disks = disks.iter().map(|(serial, disk)| (Serial(*serial), disk.clone())).collect()
    })
}

fn adopted(observed: &Observed) -> Status {
    let Step::WriteStatus(status) = step(observed) else { panic!("not adopted") };
    assert_eq!(status.stage, Stage::Running { cluster: CLUSTER, operation: None });
    status
}

#[test]
fn disks_of_removed_members_are_skipped_and_their_serials_not_reused() {
    let removed = Disk { retained: true, cluster: OTHER, ..disk(9) };
    assert_eq!(adopted(&with_disks(&[(2, disk(2)), (5, disk(5)), (9, removed)])).next_serial, Serial(10));
}

#[test]
fn mixed_removed_or_unlabelled_disks_block() {
    for observed in [
        with_disks(&[(1, disk(1)), (2, Disk { cluster: OTHER, ..disk(2) })]),
        with_disks(&[(1, Disk { retained: true, ..disk(1) })]),
        with_disks(&[(1, Disk { member: None, cluster: None, ..disk(1) })]),
    ] {
        assert_eq!(reason(&observed), Reason::DisksOfBefore);
    }
}

#[test]
fn the_serial_of_a_member_without_a_disk_is_not_reused() {
    let observed = with(settled(3), |observed| {
        observed.disks.remove(&Serial(3));
        observed.pods.remove(&Serial(3));
        observed.status.next_serial = Serial(3);
        member(observed, 3).silent_since_s = Some(NOW_S);
    });
    assert_eq!(begins(&observed), OperationKind::Add { serial: Serial(4), replaces: Some(id(3)) });
}

#[test]
fn disks_that_do_not_fit_the_member_list_are_never_deleted() {
    assert_eq!(reason(&with(settled(1), |observed| member(observed, 1).serial = None)), Reason::DisksOfBefore);
    for cluster in [None, OTHER] {
        let observed = with(settled(1), |observed| observed.disks.extend([(Serial(7), Disk { cluster, ..disk(7) })]));
        assert_eq!(step(&observed), Step::KeepDisk { serial: Serial(7) });
    }
}

/// A claim without a cluster ID, and a resource that asks for a restore.
fn with_old_claim() -> Objects {
    let mut objects =
        objects(&json!({ "version": "0.4.1", "bootstrap": { "restore": { "place": { "claim": "b" } } } }));
    let claim = manifest::disk(&objects.cluster, Serial(2), 8 << 30);
    objects.claims.push(stored(&claim, &json!({ "metadata": { "labels": { MEMBER: "ab" } } })));
    objects
}

#[test]
fn a_claim_without_a_cluster_id_is_adopted_once_its_member_responds() {
    let observe = |responses: &MemberResponses| {
        with_old_claim().observed(NOW_S, responses, &UnreachableSince::default()).unwrap()
    };
    let resume = Step::CreatePod { serial: Serial(2), mode: Mode::Resume(Some(MemberId(0xab))) };
    assert_eq!(step(&observe(&MemberResponses::default())), resume);
    let from = |id| MemberResponses {
        clusters: [CLUSTER].into(),
        infos: [(MemberId(id), Default::default())].into(),
        ..MemberResponses::default()
    };
    assert_eq!(step(&observe(&from(0xff))), resume);
    assert_eq!(adopted(&observe(&from(0xab))).next_serial, Serial(3));
}

#[test]
fn a_claim_from_another_namespace_is_refused() {
    let mut objects = with_old_claim();
    objects.cluster.metadata.namespace = Some("copy".to_owned());
    let observed = objects.observed(NOW_S, &MemberResponses::default(), &UnreachableSince::default());
    assert!(matches!(observed, Err(Unreadable::MovedDisk { .. })), "{observed:?}");
}

#[test]
fn a_failed_first_install_is_cleared_away_pod_first() {
    let unused = Disk { member: None, cluster: None, seed: true, disposable: true, ..disk(1) };
    let mut observed = with_disks(&[(1, unused.clone())]);
    observed.pods.insert(Serial(1), pod(1));
    assert_eq!(step(&observed), Step::DeletePod { serial: Serial(1), force: false });
    observed.pods.clear();
    assert_eq!(step(&observed), Step::DeleteDisk { serial: Serial(1) });
    assert!(waits(&with_disks(&[(1, Disk { state: DiskState::Leaving, ..unused.clone() })])).contains("deleted"));

    // Nothing is deleted beside a disk that may have served.
    adopted(&with_disks(&[(1, unused.clone()), (2, disk(2))]));
    let unknown = Disk { disposable: false, ..unused.clone() };
    assert_eq!(reason(&with_disks(&[(1, unused.clone()), (2, unknown)])), Reason::DisksOfBefore);
    assert_eq!(reason(&with_disks(&[(1, Disk { retained: true, ..unused })])), Reason::DisksOfBefore);
}

#[test]
fn a_first_claim_is_deleted_only_without_a_volume_and_otherwise_used_again() {
    let mut objects = objects(&json!({ "version": "0.4.1" }));
    let claim = manifest::disk(&objects.cluster, Serial(0), 8 << 30);
    let observe =
        |objects: &Objects| objects.observed(NOW_S, &MemberResponses::default(), &UnreachableSince::default());
    let seed = json!({ "labels": { SEED: "true" } });

    for with_volume in [
        json!({ "metadata": seed, "spec": { "volumeName": "data" }, "status": { "phase": "Pending" } }),
        json!({ "metadata": seed, "status": { "phase": "Bound" } }),
    ] {
        objects.claims = vec![stored(&claim, &with_volume)];
        let Step::WriteStatus(status) = step(&observe(&objects).unwrap()) else { panic!("not used again") };
        assert_eq!((status.stage, status.next_serial), (Stage::Bootstrapping { seed: Serial(0) }, Serial(1)));
    }

    // Another TLS setting changes the peer URL, which only a disposable claim allows.
    objects.cluster.spec.tls.mode = TlsMode::Disabled;
    for (change, is_disposable) in [
        (json!({ "metadata": seed, "status": { "phase": "Pending" } }), true),
        (json!({ "metadata": seed, "status": { "phase": "Bound" } }), false),
        (json!({ "metadata": seed, "status": { "phase": "Lost" } }), false),
        (json!({ "metadata": { "labels": { SEED: "true", MEMBER: "ab" } } }), false),
        (json!({ "metadata": seed, "spec": { "dataSource": { "kind": "VolumeSnapshot", "name": "a" } } }), false),
        (json!({ "metadata": seed, "spec": { "selector": { "matchLabels": { "a": "b" } } } }), false),
        (json!({ "metadata": {} }), false),
    ] {
        objects.claims = vec![stored(&claim, &change)];
        let expected = is_disposable.then_some(Step::DeleteDisk { serial: Serial(0) });
        assert_eq!(observe(&objects).ok().as_ref().map(step), expected, "{change}");
    }
}

#[test]
fn a_disk_that_has_changed_since_the_plan_is_neither_adopted_nor_discarded() {
    let unused = Disk { member: None, cluster: None, seed: true, disposable: true, ..disk(1) };
    for mut observed in [with_disks(&[(1, disk(1)), (2, disk(2))]), with_disks(&[(1, unused)])] {
        let Plan::Act(planned) = plan(&observed) else { panic!("no step") };
        let may_run = |observed: &Observed| planned.guards.iter().all(|guard: &Guard| guard.holds(observed));
        assert!(may_run(&observed));

        // Both a deletion and a binding raise the resource version.
        observed.disks.last_entry().unwrap().get_mut().stamp.version += 1;
        assert!(!may_run(&observed), "{planned:?}");
    }
}

#[test]
fn a_second_attempt_uses_the_first_claim_only_for_the_same_bootstrap() {
    let restoring = |claim: Option<&str>| {
        let bootstrap = claim.map(|claim| json!({ "restore": { "place": { "claim": claim } } }));
        objects(&json!({ "version": "0.4.1", "bootstrap": bootstrap }))
    };
    let seed_claim = |owner: &Objects, serial| {
        let mut claim = manifest::disk(&owner.cluster, Serial(serial), 8 << 30);
        claim.annotations_mut().extend(manifest::bootstrap_hash(&owner.cluster).map(|hash| (BOOTSTRAP.into(), hash)));
        stored(&claim, &json!({ "metadata": { "labels": { SEED: "true" } }, "status": { "phase": "Bound" } }))
    };
    let next_step = |objects: &Objects| {
        step(&objects.observed(NOW_S, &MemberResponses::default(), &UnreachableSince::default()).unwrap())
    };
    let assert_seed = |objects: &Objects, serial| {
        let Step::WriteStatus(status) = next_step(objects) else { panic!("no seed") };
        assert_eq!((status.stage, status.next_serial.0), (Stage::Bootstrapping { seed: Serial(serial) }, serial + 1));
    };

    for (first, second) in [(Some("a"), Some("b")), (None, Some("b")), (Some("a"), None)] {
        let mut first = restoring(first);
        first.claims = vec![seed_claim(&first, 0)];
        assert_seed(&first, 0);

        let mut second = Objects { claims: first.claims, ..restoring(second) };
        let pod = manifest::pod(&first.cluster, Serial(0), &manifest::Start::Bootstrap { token: 1 });
        second.pods = vec![stored(&pod, &json!({}))];
        assert_eq!(next_step(&second), Step::DeletePod { serial: Serial(0), force: false });
        second.pods.clear();
        assert_eq!(next_step(&second), Step::KeepDisk { serial: Serial(0) });
        second.claims[0].labels_mut().insert(RETAINED_LABEL.to_owned(), "true".to_owned());
        assert_seed(&second, 1);

        // The second attempt can be continued too.
        second.claims.push(seed_claim(&second, 1));
        assert_seed(&second, 1);
    }
}
