//! Recovers from permanent quorum loss by creating a new cluster from the survivor that a user names.
//!
//! The other members are stopped first, or they could regain a quorum and cause a split brain. Their disks are labelled
//! as retained before the new cluster is recorded, because they would then count as leftovers.

use super::{
    founding,
    observed::{
        Cluster, ClusterId, DiskState, Kind, Mode, Observed, Operation, PodState, Recovery, Retention, Serial, Stage,
    },
    step::{Guard, Plan, Reason, Step},
    upkeep,
};

/// Starts a requested recovery that has not run before, once the cluster has had no leader for `patience_s`.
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

/// Returns whether to cancel the recovery: the old cluster has a leader, the survivor is lost too, or another recovery
/// was requested. This is possible until the new cluster is recorded.
fn is_void(seen: &Observed, recovery: Recovery, lost: ClusterId) -> bool {
    let leads = seen.roster().is_some_and(|roster| roster.cluster == lost);
    let another = seen.wanted.recovery.is_some_and(|asked| asked.request != recovery.request);
    leads || another || !may_survive(seen, recovery.survivor)
}

pub(super) fn go_on(seen: &Observed, recovery: Recovery, lost: ClusterId, remade: bool) -> Plan {
    let survivor = recovery.survivor;
    if is_void(seen, recovery, lost) {
        // Pod deletions may still be in flight, so wait before starting another operation.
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

/// Deletes all Pods except the survivor's. Returns `None` once they are gone.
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
