//! Plans the steps of a rollout other than its restarts: replacing broken Pods, and recording its completion.
//!
//! A *revision* is a set of Pod settings. A new Pod gets the *working* revision, the last one on which all voters were
//! ready, unless the status says that its member has *moved* to the desired one. A moved member is *on trial*, and the
//! module `trial` decides when the next one may move. A revision is *abandoned* if the spec changes during its rollout.
//!
//! A member is *serving* if it is reachable and its Pod is ready now. It is *steadily ready* if that Pod has also been
//! ready for `update.minReadySeconds`. A *serial* is the number that names a member's Pod and disk.

use super::{
    observed::{Observed, PodState, Rollout, Serial, Status},
    running::Context,
    step::{Plan, Reason, Step},
};

/// A Pod that has not started in this time is failing. Some causes, such as a missing volume, are not in its status.
const START_TIMEOUT_S: u64 = 120;
/// After this long without a leader, a running Pod with an abandoned revision is suspected of preventing the election.
const LEADERLESS_TIMEOUT_S: u64 = 10;

/// Replaces a Pod whose server is not running, if another revision may help. There are two cases:
///
/// - A new Pod of this member would get another revision. The Pod is deleted.
/// - The Pod fails on the working revision, for example because its image was deleted, and the spec has a newer one.
///   The member is moved, so that the first case applies in the next pass.
///
/// This needs no leader; otherwise a wrong image could never be corrected. If the Pod starts meanwhile, its resource
/// version changes and the deletion fails.
pub(super) fn replace_stopped(observed: &Observed, serial: Serial) -> Option<Plan> {
    // A `Waiting` Pod is unscheduled, lacks its image or is crash-looping. A `Rejected` one cannot use its disk's data.
    let pod = observed.pods.get(&serial).filter(|pod| matches!(pod.state, PodState::Waiting | PodState::Rejected))?;
    if observed.new_pod_would_differ(serial) {
        return observed.delete_pod(serial, format!("the Pod of {serial} is outdated and not running"));
    }

    let is_failing =
        pod.state == PodState::Waiting && (pod.failing || observed.has_passed(pod.since_s, START_TIMEOUT_S));
    if !is_failing || pod.has(observed.desired.revision()) || observed.trial_may_block_election() {
        return None;
    }
    let status = observed.status_after_moving(serial)?;
    Some(Plan::act(Step::WriteStatus(status), format!("{serial} does not start, so it is updated next")))
}

/// Replaces a voter's running Pod that has an abandoned revision, once there has been no leader for a while. A normal
/// restart needs a leader, and so would never happen if that revision is what prevents the election.
pub(super) fn replace_silent_voter(observed: &Observed, silent_since_s: u64) -> Option<Plan> {
    if observed.status.working.is_none() || !observed.has_passed(silent_since_s, LEADERLESS_TIMEOUT_S) {
        return None;
    }
    let is_sole_voter = observed.voters_by_disk().count() == 1;
    observed.voters_by_disk().filter(|serial| !observed.is_disk_leaving(*serial)).find_map(|serial| {
        let pod = observed.pods.get(&serial)?;
        let is_abandoned = observed.has_abandoned_revision(serial);
        // The members may have a quorum that only the operator cannot reach. A ready Pod may be part of it, and so may
        // a Pod that is unready because of a failing sidecar. Delete only one that is unready for no visible reason.
        // A sole voter is exempt, because replacing its Pod interrupts the service whenever it is done.
        let is_cut_off = pod.state == PodState::Running && pod.ready_since_s.is_none() && !pod.failing;
        let reason = format!("the Pod of {serial} is outdated and does not respond");
        if is_abandoned && (is_sole_voter || is_cut_off) { observed.delete_pod(serial, reason) } else { None }
    })
}

/// Makes the desired revision the working one once all voters are ready with it, and forgets an abandoned rollout.
pub(super) fn record_working_revision(context: &Context<'_>) -> Option<Plan> {
    let status = &context.observed.status;
    let desired = context.observed.desired.revision();
    if status.moved.as_ref().is_some_and(|moved| moved.to != desired) {
        let status = Status { moved: None, ..status.clone() };
        return Some(Plan::act(Step::WriteStatus(status), "the specification changed during its rollout"));
    }

    // A member without a serial was not added by the operator, and has no Pod.
    let voters = || context.member_list.voters().map(|(_, member)| member).filter(|member| member.serial.is_some());
    let is_newly_proven = match status.working {
        Some(working) => working != desired && voters().all(|member| context.is_steadily_ready(member)),
        // There is no working revision to fall back on, so one serving voter is enough.
        None => voters().any(|member| context.is_serving(member)),
    };
    let has_desired = |member| context.pod_of(member).is_some_and(|pod| pod.has(desired));
    if !is_newly_proven || !voters().all(has_desired) {
        return None;
    }
    let status = Status { working: Some(desired), moved: None, ..status.clone() };
    Some(Plan::act(Step::WriteStatus(status), "all voters run the current specification"))
}

/// Finalizes an upgrade on request. That cannot be undone, so no Pod may have, or be recreated with, an older image.
pub(super) fn finalize(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    let desired = observed.desired.revision();
    let is_upgraded =
        |member| context.is_steadily_ready(member) && context.pod_of(member).is_some_and(|pod| pod.has(desired));
    let is_due = observed.desired.finalize
        && context.member_list.finalizable
        && observed.status.working == Some(desired)
        && context.member_list.members.values().all(is_upgraded);
    is_due.then(|| Plan::act(Step::FinalizeUpgrade, "finalizing the upgrade, as `finalizeVersion` requests"))
}

pub(super) fn report_halt(serial: Serial) -> Plan {
    Plan::blocked(
        Reason::PodsDoNotStart,
        format!("the rollout has stopped, because the updated Pod of {serial} is not ready"),
        "check the Pod's events and log, then correct or revert the specification",
    )
}

/// Explains why the rollout or its finalization is not complete.
pub(super) fn pending(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    if let Some(serial) = observed.unhealthy_updated_members().next() {
        let pod = observed.pods.get(&serial)?;
        if pod.ready_since_s.is_none() && observed.has_passed(pod.since_s, observed.desired.lost_after_s) {
            return Some(report_halt(serial));
        }
        return Some(Plan::wait(format!("the updated Pod of {serial} to be ready for `update.minReadySeconds`")));
    }

    if observed.pods.values().any(|pod| context.needs_new_pod(pod)) {
        return Some(Plan::wait(match &observed.desired.rollout {
            Rollout::Held(until) => format!("{until} before outdated Pods are replaced"),
            Rollout::Now => "all other members to be healthy before the next Pod is replaced".to_owned(),
        }));
    }
    (observed.desired.finalize && context.member_list.finalizable)
        .then(|| Plan::wait("all members to be ready before the upgrade is finalized"))
}
