//! One test for each way in which similar operators have lost data or stalled. Each
//! comment describes the failure, and each test checks the planner's decision.

use std::collections::{BTreeMap, BTreeSet};

use conclave_operator::plan::{
    CaFingerprint, CertificateSet, Cluster, ClusterId, DiskState, Guard, Lifecycle, ListedMember, MemberId, MemberList,
    Mode, Observed, Operation, OperationKind, Plan, PlannedStep, Pod, PodState, QuorumRisk, Reason, Recovery,
    Retention, Rollout, Rotation, Serial, Stage, Stamp, Status, Step, Trust, min_available, plan, rotate,
};

use crate::situations::{
    CLUSTER, LONG_AGO_S, NOW_S, act, begins, empty_state, id, make_unreachable, member, member_list, operation, pod,
    pod_of, reason, settled, stamp, step, voter, waits, with, with_leader,
};

/// An emptied disk made the first member bootstrap a new cluster, which then served an empty store.
#[test]
fn f01_a_cluster_bootstraps_once() {
    let params = with(settled(1), |observed| {
        observed.status.stage = Stage::Bootstrapping { seed: Serial(1) };
        observed.pods.clear();
        make_unreachable(observed);
    });
    assert_eq!(step(&params), Step::CreatePod { serial: Serial(1), mode: Mode::Bootstrap });

    // Once the cluster ID is known, the bootstrap Pod is replaced before any member joins.
    let known = with(settled(1), |observed| {
        observed.desired.replicas = 3;
        pod_of(observed, 1).mode = Mode::Bootstrap;
    });
    assert_eq!(begins(&known), OperationKind::Restart { serial: Serial(1), pod: stamp(1) });
    let without_pod = with(known, |observed| {
        observed.pods.clear();
        make_unreachable(observed);
    });
    assert_eq!(step(&without_pod), Step::CreatePod { serial: Serial(1), mode: Mode::Resume(Some(id(1))) });

    // A seed with an emptied disk is replaced like any other member.
    let emptied = with(settled(3), |observed| {
        pod_of(observed, 1).state = PodState::Rejected;
        member(observed, 1).silent_since_s = Some(NOW_S - 1);
        member_list(observed).leader = id(2);
    });
    assert_eq!(begins(&emptied), OperationKind::Add { serial: Serial(4), replaces: Some(id(1)) });
}

/// Three Pods that start at the same time made several clusters.
#[test]
fn f02_members_join_one_seed_one_at_a_time() {
    let Step::WriteStatus(status) = step(&empty_state(5)) else { panic!("not noted") };
    assert_eq!((status.stage, status.next_serial), (Stage::Bootstrapping { seed: Serial(1) }, Serial(2)));
    let started = with(settled(1), |observed| {
        observed.desired.replicas = 5;
        observed.status.stage = Stage::Bootstrapping { seed: Serial(1) };
        make_unreachable(observed);
    });
    assert!(waits(&started).contains("member 1 to bootstrap"));
    let alone = with(settled(1), |observed| observed.desired.replicas = 5);
    assert_eq!(begins(&alone), OperationKind::Add { serial: Serial(2), replaces: None });
}

/// A name that did not resolve was read as "there is no cluster".
#[test]
fn f03_an_unreachable_cluster_is_not_treated_as_absent() {
    let silent = with(settled(3), make_unreachable);
    assert_eq!(reason(&silent), Reason::QuorumLost);
    let lately = with(silent.clone(), |observed| observed.cluster = Cluster::Silent { since_s: NOW_S - 1 });
    assert!(waits(&lately).contains("elect a leader"));
    // Missing Pods and disks never cause a new bootstrap.
    let bare = with(silent, |observed| {
        observed.pods.clear();
        observed.disks.clear();
    });
    assert_eq!(reason(&bare), Reason::QuorumLost);
}

