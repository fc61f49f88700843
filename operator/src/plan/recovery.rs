//! A majority is gone for good: a new cluster out of what one member holds, when a person says so and names that member.
//!
//! The others are stopped before it begins. Otherwise one that comes back could find a majority of the old cluster, and there
//! would be two. Their disks are labelled as kept before the new cluster is known, because from then on nobody is a member of it.

use super::{
    founding,
    observed::{
        Cluster, ClusterId, DiskState, Kind, Mode, Observed, Operation, PodState, Recovery, Retention, Serial, Stage,
    },
    step::{Guard, Plan, Reason, Step},
    upkeep,
};

/// If it was asked for, was not done before, and nobody has led for so long that nobody will.
pub(super) fn begin(seen: &Observed, lost: ClusterId) -> Option<Plan> {
    let recovery = seen.wanted.recovery.filter(|recovery| seen.status.recovered != Some(recovery.request))?;
    let Cluster::Silent { since_s } = seen.cluster else { return None };
    if !seen.has_passed(since_s, seen.wanted.patience_s) {
        return None;
    }
    let survivor = recovery.survivor;
    if !may_survive(seen, survivor) {
        return Some(Plan::blocked(
            Reason::NoSuchSurvivor,
            format!("the survivor, {survivor}, has no disk with member data"),
            "choose another survivor (`conclavectl debug hard-state` shows which log is newest), or restore a backup into a new cluster",
        ));
    }
    let stage = Stage::Recovering { recovery, lost, remade: false };
    Some(seen.enter(stage, format!("the quorum is lost; recovering from {survivor}")))
}

fn may_survive(seen: &Observed, serial: Serial) -> bool {
    seen.disks.get(&serial).is_some_and(|disk| !disk.kept && disk.member.is_some() && disk.state == DiskState::Sound)
}

/// Until the new cluster is known the old one is not given up: if it has a leader after all, if the survivor is lost too, or if
/// another one is named, everything is as it was before.
fn is_void(seen: &Observed, recovery: Recovery, lost: ClusterId) -> bool {
    let leads = seen.roster().is_some_and(|roster| roster.cluster == lost);
    let another = seen.wanted.recovery.is_some_and(|asked| asked.request != recovery.request);
    leads || another || !may_survive(seen, recovery.survivor)
}

pub(super) fn go_on(seen: &Observed, recovery: Recovery, lost: ClusterId, remade: bool) -> Plan {
    let survivor = recovery.survivor;
    if is_void(seen, recovery, lost) {
        // Pods that were to be stopped may still be: nothing else is begun meanwhile.
        let operation = Some(Operation { since_s: seen.now_s, kind: Kind::Quiet });
        let stage = Stage::Running { cluster: lost, operation };
        return seen.enter(
            stage,
            format!("recovery from {survivor} cancelled: the old cluster has a leader, or another survivor is needed"),
        );
    }
    if let Some(plan) = stop_others(seen, survivor) {
        return plan;
    }
    if let Some(plan) = upkeep::delete_ended(seen).or_else(|| upkeep::await_backoff(seen)) {
        return plan;
    }
    let Some(pod) = seen.pods.get(&survivor) else {
        let mode = if remade { Mode::Resume(None) } else { Mode::Recover };
        let why =
            if remade { "starting the recovered cluster" } else { "converting the survivor's data into a new cluster" };
        return Plan::act(Step::CreatePod { serial: survivor, mode }, why).only_if(Guard::OnlyPod(survivor));
    };
    match (pod.mode, pod.state, remade) {
        (Mode::Recover, PodState::Done, false) => seen.enter(
            Stage::Recovering { recovery, lost, remade: true },
            format!("the data of {survivor} was converted into a new cluster"),
        ),
        (Mode::Recover, PodState::Refused, false) => Plan::blocked(
            Reason::RecoveryFailed,
            format!("cannot recover the cluster from {survivor}"),
            "read the log of its Pod; then request the recovery with another survivor, or restore a backup into a new cluster",
        ),
        (Mode::Recover, PodState::Waiting | PodState::Running, false) => {
            Plan::wait(format!("the recovery Pod of {survivor} to finish"))
        }
        (Mode::Resume(None), _, true) => settle(seen, recovery),
        _ => {
            let next = seen.delete_pod(survivor, "the next recovery step needs a new Pod");
            next.unwrap_or_else(|| Plan::wait(format!("the Pod of {survivor} to terminate")))
        }
    }
}

/// None when nobody but the survivor is left.
fn stop_others(seen: &Observed, survivor: Serial) -> Option<Plan> {
    let others = || seen.pods.keys().copied().filter(|serial| *serial != survivor);
    let why = |serial: Serial| format!("stopping {serial} so that the old cluster cannot return");
    others().find_map(|serial| seen.delete_pod(serial, why(serial))).or_else(|| {
        let left = others().next()?;
        let unless = "if its node never comes back, delete the node or mark it as out of service";
        Some(Plan::wait(format!("the Pod of {left} to terminate; {unless}")))
    })
}

fn settle(seen: &Observed, recovery: Recovery) -> Plan {
    let survivor = recovery.survivor;
    if seen.roster().is_none() {
        return Plan::wait(format!("{survivor} to lead the new cluster"));
    }
    let mut others = seen.disks.keys().copied().filter(|serial| *serial != survivor);
    let keep =
        |serial: Serial| seen.let_go(serial, Retention::Retain, format!("keeping the disk of {serial} for inspection"));
    let latch = || founding::latch(seen, survivor, Some(recovery.request));
    others.find_map(keep).or_else(latch).unwrap_or_else(|| Plan::wait(format!("{survivor} to lead the new cluster")))
}
