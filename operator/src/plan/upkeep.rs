//! Routine fixes: recreates missing Pods, labels disks, and cleans up after removed members.

use super::{
    observed::{DiskState, Kind, Mode, Observed, Pod, PodState, Retention, Roster, Serial},
    running::Run,
    step::{Guard, Plan, Step},
};

/// Ensures that each member with a disk has a Pod. It does not wait for readiness, because members need each other to
/// become ready. If the membership is unknown, every disk counts.
///
/// A Pod that is not running and is outdated or due for a restart is deleted even without a leader; otherwise a wrong
/// image could never be corrected. If the Pod starts meanwhile, its resource version changes and the deletion fails.
pub(super) fn make_pods(seen: &Observed, roster: Option<&Roster>) -> Option<Plan> {
    let sound = seen.disks.iter().filter(|(_, disk)| disk.state == DiskState::Sound && !disk.kept);
    let mut members = sound.filter(|(serial, _)| roster.is_none_or(|roster| roster.find(**serial).is_some()));
    members
        .find_map(|(serial, disk)| match seen.pods.get(serial) {
            None => {
                let mode = disk.member.map_or(Mode::Join, |id| Mode::Resume(Some(id)));
                Some(Plan::act(Step::CreatePod { serial: *serial, mode }, format!("creating the Pod of {serial}")))
            }
            Some(pod) if pod.state == PodState::Waiting && (seen.is_of_before(pod) || seen.is_to_restart(*serial)) => {
                seen.delete_pod(*serial, format!("the Pod of {serial} is not running and is due for replacement"))
            }
            Some(pod) if pod.state == PodState::Done => {
                seen.delete_pod(*serial, format!("the Pod of {serial} is left over from an abandoned recovery"))
            }
            Some(_) => None,
        })
        .or_else(|| delete_ended(seen))
}

/// Deletes a terminal Pod so that it can be recreated. Nothing runs in it, so this is safe without a leader.
pub(super) fn delete_ended(seen: &Observed) -> Option<Plan> {
    let (serial, _) = seen.pods.iter().find(|(_, pod)| pod.state == PodState::Ended { backing_off: false })?;
    seen.delete_pod(*serial, format!("the Pod of {serial} has terminated and the kubelet will not restart it"))
}

/// Reports a terminal Pod that will be recreated after its back-off.
pub(super) fn await_backoff(seen: &Observed) -> Option<Plan> {
    let (serial, _) = seen.pods.iter().find(|(_, pod)| pod.state == PodState::Ended { backing_off: true })?;
    Some(Plan::wait(format!("the back-off of {serial}, whose Pod keeps terminating")))
}

/// Labels each disk with its member before that member is promoted. Later Pods on the disk only resume.
pub(super) fn mark_disks(run: &Run<'_>) -> Option<Plan> {
    let running = run.roster.members.iter().filter(|(_, member)| member.started && member.is_heard());
    running
        .filter_map(|(id, member)| Some((*id, member.serial?)))
        .find_map(|(id, serial)| run.seen.mark_disk(serial, id))
}

/// Removes the Pod and then the disk of each former member. Also removes stray learners added by delayed calls.
pub(super) fn clear(run: &Run<'_>) -> Option<Plan> {
    let seen = run.seen;
    let leftover = |serial: &Serial| run.roster.find(*serial).is_none();
    let mut pods = seen.pods.keys().copied().filter(leftover);
    let mut disks = seen.disks.keys().copied().filter(|serial| leftover(serial) && !seen.pods.contains_key(serial));
    let stop = |serial: Serial| Some((serial, seen.delete_pod(serial, format!("{serial} is no longer a member"))?));
    let let_go = |serial: Serial| {
        let why = format!("releasing the disk of {serial}, which was removed");
        // Data that is not known to be this cluster's is never deleted.
        let disk = seen.disks.get(&serial)?;
        let is_ours = disk.member.is_none() || disk.cluster == Some(run.roster.cluster);
        let retention = if is_ours { seen.wanted.when_scaled } else { Retention::Retain };
        Some((serial, seen.let_go(serial, retention, why)?))
    };
    if let Some((serial, plan)) = pods.find_map(stop).or_else(|| disks.find_map(let_go)) {
        return Some(plan.only_if(Guard::Unlisted(serial)));
    }
    let (id, _) = run.roster.members.iter().find(|(_, member)| !member.voter && member.serial.is_some())?;
    Some(run.begin(Kind::Remove { member: *id }, format!("removing leftover learner {:x}", id.0)))
}

/// Resizes running Pods in place. If that is impossible, the Pod is marked and replaced as outdated.
pub(super) fn give_room(run: &Run<'_>) -> Option<Plan> {
    let wanted = run.seen.wanted.room;
    let is_other = |pod: &Pod| pod.state == PodState::Running && pod.room.is_some_and(|room| room != wanted);
    let (serial, pod) = run.seen.pods.iter().find(|(_, pod)| is_other(pod))?;
    let give = Plan::act(Step::ResizePod { serial: *serial }, format!("resizing the Pod of {serial}"));
    Some(give.only_if(Guard::Pod(*serial, pod.stamp)))
}

/// Expands disks; they never shrink. A storage class that rejects the expansion blocks no other step.
pub(super) fn grow_disks(run: &Run<'_>) -> Option<Plan> {
    let bytes = run.seen.wanted.disk_bytes;
    let mut small = run.seen.disks.iter().filter(|(_, disk)| !disk.kept && disk.bytes < bytes);
    let (serial, disk) = small.find(|(_, disk)| disk.state == DiskState::Sound)?;
    let grow = Plan::act(Step::GrowDisk { serial: *serial, bytes }, format!("expanding the disk of {serial}"));
    Some(grow.only_if(Guard::Disk(*serial, disk.stamp)))
}