/// One configuration for all members gave the first one the arguments of the others, and the other way round.
#[test]
fn f04_each_pod_has_its_own_mode() {
    let new_member = with(settled(3), |observed| {
        observed.disks.get_mut(&Serial(3)).expect("a disk").member = None;
        observed.pods.remove(&Serial(3));
        *member(observed, 3) = ListedMember { voter: false, started: false, silent_since_s: Some(NOW_S), ..voter(3) };
        operation(observed, OperationKind::Add { serial: Serial(3), replaces: None });
    });
    assert_eq!(step(&new_member), Step::CreatePod { serial: Serial(3), mode: Mode::Join });
    let old_hand = with(settled(3), |observed| drop(observed.pods.remove(&Serial(2))));
    assert_eq!(step(&old_hand), Step::CreatePod { serial: Serial(2), mode: Mode::Resume(Some(id(2))) });
}

/// A Pod's original member list became outdated, and the Pod crash-looped.
#[test]
fn f05_arguments_are_regenerated_for_each_pod() {
    // It joined, and is now a member; its next Pod does not join again.
    let joined = with(settled(3), |observed| pod_of(observed, 3).mode = Mode::Join);
    assert_eq!(plan(&joined), Plan::Settled);
    let gone = with(joined, |observed| drop(observed.pods.remove(&Serial(3))));
    assert_eq!(step(&gone), Step::CreatePod { serial: Serial(3), mode: Mode::Resume(Some(id(3))) });
}

/// After Pods were lost, the operator shrank the cluster to the observed size.
#[test]
fn f06_lost_pods_do_not_shrink_the_cluster() {
    let one_left = with(settled(5), |observed| {
        observed.pods.retain(|serial, _| serial.0 == 1);
        make_unreachable(observed);
    });
    assert!(matches!(step(&one_left), Step::CreatePod { serial: Serial(2), .. }));
    let lost = with(settled(5), |observed| {
        observed.disks.remove(&Serial(5));
        observed.pods.remove(&Serial(5));
        member(observed, 5).silent_since_s = Some(LONG_AGO_S);
    });
    assert_eq!(begins(&lost), OperationKind::Add { serial: Serial(6), replaces: Some(id(5)) });
}

/// One unhealthy member blocked all operations, including its own removal.
#[test]
fn f07_one_unhealthy_member_does_not_block_scaling() {
    let make_unhealthy = |observed: &mut Observed| member(observed, 2).silent_since_s = Some(NOW_S - 10);
    let fewer = with(settled(5), |observed| {
        make_unhealthy(observed);
        observed.desired.replicas = 3;
    });
    assert_eq!(begins(&fewer), OperationKind::Remove { member: id(2) });
    let more = with(settled(3), |observed| {
        make_unhealthy(observed);
        observed.desired.replicas = 5;
    });
    assert_eq!(begins(&more), OperationKind::Add { serial: Serial(4), replaces: None });
    // Operations that need the member wait.
    let needed = with(settled(5), |observed| {
        observed.desired.replicas = 3;
        member_list(observed)
            .members
            .values_mut()
            .for_each(|member| member.remove = Err(QuorumRisk("it is needed".to_owned())));
    });
    assert!(waits(&needed).contains("to be healthy"));
}

/// Statuses were matched by list position, which identified the wrong leader.
#[test]
fn f08_members_are_known_by_id() {
    let outdated = |leader| {
        with(settled(3), |observed| {
            observed.desired.template = 2;
            member_list(observed).leader = id(leader);
        })
    };
    let pod = |serial| OperationKind::Restart { serial: Serial(serial), pod: stamp(serial) };
    assert_eq!([1, 2, 3].map(|leader| begins(&outdated(leader))), [pod(2), pod(1), pod(1)]);
    let foreign = with(settled(3), |observed| {
        let unknown = ListedMember { serial: None, ..voter(9) };
        member_list(observed).members.insert(MemberId(9), unknown);
        observed.desired.replicas = 4;
    });
    assert_eq!(reason(&foreign), Reason::UnknownMember);
}

