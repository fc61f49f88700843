//! Continues the *operation* that the status records: adding, removing or restarting one member.
//!
//! No other operation starts meanwhile. The status does not record how far the operation has come, so each function
//! looks at the cluster and plans the first step that is missing. A *serial* is the sequence number that names a
//! member's Pod and disk.
//!
//! `only_if` attaches a precondition, a [`Guard`], without which the step must not be executed.
//!
//! A call from a crashed operator can arrive late, but at most `lost_after_s` seconds after it was sent. An operation
//! that has lasted that long is *overdue*. If an overdue operation cannot proceed and a late call could still do harm,
//! the operation is *abandoned*: `Quiet` takes its place, and blocks other operations for another `lost_after_s`.
//!
//! For example, an operator sends the deletion of member 1's Pod and crashes. If its successor dropped that restart and
//! restarted member 2 at once, the deletion could still arrive, and two of three voters would be down.

use super::{
    addition::{self, Addition},
    observed::{ListedMember, MemberId, Observed, OperationKind, PodState, Retention, Serial, Stamp},
    running::Context,
    step::{Guard, Plan, Step},
};

/// Returns `None` if no operation is recorded.
pub(super) fn advance(context: &Context<'_>) -> Option<Plan> {
    let operation = context.operation?;
    let overdue = context.observed.has_passed(operation.since_s, context.observed.desired.lost_after_s);
    Some(match operation.kind {
        OperationKind::Add { serial, replaces } => {
            addition::advance(context, Addition { serial, replaces, since_s: operation.since_s })
        }
        OperationKind::Remove { member } => remove(context, member, overdue),
        OperationKind::Restart { serial, pod } => restart(context, serial, pod, overdue),
        OperationKind::Quiet if overdue => {
            context.end_operation("requests of the abandoned operation can no longer arrive")
        }
        OperationKind::Quiet => Plan::wait("requests of the abandoned operation to time out"),
    })
}

/// Removes a member, after which its Pod and disk are leftovers.
fn remove(context: &Context<'_>, id: MemberId, overdue: bool) -> Plan {
    let Some(member) = context.member_list.members.get(&id) else {
        return context.end_operation(format!("member {:x} was removed", id.0));
    };
    // A delayed call has promoted the learner, or `replicas` was raised again.
    if member.voter && context.member_list.voters().count() <= context.desired_voters() {
        return abandon(context, &format!("member {:x} is needed as a voter", id.0));
    }

    if let Some(plan) = delete_unused_disk(context.observed, member) {
        return plan;
    }

    // A leader first hands over its leadership, and a later pass removes it.
    match context.member_list.may_remove(id) {
        Ok(()) => context.transfer_leadership(id).unwrap_or_else(|| {
            let step = Step::RemoveMember { member: id };
            Plan::act(step, format!("removing member {:x}", id.0)).only_if(Guard::MayRemove(id))
        }),
        Err(risk) if overdue => abandon(context, &risk.to_string()),
        Err(risk) => Plan::wait(format!("a quorum without member {:x}: {risk}", id.0)),
    }
}

/// Deletes the empty disk of a learner that never started, which `Retain` would keep after each failed attempt. Once the
/// learner is removed, nothing shows any more that its disk is empty.
fn delete_unused_disk(observed: &Observed, member: &ListedMember) -> Option<Plan> {
    let serial = member.serial?;
    let is_unused = !member.voter && !member.started && observed.disks.get(&serial)?.member.is_none();
    if !is_unused || observed.desired.when_scaled != Retention::Retain {
        return None;
    }
    observed.release_disk(serial, Retention::Delete, format!("{serial} never used its disk"))
}

/// Deletes the member's Pod and waits for it to rejoin; another rule creates the new Pod. Only the
/// recorded version of the Pod is deleted, so a delayed call cannot hit a newer one.
fn restart(context: &Context<'_>, serial: Serial, recorded: Stamp, overdue: bool) -> Plan {
    let Some((id, member)) = context.member_list.find(serial) else {
        return context.end_operation(format!("{serial} is no longer a member"));
    };

    // Once the recorded Pod is gone or terminating, calls in flight are harmless, so a timeout needs no `Quiet`.
    let wait_or_time_out = |reason: String| {
        if overdue { context.end_operation(format!("timed out waiting for {reason}")) } else { Plan::wait(reason) }
    };
    let pod = context.observed.pods.get(&serial);
    let Some(old) = pod.filter(|pod| pod.stamp.uid == recorded.uid) else {
        // The recorded Pod is gone. `pod` is its successor, if that exists yet.
        let is_back = member.is_reachable() && pod.is_some_and(|pod| pod.state == PodState::Running);
        return if is_back {
            context.end_operation(format!("{serial} has rejoined"))
        } else if context.observed.new_pod_would_differ(serial) {
            // The successor already differs from the Pod that would be created now, so waiting for it is pointless.
            context.end_operation(format!("the specification changed while {serial} restarted"))
        } else {
            wait_or_time_out(format!("{serial} to rejoin"))
        };
    };
    if old.state == PodState::Leaving {
        // For a terminating Pod, this plans a step only if its node is gone.
        let force = context.observed.delete_pod(serial, format!("the node of {serial} is gone"));
        return force.unwrap_or_else(|| wait_or_time_out(format!("the old Pod of {serial} to terminate")));
    }
    // A stamp is a UID and a resource version. The UID matches here, so the same Pod was updated. A late deletion names
    // the recorded version and would now fail, so the operation can end without `Quiet`.
    if old.stamp != recorded {
        return context
            .end_operation(format!("the Pod of {serial} changed after its restart was planned; planning again"));
    }
    delete_when_safe(context, id, serial, recorded, overdue)
}

/// Deletes the recorded Pod of a restart, once neither the quorum nor the clients need it.
fn delete_when_safe(context: &Context<'_>, id: MemberId, serial: Serial, recorded: Stamp, overdue: bool) -> Plan {
    if context.observed.is_disk_leaving(serial) {
        return abandon(context, &format!("the claim of {serial} was deleted"));
    }
    // A restart can be stuck indefinitely: the old Pod is deleted only after a dry run of creating the new Pod, which
    // the API server may keep rejecting. No repair starts during an operation, so give up if another voter needs one.
    if overdue && context.member_list.voters().any(|(other, voter)| other != id && !voter.is_reachable()) {
        return abandon(context, "another member is unreachable");
    }

    match context.member_list.may_stop(id) {
        Ok(()) if !context.others_can_cover(id) && overdue => abandon(context, "another member is not ready"),
        Ok(()) if !context.others_can_cover(id) => {
            Plan::wait(format!("the other members to be ready before {serial} restarts"))
        }
        // A leader first hands over its leadership, and a later pass deletes its Pod.
        Ok(()) => context.transfer_leadership(id).unwrap_or_else(|| {
            let delete = Plan::act(Step::DeletePod { serial, force: false }, format!("restarting {serial}"));
            delete.only_if(Guard::Pod(serial, recorded)).only_if(Guard::MayStop(id))
        }),
        Err(risk) if overdue => abandon(context, &risk.to_string()),
        Err(risk) => Plan::wait(format!("a quorum without {serial}: {risk}")),
    }
}

/// Abandons the operation and waits for calls in flight to time out. Even an old operation may have just made a call.
fn abandon(context: &Context<'_>, reason: &str) -> Plan {
    context.begin_operation(OperationKind::Quiet, format!("operation postponed: {reason}"))
}
