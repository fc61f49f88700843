//! Routine fixes: recreates missing Pods, labels disks, and cleans up after removed members.

use super::{
    observed::{DiskState, Kind, MemberList, Mode, Observed, PodState, Retention, Serial},
    rollout,
    running::Run,
    step::{Guard, Plan, Step},
};

/// Ensures that each voter with a disk has a Pod. It does not wait for readiness, because members need each other to
/// become ready. If the membership is unknown, every disk but a read replica's counts.
///
/// Other Pods are created by later rules, so that a quota that rejects them blocks nothing more urgent.
pub(super) fn make_pods(observed: &Observed, member_list: Option<&MemberList>) -> Option<Plan> {
    let voters = observed.disks.iter().filter(|(serial, disk)| match member_list {
        Some(member_list) => member_list.find(**serial).is_some_and(|(_, member)| member.voter),
        None => !disk.read_replica,
    });
    // The API server may reject Pods of a new revision, which must not keep those of the working one from being created.
    let steps = voters.filter_map(|(serial, _)| Some((*serial, make_pod(observed, *serial)?)));
    let is_updated = |(serial, _): &(Serial, Plan)| Some(observed.revision_for(*serial)) != observed.status.working;
    delete_ended(observed).or_else(|| steps.min_by_key(is_updated).map(|(_, plan)| plan))
}

/// Ensures that a member with a usable disk has a Pod.
pub(super) fn make_pod(observed: &Observed, serial: Serial) -> Option<Plan> {
    let disk = observed.disks.get(&serial).filter(|disk| disk.state == DiskState::Intact && !disk.retained)?;
    let Some(pod) = observed.pods.get(&serial) else {
        let mode = disk.member.map_or(Mode::Join, |id| Mode::Resume(Some(id)));
        return Some(Plan::act(Step::CreatePod { serial, mode }, format!("creating the Pod of {serial}")));
    };
    match pod.state {
        PodState::Waiting if observed.should_restart(serial) => {
            observed.delete_pod(serial, format!("the Pod of {serial} is not running and is due for a restart"))
        }
        PodState::Done => {
            observed.delete_pod(serial, format!("the Pod of {serial} is left over from an abandoned recovery"))
        }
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
pub(super) fn label_disks(run: &Run<'_>) -> Option<Plan> {
    let running = run.member_list.members.iter().filter(|(_, member)| member.started && member.is_reachable());
    running
        .filter_map(|(id, member)| Some((*id, member.serial?)))
        .find_map(|(id, serial)| run.observed.label_disk(serial, id))
}

/// Removes the Pod and then the disk of each former member. Also removes stray learners added by delayed calls.
pub(super) fn clear(run: &Run<'_>) -> Option<Plan> {
    let observed = run.observed;
    let leftover = |serial: &Serial| run.member_list.find(*serial).is_none();
    let mut pods = observed.pods.keys().copied().filter(leftover);
    let mut disks =
        observed.disks.keys().copied().filter(|serial| leftover(serial) && !observed.pods.contains_key(serial));
    let stop = |serial: Serial| Some((serial, observed.delete_pod(serial, format!("{serial} is no longer a member"))?));
    let released = |serial: Serial| {
        let reason = format!("releasing the disk of {serial}, which was removed");
        // Data that is not known to be this cluster's is never deleted.
        let disk = observed.disks.get(&serial)?;
        let is_ours = disk.member.is_none() || disk.cluster == Some(run.member_list.cluster);
        let retention = if is_ours { observed.desired.when_scaled } else { Retention::Retain };
        Some((serial, observed.release_disk(serial, retention, reason)?))
    };
    if let Some((serial, plan)) = pods.find_map(stop).or_else(|| disks.find_map(released)) {
        return Some(plan.only_if(Guard::Unlisted(serial)));
    }
    let (id, _) = run
        .member_list
        .members
        .iter()
        .find(|(_, member)| !member.voter && !member.read_replica && member.serial.is_some())?;
    Some(run.begin(Kind::Remove { member: *id }, format!("removing leftover learner {:x}", id.0)))
}

/// Expands disks; they never shrink. A storage class that rejects the expansion blocks no other step.
pub(super) fn grow_disks(run: &Run<'_>) -> Option<Plan> {
    let bytes = run.observed.desired.disk_bytes;
    let mut small = run.observed.disks.iter().filter(|(_, disk)| !disk.retained && disk.bytes < bytes);
    let (serial, disk) = small.find(|(_, disk)| disk.state == DiskState::Intact)?;
    let grow = Plan::act(Step::GrowDisk { serial: *serial, bytes }, format!("expanding the disk of {serial}"));
    Some(grow.only_if(Guard::Disk(*serial, disk.stamp)))
}
