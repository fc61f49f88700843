//! Adds and removes voters until their number matches the spec.
//!
//! `running` tries these rules in each reconciliation. A rule returns one step, or `None` if it has nothing to do. The
//! step only records the addition or removal in the status, and `operation` carries it out.

use super::{
    observed::{Mode, OperationKind},
    repair::{self, Loss},
    running::Context,
    step::Plan,
};

/// Removes one surplus voter: a lost one, or one that the best spread of the smaller cluster does not need. Prefers, in
/// order: an unhealthy member, one in the most crowded zone, one on the most crowded node, a follower, the newest.
pub(super) fn shrink(context: &Context<'_>) -> Option<Plan> {
    if context.member_list.voters().count() <= context.desired_voters() {
        return None;
    }

    let observed = context.observed;
    // A member without a serial number was not added by the operator, and is left alone.
    let managed = || context.member_list.voters().filter(|(_, member)| member.serial.is_some());
    let is_lost = |member| matches!(repair::loss(context, member), Some(Loss::Proven(_)));
    let survived_without = |id| observed.spread(Some(id)).failures_survived_at(context.desired_voters());
    let best = managed().map(|(id, _)| survived_without(id)).max()?;
    let removable = managed()
        .filter(|&(id, member)| is_lost(member) || survived_without(id) == best)
        .filter(|(id, _)| context.member_list.may_remove(*id).is_ok());

    // The largest key wins, and `true` sorts last.
    let (id, _) = removable.max_by_key(|&(id, member)| {
        (
            !context.is_serving(member),
            is_lost(member),
            !context.is_steadily_ready(member),
            observed.spread(Some(id)).neighbours_at(observed.location_of_member(member)),
            id != context.member_list.leader,
            member.serial,
        )
    })?;

    context.may_lose_endpoint(id).then(|| {
        context.begin_operation(
            OperationKind::Remove { member: id },
            format!("scaling to {} members", context.desired_voters()),
        )
    })
}

/// Adds one voter if there are too few, even while a member is unhealthy.
pub(super) fn grow(context: &Context<'_>) -> Option<Plan> {
    let is_bootstrapping = context.observed.pods.values().any(|pod| pod.mode == Mode::Bootstrap);
    let should_grow = context.member_list.voters().count() < context.desired_voters() && !is_bootstrapping;
    should_grow.then(|| context.begin_adding(None, format!("scaling to {} members", context.desired_voters())))
}
