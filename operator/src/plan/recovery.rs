//! Recovers from permanent quorum loss by creating a new cluster from the survivor that a user names.
//!
//! The other members are stopped first, or they could regain a quorum and cause a split brain. Their disks are labelled
//! as retained before the new cluster is recorded, because from then on an unlabelled disk counts as a leftover and
//! could be deleted.
//!
//! The steps are:
//!
//! 1. Delete all Pods of the old cluster.
//! 2. Run a Pod in [`Mode::Recover`] on the survivor's disk. It converts the data and exits.
//! 3. Record that as `recreated`, and replace the Pod with a server in [`Mode::Resume`].
//! 4. Once that server leads, label the other disks and record the new cluster.
//!
//! Throughout, `lost` is the ID of the old cluster.

use super::{
    bootstrap, maintenance,
    observed::{
        Cluster, ClusterId, DiskState, Mode, Observed, Operation, OperationKind, PodState, Recovery, Retention, Serial,
        Stage, Status,
    },
    restore, rollout,
    step::{Guard, Plan, Reason, Step},
};

/// Starts a requested recovery that has not run before, once the cluster has had no leader for `lost_after_s`.
pub(super) fn begin(observed: &Observed, lost: ClusterId) -> Option<Plan> {
    let recovery = observed.desired.recovery.filter(|recovery| observed.status.recovered != Some(recovery.request))?;
    if !is_quorum_lost(observed) {
        return None;
    }
    let survivor = recovery.survivor;
    if !can_be_survivor(observed, survivor) {
        return Some(Plan::blocked(
            Reason::NoSuchSurvivor,
            format!("the survivor, {survivor}, has no disk with a voter's data"),
            "choose another survivor (`conclavectl debug hard-state` shows which log is newest), or restore a backup",
        ));
    }
    let stage = Stage::Recovering { recovery, lost, recreated: false };
    Some(observed.enter_stage(stage, format!("the quorum is lost; recovering from {survivor}")))
}

/// Returns whether no leader has responded (`Cluster::Silent`) for `lost_after_s`, which users set as
/// `repair.silentSeconds`.
fn is_quorum_lost(observed: &Observed) -> bool {
    matches!(observed.cluster, Cluster::Silent { since_s } if observed.has_passed(since_s, observed.desired.lost_after_s))
}

fn can_be_survivor(observed: &Observed, serial: Serial) -> bool {
    observed.disks.get(&serial).is_some_and(|disk| {
        !disk.retained && !disk.read_replica && disk.member.is_some() && disk.state == DiskState::Intact
    })
}

/// Returns whether to cancel the recovery: the old cluster has a leader, the survivor is lost too, another recovery was
/// requested, or this one is stuck and a restore was requested. This is possible until the new cluster is recorded.
fn should_cancel(observed: &Observed, recovery: Recovery, lost: ClusterId) -> bool {
    let has_leader = observed.member_list().is_some_and(|member_list| member_list.cluster == lost);
    let is_superseded = observed.desired.recovery.is_some_and(|request| request.request != recovery.request);
    let yields_to_restore = observed.is_stuck(recovery.survivor) && restore::requested(observed, lost).is_some();
    has_leader || is_superseded || yields_to_restore || !can_be_survivor(observed, recovery.survivor)
}