/// After scaling down and up again a member came back on the disk that it had left.
#[test]
fn f09_serials_and_disks_are_never_reused() {
    let kept = with(settled(3), |observed| {
        observed.desired.replicas = 3;
        member_list(observed).members.remove(&id(3));
        observed.pods.remove(&Serial(3));
        observed.disks.get_mut(&Serial(3)).expect("a disk").retained = true;
    });
    assert_eq!(begins(&kept), OperationKind::Add { serial: Serial(4), replaces: None });
    // Nor does a member that has run get another disk.
    let lost = with(settled(3), |observed| {
        observed.disks.remove(&Serial(2));
        member(observed, 2).silent_since_s = Some(NOW_S - 1);
    });
    assert_eq!(begins(&lost), OperationKind::Add { serial: Serial(4), replaces: Some(id(2)) });
}

/// The resource was deleted by mistake, and all disks went with it.
#[test]
fn f10_disks_outlive_their_resource() {
    let deleted = with(settled(2), |observed| {
        observed.desired.lifecycle = Lifecycle::Deleted;
        observed.pods.clear();
    });
    assert_eq!(plan(&deleted), Plan::Settled);
    // Recreating the resource adopts the disks instead of starting empty.
    let again = with(empty_state(3), |observed| observed.disks = deleted.disks);
    assert!(matches!(step(&again), Step::WriteStatus(Status { stage: Stage::Running { cluster: CLUSTER, .. }, .. })));
    let unwanted = with(settled(1), |observed| {
        (observed.desired.lifecycle, observed.desired.when_deleted) = (Lifecycle::Deleted, Retention::Delete);
        observed.pods.clear();
    });
    assert_eq!(step(&unwanted), Step::DeleteDisk { serial: Serial(1) });
}

/// A disk deleted while its Pod was running never finished terminating, and blocked all later steps.
#[test]
fn f11_removal_order_is_member_then_pod_then_disk() {
    let mut observed = with(settled(3), |observed| observed.desired.replicas = 1);
    operation(&mut observed, OperationKind::Remove { member: id(3) });
    assert_eq!(step(&observed), Step::RemoveMember { member: id(3) });
    member_list(&mut observed).members.remove(&id(3));
    assert!(matches!(step(&observed), Step::WriteStatus(Status { stage: Stage::Running { operation: None, .. }, .. })));
    observed.status.stage = Stage::Running { cluster: CLUSTER, operation: None };
    observed.desired.replicas = 2;
    assert_eq!(step(&observed), Step::DeletePod { serial: Serial(3), force: false });
    pod_of(&mut observed, 3).state = PodState::Leaving;
    assert!(waits(&observed).contains("the Pod of member 3 to terminate"), "and the disk waits with it");
    observed.pods.remove(&Serial(3));
    assert_eq!(step(&observed), Step::DeleteDisk { serial: Serial(3) });
    observed.desired.when_scaled = Retention::Retain;
    assert_eq!(step(&observed), Step::KeepDisk { serial: Serial(3) });
}

/// A stale cache made an operator delete an object that had been recreated.
#[test]
fn f12_destructive_steps_have_preconditions() {
    let restart =
        with(settled(3), |observed| operation(observed, OperationKind::Restart { serial: Serial(2), pod: stamp(2) }));
    let guards = [Guard::Pod(Serial(2), stamp(2)), Guard::MayStop(id(2)), Guard::Status(7)];
    let PlannedStep { step, guards: planned, .. } = act(&restart);
    assert_eq!((&step, &planned[..]), (&Step::DeletePod { serial: Serial(2), force: false }, &guards[..]));
    assert!(guards.iter().all(|guard| guard.holds(&restart)));
    assert!(guards[0].is_enforced_by(&step), "the API server checks the UID and version");

    let newer = Stamp { version: 2, ..stamp(2) };
    let changed = with(restart.clone(), |observed| pod_of(observed, 2).stamp = newer);
    assert!(!guards[0].holds(&changed));
    let needed =
        with(restart.clone(), |observed| member(observed, 2).stop = Err(QuorumRisk("it is needed".to_owned())));
    assert!(!guards[1].holds(&needed));
    let recorded = with(restart, |observed| observed.status.version = 8);
    assert!(!guards[2].holds(&recorded));

    let mut remove = with(settled(3), |observed| operation(observed, OperationKind::Remove { member: id(2) }));
    assert_eq!(begins(&remove), OperationKind::Quiet, "the voter is not surplus");
    remove.desired.replicas = 1;
    assert_eq!(act(&remove).guards, [Guard::MayRemove(id(2)), Guard::Status(7)]);
    let leftover = with(settled(3), |observed| {
        observed.desired.replicas = 2;
        member_list(observed).members.remove(&id(3));
        observed.pods.remove(&Serial(3));
    });
    assert_eq!(act(&leftover).guards, [Guard::Disk(Serial(3), stamp(3)), Guard::Unlisted(Serial(3)), Guard::Status(7)]);
}

