//! Planner inputs: a healthy cluster and helpers to modify it.

use std::collections::BTreeMap;

use conclave_operator::plan::{
    Act, Blocked, Cluster, ClusterId, Disk, DiskState, Kind, Life, Listed, MemberId, Mode, Observed, Operation, Plan,
    Pod, PodState, Reason, Retention, Rollout, Roster, Serial, Stage, Stamp, Status, Step, Wanted, plan,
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
        kept: false,
        state: DiskState::Sound,
    }
}

pub(crate) fn pod(serial: u32) -> Pod {
    let (mode, state) = (Mode::Resume(Some(id(serial))), PodState::Running);
    Pod {
        stamp: stamp(serial),
        mode,
        template: 1,
        room: Some(1),
        state,
        since_s: LONG_AGO_S,
        node_gone: false,
        zone: "a".to_owned(),
    }
}

pub(crate) fn voter(serial: u32) -> Listed {
    Listed {
        serial: Some(Serial(serial)),
        voter: true,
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
pub(crate) fn nothing(replicas: u32) -> Observed {
    let wanted = Wanted {
        life: Life::Running,
        replicas,
        template: 1,
        room: 1,
        rollout: Rollout::Now,
        disk_bytes: 8,
        when_scaled: Retention::Delete,
        when_deleted: Retention::Retain,
        repair: true,
        patience_s: 300,
        min_ready_s: 5,
        recovery: None,
        requests: Vec::new(),
    };
    let status = Status { version: 7, next_serial: Serial(1), stage: Stage::New, suspected_s: None, recovered: None };
    let cluster = Cluster::Silent { since_s: LONG_AGO_S };
    Observed { now_s: NOW_S, wanted, status, disks: BTreeMap::new(), pods: BTreeMap::new(), cluster }
}

/// Members 1 to `replicas` run, and 1 leads.
pub(crate) fn settled(replicas: u32) -> Observed {
    let mut seen = nothing(replicas);
    let serials = || 1..=replicas;
    seen.status.next_serial = Serial(replicas + 1);
    seen.status.stage = Stage::Running { cluster: CLUSTER, operation: None };
    seen.disks = serials().map(|serial| (Serial(serial), disk(serial))).collect();
    seen.pods = serials().map(|serial| (Serial(serial), pod(serial))).collect();
    let members = serials().map(|serial| (id(serial), voter(serial))).collect();
    seen.cluster = Cluster::Led(led_by(1, members));
    seen
}

pub(crate) fn led_by(leader: u32, members: BTreeMap<MemberId, Listed>) -> Roster {
    Roster { cluster: CLUSTER, leader: id(leader), db_bytes: 1 << 30, revision: 1_000, compacted: 10, members }
}

/// Returns `seen` with `change` applied.
pub(crate) fn with(mut seen: Observed, change: impl FnOnce(&mut Observed)) -> Observed {
    change(&mut seen);
    seen
}

pub(crate) fn roster(seen: &mut Observed) -> &mut Roster {
    let Cluster::Led(roster) = &mut seen.cluster else { panic!("nobody leads") };
    roster
}

pub(crate) fn member(seen: &mut Observed, serial: u32) -> &mut Listed {
    roster(seen).members.get_mut(&id(serial)).expect("listed")
}

pub(crate) fn pod_of(seen: &mut Observed, serial: u32) -> &mut Pod {
    seen.pods.get_mut(&Serial(serial)).expect("a Pod")
}

pub(crate) fn silence(seen: &mut Observed) {
    seen.cluster = Cluster::Silent { since_s: LONG_AGO_S };
}

pub(crate) fn operation(seen: &mut Observed, kind: Kind) {
    let operation = Some(Operation { since_s: NOW_S - 1, kind });
    seen.status.stage = Stage::Running { cluster: CLUSTER, operation };
}

#[track_caller]
pub(crate) fn act(seen: &Observed) -> Act {
    match plan(seen) {
        Plan::Act(act) => *act,
        other => panic!("it does nothing: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn step(seen: &Observed) -> Step {
    act(seen).step
}

/// Returns the operation that the planner records as starting.
#[track_caller]
pub(crate) fn begins(seen: &Observed) -> Kind {
    match step(seen) {
        Step::Note(Status { stage: Stage::Running { operation: Some(operation), .. }, .. }) => operation.kind,
        other => panic!("it begins nothing: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn reason(seen: &Observed) -> Reason {
    match plan(seen) {
        Plan::Blocked(Blocked { reason, what_to_do, .. }) if !what_to_do.is_empty() => reason,
        other => panic!("it is not blocked: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn waits(seen: &Observed) -> String {
    match plan(seen) {
        Plan::Wait(what) => what,
        other => panic!("it does not wait: {other:?}"),
    }
}