/// Converts the survivor's data in one Pod, then starts the new cluster in another. `recreated` is set between the two.
pub(super) fn advance(observed: &Observed, recovery: Recovery, lost: ClusterId, recreated: bool) -> Plan {
    let survivor = recovery.survivor;
    if should_cancel(observed, recovery, lost) {
        // Pod deletions may still be in flight, so wait before starting another operation.
        let operation = Some(Operation { since_s: observed.now_s, kind: OperationKind::Quiet });
        let stage = Stage::Running { cluster: lost, operation };
        return observed.enter_stage(
            stage,
            format!("recovery from {survivor} cancelled: the old cluster has a leader, or other data is needed"),
        );
    }

    if let Some(plan) = stop_others(observed, survivor) {
        return plan;
    }
    // If the kubelet will not restart the survivor's Pod, delete the Pod after its back-off, so that it is recreated.
    if let Some(plan) = maintenance::delete_ended(observed).or_else(|| maintenance::await_backoff(observed)) {
        return plan;
    }

    let Some(pod) = observed.pods.get(&survivor) else {
        // If a leader was seen recently, an operator may have sent the status write that cancels this recovery. It must
        // not arrive during the conversion. No call is in flight for longer than `lost_after_s`, so wait that long.
        if !recreated && !is_quorum_lost(observed) {
            return Plan::wait("the cluster to have had no leader for `repair.silentSeconds`");
        }
        // `Resume(None)` starts from the disk's data without expecting a particular member ID.
        let mode = if recreated { Mode::Resume(None) } else { Mode::Recover };
        let reason = if recreated {
            "starting the recovered cluster"
        } else {
            "converting the survivor's data into a new cluster"
        };
        return Plan::act(Step::CreatePod { serial: survivor, mode }, reason).only_if(Guard::OnlyPod(survivor));
    };

    // A Pod that cannot start may need other settings, such as a corrected image.
    if let Some(plan) = rollout::replace_stopped(observed, survivor) {
        return plan;
    }
    match (pod.mode, pod.state, recreated) {
        (Mode::Recover, PodState::Done, false) => observed.enter_stage(
            Stage::Recovering { recovery, lost, recreated: true },
            format!("the data of {survivor} was converted into a new cluster"),
        ),
        (Mode::Recover, PodState::Rejected, false) => Plan::blocked(
            Reason::RecoveryFailed,
            format!("cannot recover the cluster from {survivor}"),
            "read the log of its Pod; then request the recovery with another survivor, or restore a backup",
        ),
        (Mode::Recover, PodState::Waiting | PodState::Running, false) => {
            Plan::wait(format!("the recovery Pod of {survivor} to finish"))
        }
        // The Pod of the new cluster exists.
        (Mode::Resume(None), _, true) => finish(observed, recovery),
        // The Pod belongs to an earlier step: it is the old cluster's server, or the finished conversion.
        _ => {
            let next = observed.delete_pod(survivor, "the next recovery step needs a new Pod");
            next.unwrap_or_else(|| Plan::wait(format!("the Pod of {survivor} to terminate")))
        }
    }
}

/// Deletes all Pods except the survivor's. Returns `None` once they are gone.
pub(super) fn stop_others(observed: &Observed, survivor: Serial) -> Option<Plan> {
    let others = || observed.pods.keys().copied().filter(|serial| *serial != survivor);
    let reason = |serial: Serial| format!("stopping {serial} so that the old cluster cannot return");
    others().find_map(|serial| observed.delete_pod(serial, reason(serial))).or_else(|| {
        let remaining = others().next()?;
        let advice = "if its node never comes back, delete the node or mark it as out of service";
        Some(Plan::wait(format!("the Pod of {remaining} to terminate; {advice}")))
    })
}

/// Retains the other members' disks, then records the new cluster.
///
/// A member list here cannot be the old cluster's, because `should_cancel` has ruled that out in the same pass.
fn finish(observed: &Observed, recovery: Recovery) -> Plan {
    let survivor = recovery.survivor;
    let wait = || Plan::wait(format!("{survivor} to lead the new cluster"));
    // The member list comes from the leader, so there is none until the survivor leads.
    if observed.member_list().is_none() {
        return wait();
    }

    let status = Status { recovered: Some(recovery.request), ..observed.status.clone() };
    keep_other_disks(observed, survivor)
        .or_else(|| bootstrap::record_cluster(observed, survivor, status))
        .unwrap_or_else(wait)
}

/// Labels all disks except the survivor's as retained. Returns `None` once that is done.
pub(super) fn keep_other_disks(observed: &Observed, survivor: Serial) -> Option<Plan> {
    observed.disks.keys().filter(|serial| **serial != survivor).find_map(|&serial| {
        observed.release_disk(serial, Retention::Retain, format!("keeping the disk of {serial} for inspection"))
    })
}