/// The operator waited for a Pod with a missing image, and never applied the corrected template.
#[test]
fn f13_outdated_pods_that_are_not_running_are_replaced_first() {
    let mut observed = with(settled(3), |observed| {
        observed.desired.template = 3;
        observed.desired.rollout = Rollout::Held("the window opens at 22:00".to_owned());
        (pod_of(observed, 2).template, pod_of(observed, 2).state) = (2, PodState::Waiting);
        member(observed, 2).silent_since_s = Some(NOW_S - 10);
        operation(observed, OperationKind::Restart { serial: Serial(2), pod: stamp(9) });
    });
    let again = Step::DeletePod { serial: Serial(2), force: false };
    assert_eq!(step(&observed), again);
    make_unreachable(&mut observed);
    assert_eq!(step(&observed), again, "regardless of the leader");
    // A running Pod is left alone while there is no leader.
    pod_of(&mut observed, 2).state = PodState::Running;
    assert_eq!(reason(&observed), Reason::QuorumLost);
}

/// Each Pod waited for the one before it to be ready, which needed a majority.
#[test]
fn f14_all_pods_start_in_parallel() {
    let mut observed = with(settled(3), |observed| {
        observed.pods.clear();
        make_unreachable(observed);
    });
    for serial in [1, 2, 3] {
        assert_eq!(step(&observed), Step::CreatePod { serial: Serial(serial), mode: Mode::Resume(Some(id(serial))) });
        observed.pods.insert(Serial(serial), Pod { state: PodState::Waiting, ..pod(serial) });
    }
}

/// The operator trusted a new CA before the members did, or vice versa, which broke all connections.
///
/// Explores every order in which members can load their files.
#[test]
fn f17_ca_rotation_never_breaks_trust() {
    let [old, new] = [1, 2].map(|byte| CaFingerprint([byte; 32]));
    let first = CertificateSet { trusted: BTreeSet::from([old]), signed_by: old };
    let mut open = vec![(first.clone(), vec![first; 3])];
    let (mut observed, mut ends) = (Vec::new(), 0);
    while let Some((provided, loaded)) = open.pop() {
        if observed.contains(&(provided.clone(), loaded.clone())) {
            continue;
        }
        observed.push((provided.clone(), loaded.clone()));
        // The operator uses the files that it last issued.
        let all = || loaded.iter().chain([&provided]);
        assert!(all().all(|one| all().all(|other| one.trusted.contains(&other.signed_by))), "{provided:?} {loaded:?}");
        for location in 0..loaded.len() {
            let mut loaded = loaded.clone();
            loaded[location] = provided.clone();
            open.push((provided.clone(), loaded));
        }
        let members = (1..).map(Serial).zip(loaded.iter().cloned().map(Some)).collect();
        let mut next = provided.clone();
        match rotate(&Trust { desired: new, provided, loaded: members }) {
            Rotation::Trust(ca) => drop(next.trusted.insert(ca)),
            Rotation::Sign(ca) => next.signed_by = ca,
            Rotation::Forget(ca) => drop(next.trusted.remove(&ca)),
            Rotation::Await(_) => continue,
            Rotation::Done => {
                ends += 1;
                continue;
            }
        }
        open.push((next, loaded));
    }
    assert_eq!(ends, 1, "it ends in one way, of {} states", observed.len());
}

