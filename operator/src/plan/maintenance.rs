//! Routine fixes: recreates missing Pods, labels disks, and cleans up after removed members.
//!
//! `running` tries these rules in each reconciliation. A rule returns one step, or `None` if it has nothing to do.
//!
//! - A *serial* is the sequence number that names a member's Pod and disk.
//! - A *retained* disk is kept for administrators, and no member runs on it.
//! - A *revision* is a set of Pod settings. The *working* revision is the last on which all voters were ready.
//! - A *delayed call* is a request of an earlier reconciliation, or of a crashed operator, that takes effect late.
//! - A *guard* (`only_if`) is a precondition that is checked again on fresh state just before the step runs.
//!   `Guard::Unlisted` holds if the cluster has a leader and the serial is not in its membership.

use super::{
    observed::{DiskState, MemberList, Mode, Observed, OperationKind, PodState, Retention, Serial},
    rollout,
    running::Context,
    step::{Guard, Plan, Step},
};

/// Ensures that each voter with a disk has a Pod. It does not wait for readiness, because members need each other to
/// become ready. If the membership is unknown, every disk but a read replica's counts.
///
/// Other Pods are created by later rules, so that a quota that rejects them blocks nothing more urgent.
pub(super) fn ensure_pods(observed: &Observed, member_list: Option<&MemberList>) -> Option<Plan> {
    if let Some(plan) = delete_ended(observed) {
        return Some(plan);
    }

    // During a rollout, some members get a new revision, and the API server may keep rejecting their Pods. A pass takes
    // only one step, so trying such a Pod first would keep the members on the working revision down too.
    let mut first_on_new_revision = None;
    for (&serial, disk) in &observed.disks {
        let is_voter = match member_list {
            Some(member_list) => member_list.find(serial).is_some_and(|(_, member)| member.voter),
            None => !disk.read_replica,
        };
        // Without a leader, even a voter that seemed lost may be the one that restores the quorum.
        let stays_stopped = member_list.is_some() && observed.status.lost_voter == Some(serial);
        if !is_voter || stays_stopped {
            continue;
        }
        let Some(plan) = ensure_pod(observed, serial) else { continue };
        if Some(observed.revision_for(serial)) == observed.status.working {
            return Some(plan);
        }
        first_on_new_revision.get_or_insert(plan);
    }
    first_on_new_revision
}

/// Ensures that a member with a usable disk has a Pod.
pub(super) fn ensure_pod(observed: &Observed, serial: Serial) -> Option<Plan> {
    let disk = observed.disks.get(&serial).filter(|disk| disk.state == DiskState::Intact && !disk.retained)?;
    let Some(pod) = observed.pods.get(&serial) else {
        // A disk gets its member label once that member has run on it. Until then, the member has to join.
        let mode = disk.member.map_or(Mode::Join, |id| Mode::Resume(Some(id)));
        return Some(Plan::act(Step::CreatePod { serial, mode }, format!("creating the Pod of {serial}")));
    };
    match pod.state {
        PodState::Waiting if observed.should_restart(serial) => {
            observed.delete_pod(serial, format!("the Pod of {serial} is not running and is due for a restart"))
        }
        PodState::Done => {
            observed.delete_pod(serial, format!("the Pod of {serial} is left over from a recovery or restore"))
        }
        // A waiting or rejected Pod may need another revision, such as a corrected image. Other Pods are left alone.
        _ => rollout::replace_stopped(observed, serial),
    }
}

/// Deletes a terminal Pod so that it can be recreated. Nothing runs in it, so this is safe without a leader.
pub(super) fn delete_ended(observed: &Observed) -> Option<Plan> {
    let (serial, _) = observed.pods.iter().find(|(_, pod)| pod.state == PodState::Ended { backing_off: false })?;
    observed.delete_pod(*serial, format!("the Pod of {serial} has terminated and the kubelet will not restart it"))
}

/// Reports a terminal Pod that will be recreated after its back-off.
pub(super) fn await_backoff(observed: &Observed) -> Option<Plan> {
    let (serial, _) = observed.pods.iter().find(|(_, pod)| pod.state == PodState::Ended { backing_off: true })?;
    Some(Plan::wait(format!("the back-off of {serial}, whose Pod keeps terminating")))
}

/// Labels each disk with its member before that member is promoted. Later Pods on the disk only resume.
pub(super) fn label_disks(context: &Context<'_>) -> Option<Plan> {
    let running = context.member_list.members.iter().filter(|(_, member)| member.started && member.is_reachable());
    running
        .filter_map(|(id, member)| Some((*id, member.serial?)))
        .find_map(|(id, serial)| context.observed.label_disk(serial, id))
}

/// Removes the Pod and then the disk of each former member. Also removes stray learners added by delayed calls.
pub(super) fn remove_leftovers(context: &Context<'_>) -> Option<Plan> {
    delete_leftover_pod(context).or_else(|| release_leftover_disk(context)).or_else(|| remove_stray_learner(context))
}

fn delete_leftover_pod(context: &Context<'_>) -> Option<Plan> {
    let mut unlisted = context.observed.pods.keys().filter(|serial| context.member_list.find(**serial).is_none());
    unlisted.find_map(|&serial| {
        let plan = context.observed.delete_pod(serial, format!("{serial} is no longer a member"))?;
        Some(plan.only_if(Guard::Unlisted(serial)))
    })
}

fn release_leftover_disk(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    observed.disks.iter().find_map(|(&serial, disk)| {
        if context.member_list.find(serial).is_some() || observed.pods.contains_key(&serial) {
            return None;
        }

        // Data that is not known to be this cluster's is never deleted.
        let is_ours = disk.member.is_none() || disk.cluster == Some(context.member_list.cluster);
        let retention = if is_ours { observed.desired.when_scaled } else { Retention::Retain };
        let reason = format!("releasing the disk of {serial}, which was removed");
        Some(observed.release_disk(serial, retention, reason)?.only_if(Guard::Unlisted(serial)))
    })
}

/// This rule runs only while no member is being added, so no learner of the operator is waiting for promotion.
fn remove_stray_learner(context: &Context<'_>) -> Option<Plan> {
    // A member without a serial was not added by the operator, and is left alone.
    let mut members = context.member_list.members.iter();
    let (id, _) = members.find(|(_, member)| !member.voter && !member.read_replica && member.serial.is_some())?;
    let reason = format!("removing leftover learner {:x}", id.0);
    Some(context.begin_operation(OperationKind::Remove { member: *id }, reason))
}

/// Returns the size of a joining member's disk. If `storage.size` was lowered, the data may no longer fit in that size.
pub(super) fn new_disk_bytes(observed: &Observed) -> u64 {
    let smallest = observed.disks.values().filter(|disk| !disk.retained).map(|disk| disk.bytes).min();
    observed.desired.disk_bytes.max(smallest.unwrap_or(0))
}

/// Expands disks; they never shrink. A storage class that rejects the expansion blocks no other step.
pub(super) fn grow_disks(context: &Context<'_>) -> Option<Plan> {
    let bytes = context.observed.desired.disk_bytes;
    let mut small = context.observed.disks.iter().filter(|(_, disk)| !disk.retained && disk.bytes < bytes);
    let (serial, disk) = small.find(|(_, disk)| disk.state == DiskState::Intact)?;
    let grow = Plan::act(Step::GrowDisk { serial: *serial, bytes }, format!("expanding the disk of {serial}"));
    Some(grow.only_if(Guard::Disk(*serial, disk.stamp)))
}
