//! Plans scaling and rolling restarts.

use std::cmp::Reverse;

use super::{
    observed::{Kind, ListedMember, Mode, Pod, PodState, Serial, Status},
    running::Run,
    step::Plan,
};

/// Removes one surplus voter. Prefers, in order: an unhealthy member, one in the most crowded zone, a follower, the
/// newest.
pub(super) fn shrink(run: &Run<'_>) -> Option<Plan> {
    if run.member_list.voters().count() <= run.wants() {
        return None;
    }
    let zone = |member: &ListedMember| run.pod_of(member).map_or("", |pod| pod.zone.as_str());
    let in_zone_of =
        |member: &ListedMember| run.member_list.voters().filter(|(_, other)| zone(other) == zone(member)).count();
    let ours = run
        .member_list
        .voters()
        .filter(|(id, member)| member.serial.is_some() && run.member_list.may_remove(*id).is_ok());
    let (id, _) = ours.max_by_key(|&(id, member)| {
        (
            !run.is_serving(member),
            !run.is_steady(member),
            in_zone_of(member),
            id != run.member_list.leader,
            member.serial,
        )
    })?;
    run.may_lose_endpoint(id)
        .then(|| run.begin(Kind::Remove { member: id }, format!("scaling to {} members", run.wants())))
}

/// Restarts one Pod that is outdated or requested: those that serve no clients first, then by descending lag, the leader
/// last. All other voters must be healthy, not only a quorum, because a restart can wait. Read replicas follow the voters.
pub(super) fn restart(run: &Run<'_>) -> Option<Plan> {
    let due = run.member_list.members.iter().filter_map(|(id, member)| {
        let serial = member.serial?;
        let pod = run.pod_of(member).filter(|pod| pod.state == PodState::Running)?;
        Some((*id, member, serial, pod, due_restart(run, member, serial, pod)?))
    });
    let (id, _, serial, pod, (reason, status)) = due.min_by_key(|&(id, member, ..)| {
        let is_leader = id == run.member_list.leader;
        (member.read_replica, run.is_serving(member), is_leader, member.is_reachable(), Reverse(member.lag), id)
    })?;

    // Scale up a sole member first to avoid downtime. A seed must not have peers.
    if pod.mode != Mode::Bootstrap && run.is_sole_member(id) && run.wants() > 1 {
        return None;
    }
    if !run.others_can_cover(id) || run.member_list.may_stop(id).is_err() {
        return None;
    }
    Some(run.set_status(Some(Kind::Restart { serial, pod: pod.stamp }), status, format!("{serial} {reason}")))
}

/// Returns why the Pod must restart now, if it must, and the status that selects its next revision.
fn due_restart(run: &Run<'_>, member: &ListedMember, serial: Serial, pod: &Pod) -> Option<(&'static str, Status)> {
    let observed = run.observed;
    let moved = run.needs_new_pod(pod).then(|| observed.status_after_moving(serial)).flatten();
    let returns = observed.status.working == Some(observed.revision_for(serial))
        && observed.is_off_revision(serial)
        && !pod.has(observed.desired.revision());
    let reason = if pod.mode == Mode::Bootstrap {
        // This cannot be deferred: no member or client is admitted until the restart.
        "restarts without its bootstrap flags"
    } else if observed.should_restart(serial) {
        "restarts on request"
    } else if moved.is_some() {
        "restarts because its Pod is outdated"
    } else if returns && !run.is_serving(member) {
        "is not ready, and returns to the last working specification"
    } else {
        return None;
    };
    Some((reason, moved.unwrap_or_else(|| observed.status.clone())))
}

/// Adds one voter if there are too few, even while a member is unhealthy.
pub(super) fn grow(run: &Run<'_>) -> Option<Plan> {
    let is_bootstrapping = run.observed.pods.values().any(|pod| pod.mode == Mode::Bootstrap);
    let desired = run.member_list.voters().count() < run.wants() && !is_bootstrapping;
    desired.then(|| run.begin_adding(None, false, format!("scaling to {} members", run.wants())))
}
