//! Detects lost members and replaces them, using a new serial and disk. The old member stays a voter until the new one
//! has caught up, so the replacement never weakens the quorum.
//!
//! A *serial* is the sequence number that names a member's Pod and disk. A [`Loss`] is either proven or suspected. A
//! voter with a proven loss is replaced at once. A voter that is only unreachable is replaced at most once an hour, and
//! only if the Pod settings are known to work, because a new member with broken settings would fail too. It may
//! return, so its replacement must also leave the voters as well spread (`placement`).

use super::{
    observed::{DiskState, ListedMember, MemberId, OperationKind, PodState, Serial, Status},
    running::Context,
    step::{Plan, Reason},
};

/// Minimum interval between replacements for a suspected loss, and between attempts after a learner has failed to join.
/// The cause of one member's slowness may affect the next, and each attempt copies all data.
const RETRY_INTERVAL_S: u64 = 3_600;

/// The copy rate assumed for a learner's deadline: a tenth of a slow network's throughput.
const SLOWEST_COPY_BYTES_PER_S: u64 = 1 << 20;

pub(super) enum Loss {
    /// The member cannot return, because data that it acknowledged is gone, or goes with its Pod.
    Proven(String),
    /// The member has been unreachable for too long.
    Suspected(String),
}

/// Returns why the member counts as lost, if it does.
pub(super) fn loss(context: &Context<'_>, member: &ListedMember) -> Option<Loss> {
    let observed = context.observed;
    let serial = member.serial?;
    let disk = observed.disks.get(&serial).map(|disk| disk.state);
    if disk != Some(DiskState::Intact) && !member.is_reachable() {
        return Some(Loss::Proven(format!("the disk of {serial} is gone")));
    }
    if disk.is_some_and(|disk| disk != DiskState::Intact) {
        return Some(Loss::Proven(format!("the claim or volume of {serial} was deleted")));
    }
    if observed.status.lost_voter == Some(serial) && !member.is_reachable() {
        return Some(Loss::Proven(format!("{serial} was stopped for its replacement")));
    }
    // `Rejected` means that the server refused to start on its data directory. That proves a loss unless the Pod has an
    // *unproven revision*: new settings that have worked for no member yet, and may be at fault instead of the disk.
    let has_rejected_disk = observed.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Rejected);
    if has_rejected_disk && !observed.has_unproven_revision(serial) {
        return Some(Loss::Proven(format!("the disk of {serial} no longer holds its data")));
    }
    if member.corrupt {
        return Some(Loss::Proven(format!("the data of {serial} differs from the others'")));
    }

    let silent_since_s = member.silent_since_s?;
    if !observed.has_passed(silent_since_s, observed.desired.lost_after_s) {
        return None;
    }
    Some(Loss::Suspected(format!("{serial} has been unreachable for more than {} s", observed.desired.lost_after_s)))
}

fn may_retry(context: &Context<'_>, last_s: Option<u64>) -> bool {
    let has_interval_passed = last_s.is_none_or(|last_s| context.observed.has_passed(last_s, RETRY_INTERVAL_S));
    has_interval_passed && template_works(context)
}

/// Returns whether a healthy voter runs the last Pod template that worked, or the desired one. If not, a new member
/// may not start either.
pub(super) fn template_works(context: &Context<'_>) -> bool {
    let templates =
        [context.observed.status.working.map(|working| working.template), Some(context.observed.desired.template)];
    let is_current = |member| context.pod_of(member).is_some_and(|pod| templates.contains(&Some(pod.template)));
    context.member_list.voters().any(|(_, member)| context.is_steadily_running(member) && is_current(member))
}

/// Returns whether a rollout gave the member Pod settings that have worked for no member yet.
fn has_unproven_revision(context: &Context<'_>, member: &ListedMember) -> bool {
    member.serial.is_some_and(|serial| context.observed.has_unproven_revision(serial))
}

/// Replaces lost voters, one at a time.
pub(super) fn replace_lost(context: &Context<'_>) -> Option<Plan> {
    Some(match next_to_replace(context)? {
        (id, Loss::Proven(reason)) => context.begin_adding(Some(id), format!("{reason}; replacing the member")),
        (id, Loss::Suspected(reason)) => context.begin_replacing_suspect(id, format!("{reason}; replacing the member")),
    })
}