/// Healthy processes were killed because there was no quorum.
#[test]
fn f18_quorum_loss_does_not_restart_running_pods() {
    let silent = with(settled(3), |observed| {
        observed.pods.remove(&Serial(3));
        observed.disks.remove(&Serial(3));
        observed.desired.template = 2;
        make_unreachable(observed);
    });
    assert_eq!(reason(&silent), Reason::QuorumLost);
}

/// Disruption budgets blocked node drains, or allowed too many evictions during scaling.
#[test]
fn f19_disruption_budgets_keep_quorum_and_allow_drains() {
    let budget = |voters: u32, replicas: u32| {
        min_available(&with(settled(voters), |observed| observed.desired.replicas = replicas))
    };
    assert_eq!([budget(1, 1), budget(3, 3), budget(5, 5)], [None, Some(2), Some(3)]);
    assert_eq!([budget(1, 3), budget(5, 3)], [Some(2), Some(3)], "while members come and go");
    assert_eq!(min_available(&with(settled(3), make_unreachable)), Some(2));
}

/// Stopping members removed themselves from the cluster, until none was left.
#[test]
fn f20_a_restart_does_not_change_membership() {
    let mut observed =
        with(settled(3), |observed| operation(observed, OperationKind::Restart { serial: Serial(1), pod: stamp(1) }));
    assert_eq!(step(&observed), Step::MoveLeader { to: id(2) });
    member_list(&mut observed).leader = id(2);
    assert_eq!(step(&observed), Step::DeletePod { serial: Serial(1), force: false });
    pod_of(&mut observed, 1).state = PodState::Leaving;
    assert!(waits(&observed).contains("the old Pod of member 1 to terminate"));
    observed.pods.remove(&Serial(1));
    member(&mut observed, 1).silent_since_s = Some(NOW_S);
    assert_eq!(step(&observed), Step::CreatePod { serial: Serial(1), mode: Mode::Resume(Some(id(1))) });
    // The same holds for hibernation.
    let resting = with(settled(3), |observed| observed.desired.lifecycle = Lifecycle::Hibernating);
    assert_eq!(step(&resting), Step::DeletePod { serial: Serial(1), force: false });
}

