//! How many members there are, and of which template.

use std::cmp::Reverse;

use super::{
    observed::{Kind, Listed, Mode, Pod, PodState, Rollout, Serial},
    running::Run,
    step::Plan,
};

/// One voter less, as long as there are more than were asked for: who is not well first, then who shares a zone with most
/// others, then the newest. Not the leader if there is a choice.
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

/// One Pod that is not as it was asked for, or that somebody wants exchanged: who is silent first, then who lacks most, the leader
/// last. All other voters must be well, which is more than a quorum: while one is missing anyway, nothing that can wait is done.
pub(super) fn restart(run: &Run<'_>) -> Option<Plan> {
    let due = run.roster.members.iter().filter_map(|(id, member)| {
        let (serial, pod) = (member.serial?, run.pod_of(member)?);
        let why = why_restart(run, serial, pod).filter(|_| pod.state == PodState::Running)?;
        Some((*id, member, serial, pod, why))
    });
    let (id, _, serial, pod, why) =
        due.min_by_key(|&(id, member, ..)| (id == run.roster.leader, member.is_heard(), Reverse(member.lag), id))?;
    // Whoever is alone gets company first, if he may have it: then nothing stops. A seed may not.
    if pod.mode != Mode::Found && run.is_alone(id) && run.wants() > 1 {
        return None;
    }
    let others_are_well = run.roster.voters().all(|(other, member)| other == id || run.is_steady(member));
    if !others_are_well || run.roster.may_stop(id).is_err() {
        return None;
    }
    Some(run.begin(Kind::Restart { serial, pod: pod.stamp }, format!("{serial} {why}")))
}

/// None: its Pod may stay, for now at least.
fn why_restart(run: &Run<'_>, serial: Serial, pod: &Pod) -> Option<&'static str> {
    if pod.mode == Mode::Found {
        // It can wait for nobody, and nobody is let in before.
        return Some("restarts without its bootstrap flags");
    }
    if run.seen.is_to_restart(serial) {
        return Some("restarts on request");
    }
    let is_time = run.is_outdated(pod) && run.seen.wanted.rollout == Rollout::Now;
    is_time.then_some("restarts because its Pod is outdated")
}

/// One voter more, as long as there are fewer than were asked for. That somebody is not well is no reason against it.
pub(super) fn grow(run: &Run<'_>) -> Option<Plan> {
    let founding = run.seen.pods.values().any(|pod| pod.mode == Mode::Found);
    let wanted = run.roster.voters().count() < run.wants() && !founding;
    wanted.then(|| run.begin_adding(None, false, format!("scaling to {} members", run.wants())))
}
