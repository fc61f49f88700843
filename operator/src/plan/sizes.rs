//! Plans scaling and rolling restarts.

use std::cmp::Reverse;

use super::{
    observed::{Kind, Listed, Mode, Pod, PodState, Rollout, Serial},
    running::Run,
    step::Plan,
};

/// Removes one surplus voter. Prefers, in order: an unhealthy member, one in the most crowded zone, a follower, the
/// newest.
pub(super) fn shrink(run: &Run<'_>) -> Option<Plan> {
    if run.roster.voters().count() <= run.wants() {
        return None;
    }
    let zone = |member: &Listed| run.pod_of(member).map_or("", |pod| pod.zone.as_str());
    let in_zone_of = |member: &Listed| run.roster.voters().filter(|(_, other)| zone(other) == zone(member)).count();
    let ours = run.roster.voters().filter(|(id, member)| member.serial.is_some() && run.roster.may_remove(*id).is_ok());
    let (id, _) = ours.max_by_key(|&(id, member)| {
        (!run.is_steady(member), in_zone_of(member), id != run.roster.leader, member.serial)
    })?;
    Some(run.begin(Kind::Remove { member: id }, format!("scaling to {} members", run.wants())))
}

/// Restarts one Pod that is outdated or requested: unreachable members first, then by descending lag, the leader last.
/// All other voters must be healthy, not only a quorum, because a restart can wait.
pub(super) fn restart(run: &Run<'_>) -> Option<Plan> {
    let due = run.roster.members.iter().filter_map(|(id, member)| {
        let (serial, pod) = (member.serial?, run.pod_of(member)?);
        let why = why_restart(run, serial, pod).filter(|_| pod.state == PodState::Running)?;
        Some((*id, member, serial, pod, why))
    });
    let (id, _, serial, pod, why) =
        due.min_by_key(|&(id, member, ..)| (id == run.roster.leader, member.is_heard(), Reverse(member.lag), id))?;
    // Scale up a sole member first to avoid downtime. A seed must not have peers.
    if pod.mode != Mode::Found && run.is_alone(id) && run.wants() > 1 {
        return None;
    }
    let others_are_well = run.roster.voters().all(|(other, member)| other == id || run.is_steady(member));
    if !others_are_well || run.roster.may_stop(id).is_err() {
        return None;
    }
    Some(run.begin(Kind::Restart { serial, pod: pod.stamp }, format!("{serial} {why}")))
}

/// Returns why the Pod must restart now, if it must.
fn why_restart(run: &Run<'_>, serial: Serial, pod: &Pod) -> Option<&'static str> {
    if pod.mode == Mode::Found {
        // This cannot be deferred: no member or client is admitted until the restart.
        return Some("restarts without its bootstrap flags");
    }
    if run.seen.is_to_restart(serial) {
        return Some("restarts on request");
    }
    let is_time = run.is_outdated(pod) && run.seen.wanted.rollout == Rollout::Now;
    is_time.then_some("restarts because its Pod is outdated")
}

/// Adds one voter if there are too few, even while a member is unhealthy.
pub(super) fn grow(run: &Run<'_>) -> Option<Plan> {
    let founding = run.seen.pods.values().any(|pod| pod.mode == Mode::Found);
    let wanted = run.roster.voters().count() < run.wants() && !founding;
    wanted.then(|| run.begin_adding(None, false, format!("scaling to {} members", run.wants())))
}