/// After losing a majority, the operator retried forever, or rebuilt the cluster from the survivors without consent.
#[test]
fn f21_quorum_loss_needs_manual_recovery() {
    let mut observed = with(settled(3), |observed| {
        observed.pods.remove(&Serial(3));
        observed.disks.get_mut(&Serial(3)).expect("a disk").state = DiskState::Lost;
        make_unreachable(observed);
    });
    assert_eq!(reason(&observed), Reason::QuorumLost);
    let recovery = Recovery { request: 5, survivor: Serial(2) };
    observed.desired.recovery = Some(recovery);
    let Step::WriteStatus(Status { stage, .. }) = step(&observed) else { panic!("not noted") };
    assert_eq!(stage, Stage::Recovering { recovery, lost: CLUSTER, recreated: false });
    observed.status.stage = stage;
    // All other members are stopped before the new cluster starts.
    assert_eq!(step(&observed), Step::DeletePod { serial: Serial(1), force: false });
    pod_of(&mut observed, 1).state = PodState::Leaving;
    assert!(waits(&observed).contains("the Pod of member 1 to terminate"));
    pod_of(&mut observed, 1).node_gone = true;
    assert_eq!(step(&observed), Step::DeletePod { serial: Serial(1), force: true });
    observed.pods.clear();
    // A leader was seen recently, so a cancellation may still arrive.
    let recent = with(observed.clone(), |observed| observed.cluster = Cluster::Silent { since_s: observed.now_s - 1 });
    assert!(waits(&recent).contains("no leader"));
    let PlannedStep { step: created, guards, .. } = act(&observed);
    assert_eq!(created, Step::CreatePod { serial: Serial(2), mode: Mode::Recover });
    assert_eq!(guards, [Guard::OnlyPod(Serial(2)), Guard::Status(7)]);
    // The survivor leads alone. The other disks are kept, regardless of `whenScaled`.
    observed.status.stage = Stage::Recovering { recovery, lost: CLUSTER, recreated: true };
    observed.pods.insert(Serial(2), Pod { mode: Mode::Resume(None), ..pod(2) });
    let members = BTreeMap::from([(MemberId(900), voter(2))]);
    observed.cluster =
        Cluster::HasLeader(MemberList { cluster: ClusterId(9), leader: MemberId(900), ..with_leader(2, members) });
    for serial in [1, 3] {
        assert_eq!(step(&observed), Step::KeepDisk { serial: Serial(serial) });
        observed.disks.get_mut(&Serial(serial)).expect("a disk").retained = true;
    }
    assert_eq!(step(&observed), Step::MarkDisk { serial: Serial(2), cluster: ClusterId(9), member: MemberId(900) });
    observed.disks.get_mut(&Serial(2)).expect("a disk").member = Some(MemberId(900));
    observed.disks.get_mut(&Serial(2)).expect("a disk").cluster = Some(ClusterId(9));
    let Step::WriteStatus(status) = step(&observed) else { panic!("not noted") };
    let running = Stage::Running { cluster: ClusterId(9), operation: None };
    assert_eq!((status.stage, status.recovered), (running, Some(5)));
    // A recovery request is carried out only once.
    let later = with(settled(3), |observed| {
        make_unreachable(observed);
        (observed.desired.recovery, observed.status.recovered) = (Some(recovery), Some(5));
    });
    assert_eq!(reason(&later), Reason::QuorumLost);
    let unknown =
        with(later, |observed| observed.desired.recovery = Some(Recovery { request: 6, survivor: Serial(8) }));
    assert_eq!(reason(&unknown), Reason::NoSuchSurvivor);
}

/// A backup was restored again whenever the first Pod started. Here only the `Bootstrap` mode restores.
#[test]
fn f22_only_the_first_stage_bootstraps() {
    let recovery = Recovery { request: 1, survivor: Serial(1) };
    let stages = [
        (Stage::Running { cluster: CLUSTER, operation: None }, None),
        (Stage::Running { cluster: CLUSTER, operation: None }, Some(id(1))),
        (Stage::Recovering { recovery, lost: CLUSTER, recreated: false }, Some(id(1))),
        (Stage::Recovering { recovery, lost: CLUSTER, recreated: true }, Some(id(1))),
    ];
    for (stage, mark) in stages {
        let observed = with(settled(1), |observed| {
            observed.status.stage = stage;
            observed.pods.clear();
            make_unreachable(observed);
            observed.disks.get_mut(&Serial(1)).expect("a disk").member = mark;
        });
        let Step::CreatePod { mode, .. } = step(&observed) else { panic!("no Pod is made") };
        assert_ne!(mode, Mode::Bootstrap);
    }
}

/// An upgrade of the operator restarted every cluster at once.
#[test]
fn f25_a_held_rollout_delays_only_restarts() {
    let held = with(settled(3), |observed| {
        observed.desired.template = 2;
        observed.desired.rollout = Rollout::Held("two clusters are before it".to_owned());
    });
    assert!(waits(&held).starts_with("two clusters are before it"));
    // Other operations continue.
    let growing = with(held, |observed| observed.desired.replicas = 5);
    assert_eq!(begins(&growing), OperationKind::Add { serial: Serial(4), replaces: None });
}

