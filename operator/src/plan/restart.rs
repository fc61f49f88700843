//! Chooses the next Pod of a rolling restart, and records the operation that replaces it.
//!
//! A *revision* is a set of Pod settings. The new Pod gets the last *working* revision, unless the status says that its
//! member has *moved* to the desired one (`trial`).

use std::cmp::Reverse;

use super::{
    observed::{ListedMember, MemberId, Mode, OperationKind, Pod, PodState, Serial, Status},
    running::Context,
    step::Plan,
};

/// A running Pod that is outdated, or whose restart was requested.
struct DueRestart<'a> {
    id: MemberId,
    member: &'a ListedMember,
    serial: Serial,
    pod: &'a Pod,
    reason: &'static str,
    /// The status that selects the revision of the new Pod.
    status: Status,
}

/// The member with the least value restarts first. Fields are compared from the top, and `false` sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RestartOrder {
    is_read_replica: bool,
    /// Whether a Service routes clients to the member.
    is_serving: bool,
    is_leader: bool,
    is_reachable: bool,
    /// The number of log entries that the member lacks. The member that lacks the most goes first.
    lag: Reverse<u64>,
    id: MemberId,
}

/// Restarts the first Pod in [`RestartOrder`] that is due.
///
/// A restart can wait, so it is not enough that a quorum remains (`may_stop`). All other voters must be healthy
/// (`others_can_cover`).
pub(super) fn begin(context: &Context<'_>) -> Option<Plan> {
    let due = context.member_list.members.iter().filter_map(|(id, member)| due_restart(context, *id, member));
    let DueRestart { id, serial, pod, reason, status, .. } =
        due.min_by_key(|&DueRestart { id, member, .. }| RestartOrder {
            is_read_replica: member.read_replica,
            is_serving: context.is_serving(member),
            is_leader: id == context.member_list.leader,
            is_reachable: member.is_reachable(),
            lag: Reverse(member.lag),
            id,
        })?;

    // Restarting a sole voter causes an outage, so wait if more voters are about to be added. The bootstrap Pod cannot
    // wait for them, because no member is added until it has been replaced.
    if pod.mode != Mode::Bootstrap && context.is_sole_voter(id) && context.desired_voters() > 1 {
        return None;
    }
    if !context.others_can_cover(id) || context.member_list.may_stop(id).is_err() {
        return None;
    }
    Some(context.record_operation(
        Some(OperationKind::Restart { serial, pod: pod.stamp }),
        status,
        format!("{serial} {reason}"),
    ))
}

/// Returns why the member's running Pod should be replaced, or `None` if it can stay for now.
fn due_restart<'a>(context: &'a Context<'_>, id: MemberId, member: &'a ListedMember) -> Option<DueRestart<'a>> {
    let observed = context.observed;
    let serial = member.serial?;
    let pod =
        context.pod_of(member).filter(|pod| pod.state == PodState::Running && !observed.is_disk_leaving(serial))?;

    // This is set if the Pod is outdated and the rollout allows its member to be updated now.
    let updated_status = if context.needs_new_pod(pod) { observed.status_after_moving(serial) } else { None };
    // If the spec changed again after the Pod was updated, a restart returns the Pod to the working revision.
    let would_roll_back =
        observed.status.working == Some(observed.revision_for(serial)) && observed.has_abandoned_revision(serial);

    let reason = if pod.mode == Mode::Bootstrap {
        // This cannot be deferred: no member or client is admitted until the restart.
        "restarts without its bootstrap flags"
    } else if observed.should_restart(serial) {
        "restarts on request"
    } else if updated_status.is_some() {
        "restarts because its Pod is outdated"
    } else if would_roll_back && !context.is_serving(member) {
        "is not ready, and returns to the last working specification"
    } else {
        return None;
    };
    let status = updated_status.unwrap_or_else(|| observed.status.clone());
    Some(DueRestart { id, member, serial, pod, reason, status })
}
