//! Adds and removes voters until their number matches the spec.
//!
//! `running` tries these rules in each reconciliation. A rule returns one step, or `None` if it has nothing to do. The
//! step only records the addition or removal in the status, and `operation` carries it out.

use super::{
    observed::{ListedMember, Mode, OperationKind},
    running::Context,
    step::Plan,
};

/// Removes one surplus voter. Prefers, in order: an unhealthy member, one in the most crowded zone, a follower, the
/// newest.
pub(super) fn shrink(context: &Context<'_>) -> Option<Plan> {
    if context.member_list.voters().count() <= context.desired_voters() {
        return None;
    }

    let zone = |member: &ListedMember| context.pod_of(member).map_or("", |pod| pod.zone.as_str());
    let voters_in_zone =
        |member: &ListedMember| context.member_list.voters().filter(|(_, other)| zone(other) == zone(member)).count();
    // A member without a serial number was not added by the operator, and is left alone.
    let removable = context
        .member_list
        .voters()
        .filter(|(id, member)| member.serial.is_some() && context.member_list.may_remove(*id).is_ok());
    // The largest key wins, and `true` sorts last.
    let (id, _) = removable.max_by_key(|&(id, member)| {
        (
            !context.is_serving(member),
            !context.is_steadily_ready(member),
            voters_in_zone(member),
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
