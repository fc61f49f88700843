//! Continues the recorded operation; no other starts meanwhile. Progress is observed, not stored: each function plans
//! the first missing step.

use super::{
    maintenance,
    observed::{DiskState, Kind, MemberId, PodState, Serial, Stamp},
    repair,
    running::Run,
    step::{Guard, Plan, Step},
};

pub(super) fn advance(run: &Run<'_>) -> Option<Plan> {
    let operation = run.operation?;
    let overdue = run.observed.has_passed(operation.since_s, run.observed.desired.lost_after_s);
    Some(match operation.kind {
        Kind::Add { serial, replaces } => add(run, serial, replaces, operation.since_s),
        Kind::Remove { member } => remove(run, member, overdue),
        Kind::Restart { serial, pod } => restart(run, serial, pod, overdue),
        Kind::Quiet if overdue => run.end("requests of the abandoned operation can no longer arrive"),
        Kind::Quiet => Plan::wait("requests of the abandoned operation to time out"),
    })
}

/// Adds a learner, creates its disk and its Pod, then promotes it. The membership changes first, so any
/// disk or Pod without a member is a leftover.
fn add(run: &Run<'_>, serial: Serial, replaces: Option<MemberId>, since_s: u64) -> Plan {
    let observed = run.observed;
    let Some((id, member)) = run.member_list.find(serial) else {
        if observed.disks.contains_key(&serial) || observed.pods.contains_key(&serial) {
            return run.end(format!("{serial} was removed while joining; a new member will be added"));
        }
        let add = Plan::act(Step::AddLearner { serial }, format!("adding {serial} as a learner"));
        return add.only_if(Guard::Unused(serial));
    };
    if member.voter {
        return run.end(format!("{serial} is now a voter"));
    }
    if member.read_replica {
        return run.end(format!("a delayed call made {serial} a read replica; another member will be added"));
    }
    let disk = observed.disks.get(&serial);
    let rejected = observed.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Rejected);
    if rejected || disk.map_or(member.started, |disk| disk.state != DiskState::Intact || disk.read_replica) {
        return run.begin(Kind::Remove { member: id }, format!("{serial} lost its disk before it was promoted"));
    }
    if replaces.is_none() && run.member_list.voters().count() >= run.wants() {
        return run.begin(Kind::Remove { member: id }, format!("{serial} is no longer needed"));
    }
    let Some(disk) = disk else {
        let bytes = observed.desired.disk_bytes;
        return Plan::act(
            Step::CreateDisk { serial, bytes, read_replica: false },
            format!("creating the disk of {serial}"),
        );
    };
    if let Some(plan) = maintenance::make_pod(observed, serial) {
        return plan;
    }
    // A learner's Pod is never ready, but one with a failing container would not become ready as a voter either.
    let old = replaces.and_then(|old| run.member_list.members.get(&old));
    let loses_endpoint =
        old.is_some_and(|old| run.is_serving(old)) && run.pod_of(member).is_some_and(|pod| pod.failing);
    if member.ready && run.runs_steadily(member) && disk.member == Some(id) && !loses_endpoint {
        return match replaces.filter(|old| run.member_list.members.contains_key(old)) {
            Some(old) => {
                Plan::act(Step::Replace { old, new: id }, format!("{serial} has caught up and replaces the old member"))
            }
            None => Plan::act(Step::Promote { member: id }, format!("{serial} has caught up and becomes a voter")),
        };
    }
    repair::remove_stalled_learner(run, serial, id, since_s)
        .unwrap_or_else(|| Plan::wait(format!("{serial} to catch up")))
}

/// Removes a member, after which its Pod and disk are leftovers.
fn remove(run: &Run<'_>, id: MemberId, overdue: bool) -> Plan {
    if !run.member_list.members.contains_key(&id) {
        return run.end(format!("member {:x} was removed", id.0));
    }
    match run.member_list.may_remove(id) {
        Ok(()) => run.transfer_leadership(id).unwrap_or_else(|| {
            let step = Step::RemoveMember { member: id };
            Plan::act(step, format!("removing member {:x}", id.0)).only_if(Guard::MayRemove(id))
        }),
        Err(reason) if overdue => abandon(run, &reason),
        Err(reason) => Plan::wait(format!("a quorum without member {:x}: {reason}", id.0)),
    }
}

/// Deletes only the recorded version of the Pod, so a delayed call cannot hit a newer one.
fn restart(run: &Run<'_>, serial: Serial, recorded: Stamp, overdue: bool) -> Plan {
    let Some((id, member)) = run.member_list.find(serial) else {
        return run.end(format!("{serial} is no longer a member"));
    };
    // The recorded Pod is gone or terminating, so calls in flight are harmless.
    let proceed =
        |reason: String| if overdue { run.end(format!("timed out waiting for {reason}")) } else { Plan::wait(reason) };
    let pod = run.observed.pods.get(&serial);
    let Some(old) = pod.filter(|pod| pod.stamp.uid == recorded.uid) else {
        let is_back = member.is_reachable() && pod.is_some_and(|pod| pod.state == PodState::Running);
        return if is_back {
            run.end(format!("{serial} has rejoined"))
        } else if run.observed.is_off_revision(serial) {
            run.end(format!("the specification changed while {serial} restarted"))
        } else {
            proceed(format!("{serial} to rejoin"))
        };
    };
    if old.state == PodState::Leaving {
        let force = run.observed.delete_pod(serial, format!("the node of {serial} is gone"));
        return force.unwrap_or_else(|| proceed(format!("the old Pod of {serial} to terminate")));
    }
    if old.stamp != recorded {
        return run.end(format!("the Pod of {serial} changed after its restart was planned; planning again"));
    }
    // The API server may keep rejecting the new Pod, which must not hold up a repair.
    if overdue && run.member_list.voters().any(|(other, voter)| other != id && !voter.is_reachable()) {
        return abandon(run, "another member is unreachable");
    }
    match run.member_list.may_stop(id) {
        Ok(()) if !run.others_can_cover(id) && overdue => abandon(run, "another member is not ready"),
        Ok(()) if !run.others_can_cover(id) => {
            Plan::wait(format!("the other members to be ready before {serial} restarts"))
        }
        Ok(()) => run.transfer_leadership(id).unwrap_or_else(|| {
            let delete = Plan::act(Step::DeletePod { serial, force: false }, format!("restarting {serial}"));
            delete.only_if(Guard::Pod(serial, recorded)).only_if(Guard::MayStop(id))
        }),
        Err(reason) if overdue => abandon(run, &reason),
        Err(reason) => Plan::wait(format!("a quorum without {serial}: {reason}")),
    }
}

/// Abandons the operation and waits for calls in flight to time out. Even an old operation may have just made a call.
fn abandon(run: &Run<'_>, reason: &str) -> Plan {
    run.begin(Kind::Quiet, format!("operation postponed: {reason}"))
}