/// A namespace could not be deleted, because members had to leave a cluster that had lost its quorum.
#[test]
fn f26_deletion_needs_no_quorum() {
    let mut observed = with(settled(3), |observed| {
        observed.desired.lifecycle = Lifecycle::Deleted;
        make_unreachable(observed);
    });
    for serial in [1, 2, 3] {
        assert_eq!(step(&observed), Step::DeletePod { serial: Serial(serial), force: false });
        observed.pods.remove(&Serial(serial));
    }
}

/// Growing disks required a new StatefulSet, and shrinking deleted them.
#[test]
fn f27_disks_grow_in_place() {
    let larger = with(settled(1), |observed| observed.desired.disk_bytes = 16);
    assert_eq!(step(&larger), Step::GrowDisk { serial: Serial(1), bytes: 16 });
    assert_eq!(plan(&with(settled(1), |observed| observed.desired.disk_bytes = 4)), Plan::Settled);
}

/// Disruptive work ran on all members at once, or on the leader first.
#[test]
fn f28_members_restart_one_at_a_time_with_the_leader_last() {
    let mut observed = with(settled(3), |observed| observed.desired.template = 2);
    member(&mut observed, 3).lag = 10;
    assert_eq!(begins(&observed), OperationKind::Restart { serial: Serial(3), pod: stamp(3) });
    for serial in [2, 3] {
        pod_of(&mut observed, serial).template = 2;
    }
    assert_eq!(begins(&observed), OperationKind::Restart { serial: Serial(1), pod: stamp(1) });
    // Wait until the previous member has run for a while.
    pod_of(&mut observed, 3).since_s = NOW_S - 4;
    assert!(waits(&observed).contains("all other members to be healthy"));
    pod_of(&mut observed, 3).since_s = NOW_S - 5;
    assert_eq!(begins(&observed), OperationKind::Restart { serial: Serial(1), pod: stamp(1) });
    assert!(matches!(plan(&with(observed, |observed| observed.desired.lifecycle = Lifecycle::Paused)), Plan::Wait(_)));
}

/// A slow learner was repeatedly replaced, and started from scratch each time.
#[test]
fn f30_a_slow_learner_is_given_time() {
    let joining = |since_s, suspected_s| {
        with(settled(3), |observed| {
            *member(observed, 3) = ListedMember { voter: false, lag: 1_000, ..voter(3) };
            let kind = OperationKind::Add { serial: Serial(3), replaces: None };
            observed.status.stage = Stage::Running { cluster: CLUSTER, operation: Some(Operation { since_s, kind }) };
            observed.status.suspected_s = suspected_s;
        })
    };
    // 300 s, and 1,024 s for a GiB.
    assert!(waits(&joining(NOW_S - 1_323, None)).contains("to catch up"));
    assert_eq!(begins(&joining(NOW_S - 1_324, None)), OperationKind::Remove { member: id(3) });
    assert!(waits(&joining(NOW_S - 1_324, Some(NOW_S - 3_599))).contains("to catch up"));
    assert_eq!(begins(&joining(NOW_S - 1_324, Some(NOW_S - 3_600))), OperationKind::Remove { member: id(3) });

    let silent = with(settled(3), |observed| member(observed, 2).silent_since_s = Some(NOW_S - 300));
    assert_eq!(begins(&silent), OperationKind::Add { serial: Serial(4), replaces: Some(id(2)) });
    let another = with(silent.clone(), |observed| observed.status.suspected_s = Some(NOW_S - 3_599));
    assert!(waits(&another).contains("within the hour"));
    // If no member runs with the current template, the template is suspected.
    let untried = with(silent, |observed| {
        observed.desired.template = 2;
        pod_of(observed, 2).template = 2;
    });
    assert_eq!(reason(&untried), Reason::PodsDoNotStart);
}

#[test]
fn each_reason_has_its_runbook() {
    let docs = include_str!("../../docs/operator.md");
    let missing =
        Reason::ALL.iter().filter(|reason| !docs.contains(&format!("| `{}` | `{reason:?}` |", reason.condition())));
    assert_eq!(missing.collect::<Vec<_>>(), Vec::<&Reason>::new());
}