/// Returns the lost voter whose replacement is due first.
pub(super) fn next_to_replace(context: &Context<'_>) -> Option<(MemberId, Loss)> {
    if !context.observed.desired.repair {
        return None;
    }
    // Voters that are down come first, because they weaken the quorum already.
    let mut lost: Vec<_> =
        context.member_list.voters().filter_map(|(id, member)| Some((id, member, loss(context, member)?))).collect();
    lost.sort_by_key(|(_, member, _)| member.is_reachable());
    lost.into_iter().find_map(|(id, member, loss)| {
        let is_due = matches!(loss, Loss::Proven(_))
            || (may_retry(context, context.observed.status.suspected_s)
                && !has_unproven_revision(context, member)
                && may_find_node(context, id, member));
        is_due.then_some((id, loss))
    })
}

/// Returns whether a replacement could be as well placed as this voter. If the nodes are unknown, only an attempt tells.
fn may_find_node(context: &Context<'_>, id: MemberId, voter: &ListedMember) -> bool {
    let observed = context.observed;
    observed.nodes.is_empty() || observed.has_open_node(&observed.exclusions_to_keep_spread(id, voter))
}

/// Replaces a voter that shares its node or zone, if another node lets the cluster survive more failures.
pub(super) fn improve_spread(context: &Context<'_>) -> Option<Plan> {
    let id = voter_to_move(context)?;
    let all_ready = context.member_list.voters().all(|(_, voter)| context.is_steadily_ready(voter));
    all_ready.then(|| context.begin_adding(Some(id), "moving a voter to a less crowded node or zone"))
}

/// Prefers a follower, and then the newest voter.
pub(super) fn voter_to_move(context: &Context<'_>) -> Option<MemberId> {
    let voters = context.member_list.voters();
    let movable = voters.filter(|(id, voter)| context.observed.exclusions_to_improve_spread(*id, voter).is_some());
    let (id, _) = movable.max_by_key(|(id, voter)| (*id != context.member_list.leader, voter.serial))?;
    (context.observed.desired.repair && may_retry(context, context.observed.status.failed_join_s)).then_some(id)
}

/// Explains why a lost voter is not being replaced.
pub(super) fn pending(context: &Context<'_>) -> Option<Plan> {
    context.member_list.voters().find_map(|(id, member)| {
        let Some(Loss::Proven(reason) | Loss::Suspected(reason)) = loss(context, member) else {
            let event = "an unreachable member to return, or to exceed `repair.silentSeconds`";
            return (!member.is_reachable()).then(|| Plan::wait(event));
        };

        if !context.observed.desired.repair {
            let remedy = "bring the member back, or set `repair.replace` to true to replace it";
            return Some(Plan::blocked(Reason::RepairDisabled, reason, remedy));
        }
        if !template_works(context) || has_unproven_revision(context, member) {
            let message = format!("{reason}, and no Pod with the current specification is healthy");
            let remedy = "check the Pod's events, and correct the image, resources or scheduling; \
                          the other members are left running";
            return Some(Plan::blocked(Reason::PodsDoNotStart, message, remedy));
        }
        if !may_find_node(context, id, member) {
            return Some(Plan::wait(format!(
                "a member to return: {reason}, and a replacement would share a node or zone with more voters; \
                 if it is lost, add a node or run a `replace` operation"
            )));
        }
        let limit = "another replacement was tried within the hour";
        Some(Plan::wait(format!("the replacement limit: {reason}, but {limit}")))
    })
}

/// Removes a learner that misses its catch-up deadline, which grows with the database size. The deadline counts from
/// `since_s`. A slow learner is a suspected loss, so both hourly limits apply to its removal.
pub(super) fn remove_stalled_learner(
    context: &Context<'_>,
    serial: Serial,
    id: MemberId,
    since_s: u64,
) -> Option<Plan> {
    let limit_s = context.observed.desired.lost_after_s + context.member_list.db_bytes / SLOWEST_COPY_BYTES_PER_S;
    let last_attempt_s = context.observed.status.suspected_s.max(context.observed.status.failed_join_s);
    (context.observed.has_passed(since_s, limit_s) && may_retry(context, last_attempt_s)).then(|| {
        remove_learner(context, id, format!("{serial} has not caught up in {limit_s} s; retrying with a new member"))
    })
}

/// Gives up on a learner, and records the time for the hourly limit.
pub(super) fn remove_learner(context: &Context<'_>, id: MemberId, reason: String) -> Plan {
    let status = Status { failed_join_s: Some(context.observed.now_s), ..context.observed.status.clone() };
    context.record_operation(Some(OperationKind::Remove { member: id }), status, reason)
}
