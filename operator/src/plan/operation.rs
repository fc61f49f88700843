//! Continues the recorded operation; no other starts meanwhile. Progress is observed, not stored: each function plans
//! the first missing step.

use super::{
    observed::{DiskState, Kind, MemberId, PodState, Serial, Stamp},
    repair,
    running::Run,
    step::{Guard, Plan, Step},
};

pub(super) fn go_on(run: &Run<'_>) -> Option<Plan> {
    let operation = run.operation?;
    let overdue = run.seen.has_passed(operation.since_s, run.seen.wanted.patience_s);
    Some(match operation.kind {
        Kind::Add { serial, instead_of } => add(run, serial, instead_of, operation.since_s),
        Kind::Remove { member } => remove(run, member, overdue),
        Kind::Restart { serial, pod } => restart(run, serial, pod, overdue),
        Kind::Quiet if overdue => run.end("requests of the abandoned operation can no longer arrive"),
        Kind::Quiet => Plan::wait("requests of the abandoned operation to time out"),
    })
}

/// Adds a learner, creates its disk and (in `upkeep`) its Pod, then promotes it. The membership changes first, so any
/// disk or Pod without a member is a leftover.
fn add(run: &Run<'_>, serial: Serial, instead_of: Option<MemberId>, since_s: u64) -> Plan {
    let seen = run.seen;
    let Some((id, member)) = run.roster.find(serial) else {
        if seen.disks.contains_key(&serial) || seen.pods.contains_key(&serial) {
            return run.end(format!("{serial} was removed while joining; a new member will be added"));
        }
        let add = Plan::act(Step::AddLearner { serial }, format!("adding {serial} as a learner"));
        return add.only_if(Guard::Unused(serial));
    };
    if member.voter {
        return run.end(format!("{serial} is now a voter"));
    }
    let disk = seen.disks.get(&serial);
    let refused = seen.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Refused);
    if refused || disk.map_or(member.started, |disk| disk.state != DiskState::Sound) {
        return run.begin(Kind::Remove { member: id }, format!("{serial} lost its disk before it was promoted"));
    }
    if instead_of.is_none() && run.roster.voters().count() >= run.wants() {
        return run.begin(Kind::Remove { member: id }, format!("{serial} is no longer needed"));
    }
    let Some(disk) = disk else {
        let bytes = seen.wanted.disk_bytes;
        return Plan::act(Step::CreateDisk { serial, bytes }, format!("creating the disk of {serial}"));
    };
    if member.ready && run.is_steady(member) && disk.member == Some(id) {
        return match instead_of.filter(|old| run.roster.members.contains_key(old)) {
            Some(old) => {
                Plan::act(Step::Replace { old, new: id }, format!("{serial} has caught up and replaces the old member"))
            }
            None => Plan::act(Step::Promote { member: id }, format!("{serial} has caught up and becomes a voter")),
        };
    }
    repair::give_up_learner(run, serial, id, since_s).unwrap_or_else(|| Plan::wait(format!("{serial} to catch up")))
}

/// Removes a member, after which its Pod and disk are leftovers.
fn remove(run: &Run<'_>, id: MemberId, overdue: bool) -> Plan {
    if !run.roster.members.contains_key(&id) {
        return run.end(format!("member {:x} was removed", id.0));
    }
    match run.roster.may_remove(id) {
        Ok(()) => run.hand_over(id).unwrap_or_else(|| {
            let step = Step::RemoveMember { member: id };
            Plan::act(step, format!("removing member {:x}", id.0)).only_if(Guard::MayRemove(id))
        }),
        Err(why) if overdue => give_up(run, &why),
        Err(why) => Plan::wait(format!("a quorum without member {:x}: {why}", id.0)),
    }
}

/// Deletes only the recorded version of the Pod, so a delayed call cannot hit a newer one.
fn restart(run: &Run<'_>, serial: Serial, noted: Stamp, overdue: bool) -> Plan {
    let Some((id, member)) = run.roster.find(serial) else { return run.end(format!("{serial} is no longer a member")) };
    // The recorded Pod is gone or terminating, so calls in flight are harmless.
    let go_on = |why: String| if overdue { run.end(format!("timed out waiting for {why}")) } else { Plan::wait(why) };
    let pod = run.seen.pods.get(&serial);
    let Some(old) = pod.filter(|pod| pod.stamp.uid == noted.uid) else {
        let is_back = member.is_heard() && pod.is_some_and(|pod| pod.state == PodState::Running);
        return if is_back { run.end(format!("{serial} has rejoined")) } else { go_on(format!("{serial} to rejoin")) };
    };
    if old.state == PodState::Leaving {
        let force = run.seen.delete_pod(serial, format!("the node of {serial} is gone"));
        return force.unwrap_or_else(|| go_on(format!("the old Pod of {serial} to terminate")));
    }
    if old.stamp != noted {
        return run.end(format!("the Pod of {serial} changed after its restart was planned; planning again"));
    }
    match run.roster.may_stop(id) {
        Ok(()) => run.hand_over(id).unwrap_or_else(|| {
            let delete = Plan::act(Step::DeletePod { serial, force: false }, format!("restarting {serial}"));
            delete.only_if(Guard::Pod(serial, noted)).only_if(Guard::MayStop(id))
        }),
        Err(why) if overdue => give_up(run, &why),
        Err(why) => Plan::wait(format!("a quorum without {serial}: {why}")),
    }
}

/// Abandons the operation and waits for calls in flight to time out. Even an old operation may have just made a call.
fn give_up(run: &Run<'_>, why: &str) -> Plan {
    run.begin(Kind::Quiet, format!("operation postponed: {why}"))
}
