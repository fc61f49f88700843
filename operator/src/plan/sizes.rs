//! Plans scaling and rolling restarts.

use std::cmp::Reverse;

use super::{
    observed::{Kind, ListedMember, Mode, Pod, PodState, Rollout, Serial},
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
        (!run.is_steady(member), in_zone_of(member), id != run.member_list.leader, member.serial)
    })?;
    Some(run.begin(Kind::Remove { member: id }, format!("scaling to {} members", run.wants())))
}

/// Restarts one Pod that is outdated or requested: unreachable members first, then by descending lag, the leader last.
/// All other voters must be healthy, not only a quorum, because a restart can wait. Read replicas follow the voters.
pub(super) fn restart(run: &Run<'_>) -> Option<Plan> {
    let due = run.member_list.members.iter().filter_map(|(id, member)| {
        let (serial, pod) = (member.serial?, run.pod_of(member)?);
        let reason = restart_reason(run, serial, pod).filter(|_| pod.state == PodState::Running)?;
        Some((*id, member, serial, pod, reason))
    });
    let (id, restarted, serial, pod, reason) = due.min_by_key(|&(id, member, ..)| {
        (member.read_replica, id == run.member_list.leader, member.is_reachable(), Reverse(member.lag), id)
    })?;
    // Scale up a sole member first to avoid downtime. A seed must not have peers.
    if pod.mode != Mode::Bootstrap && run.is_sole_member(id) && run.wants() > 1 {
        return None;
    }
    // Only replicas wait for other replicas, and not for one that is down.
    let matters = |member: &ListedMember| member.voter || (restarted.read_replica && member.is_reachable());
    let others_healthy =
        run.member_list.members.iter().all(|(other, member)| *other == id || !matters(member) || run.is_steady(member));
    if !others_healthy || run.member_list.may_stop(id).is_err() {
        return None;
    }
    Some(run.begin(Kind::Restart { serial, pod: pod.stamp }, format!("{serial} {reason}")))
}

/// Returns why the Pod must restart now, if it must.
fn restart_reason(run: &Run<'_>, serial: Serial, pod: &Pod) -> Option<&'static str> {
    if pod.mode == Mode::Bootstrap {
        // This cannot be deferred: no member or client is admitted until the restart.
        return Some("restarts without its bootstrap flags");
    }
    if run.observed.should_restart(serial) {
        return Some("restarts on request");
    }
    let is_time = run.is_outdated(pod) && run.observed.desired.rollout == Rollout::Now;
    is_time.then_some("restarts because its Pod is outdated")
}

/// Adds one voter if there are too few, even while a member is unhealthy.
pub(super) fn grow(run: &Run<'_>) -> Option<Plan> {
    let params = run.observed.pods.values().any(|pod| pod.mode == Mode::Bootstrap);
    let desired = run.member_list.voters().count() < run.wants() && !params;
    desired.then(|| run.begin_adding(None, false, format!("scaling to {} members", run.wants())))
}
