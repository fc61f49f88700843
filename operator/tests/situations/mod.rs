//! Planner inputs: a healthy cluster and helpers to modify it.

use std::collections::BTreeMap;

use conclave_operator::plan::{
    Blocked, Cluster, ClusterId, Desired, Disk, DiskState, Lifecycle, ListedMember, MemberId, MemberList, Mode,
    Observed, Operation, OperationKind, Plan, PlannedStep, Pod, PodState, Reason, Retention, Rollout, Serial, Stage,
    Stamp, Status, Step, plan,
};

pub(crate) const NOW_S: u64 = 1_000_000;
pub(crate) const LONG_AGO_S: u64 = 900_000;
pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);

/// The id of the member with this serial.
pub(crate) fn id(serial: u32) -> MemberId {
    MemberId(u64::from(serial) + 100)
}

pub(crate) fn stamp(serial: u32) -> Stamp {
    Stamp { uid: u128::from(serial), version: 1 }
}

pub(crate) fn disk(serial: u32) -> Disk {
    Disk {
        stamp: stamp(serial),
        member: Some(id(serial)),
        cluster: Some(CLUSTER),
        bytes: 8,
        retained: false,
        read_replica: false,
        seed: false,
        other_bootstrap: false,
        disposable: false,
        state: DiskState::Intact,
        location: None,
    }
}

pub(crate) fn pod(serial: u32) -> Pod {
    let (mode, state) = (Mode::Resume(Some(id(serial))), PodState::Running);
    Pod {
        stamp: stamp(serial),
        mode,
        template: 1,
        resources_hash: Some(1),
        state,
        since_s: LONG_AGO_S,
        ready_since_s: Some(LONG_AGO_S),
        failing: false,
        needless_auth_guard: false,
        node_gone: false,
        exclusions: None,
        max_learners: 2,
        location: None,
    }
}

pub(crate) fn voter(serial: u32) -> ListedMember {
    ListedMember {
        serial: Some(Serial(serial)),
        voter: true,
        read_replica: false,
        started: true,
        silent_since_s: None,
        lag: 0,
        ready: false,
        corrupt: false,
        stop: Ok(()),
        remove: Ok(()),
    }
}

/// Returns the state before anything is created.
pub(crate) fn empty_state(replicas: u32) -> Observed {
    let desired = Desired {
        lifecycle: Lifecycle::Running,
        replicas,
        read_replicas: 0,
        template: 1,
        resources_hash: 1,
        rollout: Rollout::Now,
        finalize: false,
        disk_bytes: 8,
        when_scaled: Retention::Delete,
        when_deleted: Retention::Retain,
        repair: true,
        lost_after_s: 300,
        min_ready_s: 5,
        recovery: None,
        restore: None,
        requests: Vec::new(),
    };
    let status = Status { next_serial: Serial(1), ..Status::new(7) };
    let cluster = Cluster::Silent { since_s: LONG_AGO_S };
    Observed {
        now_s: NOW_S,
        desired,
        status,
        disks: BTreeMap::new(),
        pods: BTreeMap::new(),
        cluster,
        nodes: Vec::new(),
    }
}

/// Members 1 to `replicas` run, and 1 leads.
pub(crate) fn settled(replicas: u32) -> Observed {
    let mut observed = empty_state(replicas);
    let serials = || 1..=replicas;
    observed.status.next_serial = Serial(replicas + 1);
    observed.status.stage = Stage::Running { cluster: CLUSTER, operation: None };
    observed.status.working = Some(observed.desired.revision());
    observed.disks = serials().map(|serial| (Serial(serial), disk(serial))).collect();
    observed.pods = serials().map(|serial| (Serial(serial), pod(serial))).collect();
    let members = serials().map(|serial| (id(serial), voter(serial))).collect();
    observed.cluster = Cluster::HasLeader(with_leader(1, members));
    observed
}

pub(crate) fn with_leader(leader: u32, members: BTreeMap<MemberId, ListedMember>) -> MemberList {
    MemberList {
        cluster: CLUSTER,
        leader: id(leader),
        db_bytes: 1 << 30,
        revision: 1_000,
        compacted: 10,
        finalizable: false,
        members,
    }
}

/// Returns `observed` with `change` applied.
pub(crate) fn with(mut observed: Observed, change: impl FnOnce(&mut Observed)) -> Observed {
    change(&mut observed);
    observed
}

pub(crate) fn member_list(observed: &mut Observed) -> &mut MemberList {
    let Cluster::HasLeader(member_list) = &mut observed.cluster else { panic!("there is no leader") };
    member_list
}

pub(crate) fn member(observed: &mut Observed, serial: u32) -> &mut ListedMember {
    member_list(observed).members.get_mut(&id(serial)).expect("listed")
}

pub(crate) fn pod_of(observed: &mut Observed, serial: u32) -> &mut Pod {
    observed.pods.get_mut(&Serial(serial)).expect("a Pod")
}

pub(crate) fn make_unreachable(observed: &mut Observed) {
    observed.cluster = Cluster::Silent { since_s: LONG_AGO_S };
}

pub(crate) fn operation(observed: &mut Observed, kind: OperationKind) {
    let operation = Some(Operation { since_s: NOW_S - 1, kind });
    observed.status.stage = Stage::Running { cluster: CLUSTER, operation };
}

#[track_caller]
pub(crate) fn act(observed: &Observed) -> PlannedStep {
    match plan(observed) {
        Plan::Act(act) => *act,
        other => panic!("it does nothing: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn step(observed: &Observed) -> Step {
    act(observed).step
}

/// Takes the next step, which must be a write of the status.
#[track_caller]
pub(crate) fn write_status(observed: &mut Observed) {
    match step(observed) {
        Step::WriteStatus(status) => observed.status = status,
        other => panic!("it does not write the status: {other:?}"),
    }
}

/// Returns the operation that the planner records as starting.
#[track_caller]
pub(crate) fn begins(observed: &Observed) -> OperationKind {
    match step(observed) {
        Step::WriteStatus(Status { stage: Stage::Running { operation: Some(operation), .. }, .. }) => operation.kind,
        other => panic!("it begins nothing: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn reason(observed: &Observed) -> Reason {
    match plan(observed) {
        Plan::Blocked(Blocked { reason, remedy, .. }) if !remedy.is_empty() => reason,
        other => panic!("it is not blocked: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn waits(observed: &Observed) -> String {
    match plan(observed) {
        Plan::Wait(description) => description,
        other => panic!("it does not wait: {other:?}"),
    }
}
