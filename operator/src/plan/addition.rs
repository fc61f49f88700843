//! Continues the operation that adds a voter, possibly in place of an *old* one.
//!
//! The status does not record why the operation began. Each pass works out the [`Need`] again, so the operation stops
//! when its cause ends, for example when an unreachable member returns.
//!
//! Three or five voters on three nodes survive the failure of any node, but four do not. So the fourth stays a learner,
//! the *partner*, while a second operation adds the fifth. Then both are promoted, one right after the other.

use super::{
    maintenance,
    observed::{DiskState, ListedMember, MemberId, Observed, OperationKind, PodState, Request, Serial, Stage, Status},
    placement::Exclusions,
    repair::{self, Loss},
    running::Context,
    step::{Guard, Plan, Step},
};

/// How long a learner may wait for a node if it is optional, or holds up a repair. No other operation runs meanwhile.
const SCHEDULING_TIMEOUT_S: u64 = 120;

#[derive(Clone, Copy)]
pub(super) struct Addition {
    pub(super) serial: Serial,
    pub(super) replaces: Option<MemberId>,
    pub(super) since_s: u64,
}

#[derive(Clone, Copy)]
struct Learner<'a> {
    serial: Serial,
    id: MemberId,
    member: &'a ListedMember,
}

/// The terms on which the cluster needs a new voter.
struct Need {
    exclusions: Exclusions,
    /// No data is lost, and no user asked for the voter.
    is_optional: bool,
}

/// Returns `None` if the new voter is no longer needed.
fn need(context: &Context<'_>, serial: Serial, replaces: Option<MemberId>) -> Option<Need> {
    let observed = context.observed;
    let Some((id, old)) = old_voter(context, replaces) else {
        let lacks_voters = context.member_list.voters().count() < context.desired_voters();
        let exclusions = observed.exclusions_to_grow(partner(context, serial).map(|partner| partner.serial));
        return lacks_voters.then_some(Need { exclusions, is_optional: false });
    };

    let exclusions = observed.exclusions_to_keep_spread(id, old);
    Some(if is_given_up(context, old) {
        // A voter on any node is better than a lost one. `repair::improve_spread` can move it later.
        Need { exclusions: Exclusions { required: false, ..exclusions }, is_optional: false }
    } else if is_requested(observed, old) {
        Need { exclusions, is_optional: false }
    } else if old.is_reachable() {
        Need { exclusions: observed.exclusions_to_improve_spread(id, old)?, is_optional: true }
    } else {
        Need { exclusions, is_optional: true }
    })
}

fn old_voter<'a>(context: &Context<'a>, replaces: Option<MemberId>) -> Option<(MemberId, &'a ListedMember)> {
    replaces.and_then(|id| Some((id, context.member_list.members.get(&id)?)))
}

/// Returns the learner that waits to be promoted together with `joining`.
fn partner<'a>(context: &Context<'a>, joining: Serial) -> Option<Learner<'a>> {
    context.member_list.members.iter().find_map(|(&id, member)| {
        let serial = member.serial.filter(|serial| *serial < joining)?;
        (member.started && !member.voter && !member.read_replica).then_some(Learner { serial, id, member })
    })
}

fn is_requested(observed: &Observed, old: &ListedMember) -> bool {
    old.serial.is_some_and(|serial| observed.desired.requests.contains(&Request::Replace(serial)))
}

/// Returns whether the voter's loss is proven, or is suspected and a user has asked for its replacement.
fn is_given_up(context: &Context<'_>, old: &ListedMember) -> bool {
    match repair::loss(context, old) {
        Some(Loss::Proven(_)) => true,
        Some(Loss::Suspected(_)) => is_requested(context.observed, old),
        None => false,
    }
}

impl Observed {
    /// Returns the zones and nodes that a new Pod of this member should avoid. Only a joining voter has any.
    #[must_use]
    pub fn exclusions_for(&self, member: Serial) -> Option<Exclusions> {
        let Stage::Running { operation: Some(operation), .. } = &self.status.stage else { return None };
        let OperationKind::Add { serial, replaces } = operation.kind else { return None };
        let context = Context { observed: self, member_list: self.member_list()?, operation: Some(operation) };
        let is_joining = serial == member && !context.member_list.find(serial)?.1.voter;
        if is_joining { need(&context, serial, replaces).map(|need| need.exclusions) } else { None }
    }
}

/// Adds a learner, creates its disk and its Pod, then promotes it. The membership changes first, so any
/// disk or Pod without a member is a *leftover*, which the planner may delete.
pub(super) fn advance(context: &Context<'_>, addition: Addition) -> Plan {
    let observed = context.observed;
    let Addition { serial, replaces, .. } = addition;
    if let Some(plan) = free_node(context, replaces) {
        return plan;
    }

    let Some((id, member)) = context.member_list.find(serial) else {
        if observed.disks.contains_key(&serial) || observed.pods.contains_key(&serial) {
            return context.end_operation(format!("{serial} was removed while joining; a new member will be added"));
        }
        let add = Plan::act(Step::AddLearner { serial }, format!("adding {serial} as a learner"));
        return add.only_if(Guard::Unused(serial));
    };
    if member.voter {
        return context.end_operation(format!("{serial} is now a voter"));
    }
    if member.read_replica {
        return context
            .end_operation(format!("a delayed call made {serial} a read replica; another member will be added"));
    }

    // Give up on a learner that cannot or need not become a voter.
    let removal = OperationKind::Remove { member: id };
    let learner = Learner { serial, id, member };
    let mut learners = partner(context, serial).into_iter().chain([learner]);
    if let Some(lost) = learners.find(|learner| has_lost_disk(observed, learner.serial, learner.member)) {
        return context.begin_operation(removal, format!("{} lost its disk before it was promoted", lost.serial));
    }
    let Some(need) = need(context, serial, replaces) else {
        return context.begin_operation(removal, format!("{serial} is no longer needed"));
    };
    bring_up(context, addition, learner, &need)
}

/// Gets a needed learner running on a suitable node, and promotes it.
fn bring_up(context: &Context<'_>, addition: Addition, learner: Learner<'_>, need: &Need) -> Plan {
    let observed = context.observed;
    let Addition { serial, replaces, since_s } = addition;
    let Learner { id, member, .. } = learner;
    let partner = partner(context, serial);

    let location = observed.location_of(serial);
    let is_misplaced = location.is_some_and(|location| !need.exclusions.allow(location));
    let has_no_node = location.is_none() && !member.started;
    let is_unplaceable = is_misplaced || (has_no_node && observed.has_passed(since_s, SCHEDULING_TIMEOUT_S));
    if need.is_optional && is_unplaceable {
        return repair::remove_learner(context, id, format!("{serial} found no node that keeps the voters spread"));
    }
    if is_unplaceable && repair::next_to_replace(context).is_some_and(|(lost, _)| Some(lost) != replaces) {
        let reason = format!("{serial} found no suitable node, and a lost voter must be replaced first");
        return context.begin_operation(OperationKind::Remove { member: id }, reason);
    }

    if !observed.disks.contains_key(&serial) {
        let step =
            Step::CreateDisk { serial, bytes: maintenance::new_disk_bytes(observed), read_replica: false, seed: false };
        return Plan::act(step, format!("creating the disk of {serial}"));
    }
    let pod_step = maintenance::ensure_pod(observed, serial)
        .or_else(|| update_exclusions(observed, serial, need))
        .or_else(|| maintenance::ensure_pod(observed, partner?.serial));
    if let Some(plan) = pod_step {
        return plan;
    }
    if !is_misplaced && let Some(plan) = promote(context, addition, learner) {
        return plan;
    }

    let is_unschedulable = has_no_node && context.pod_of(member).is_some_and(|pod| pod.failing);
    if is_unschedulable && partner.is_some() {
        // Another attempt would only discard the partner's copy of the data.
        return await_node(context, addition, need);
    }
    repair::remove_stalled_learner(context, serial, id, since_s).unwrap_or_else(|| {
        if is_misplaced || is_unschedulable {
            await_node(context, addition, need)
        } else {
            Plan::wait(format!("{serial} to catch up"))
        }
    })
}

/// Deletes an unscheduled Pod whose exclusions are outdated, because a Pod's affinity cannot be changed.
fn update_exclusions(observed: &Observed, serial: Serial, need: &Need) -> Option<Plan> {
    let pod = observed.pods.get(&serial).filter(|pod| pod.location.is_none())?;
    if *pod.exclusions.as_deref()? == need.exclusions {
        return None;
    }
    observed.delete_pod(serial, format!("the nodes that suit {serial} have changed"))
}

/// Deletes the stopped Pod of a lost voter, which would keep the scheduler from choosing its node for the new one.
fn free_node(context: &Context<'_>, replaces: Option<MemberId>) -> Option<Plan> {
    let observed = context.observed;
    let (_, old) = old_voter(context, replaces).filter(|(_, old)| is_given_up(context, old))?;
    let serial = old.serial?;
    let silent_since_s = old.silent_since_s?;
    let pod = context.pod_of(old).filter(|pod| pod.state != PodState::Running)?;

    // A server that has just crashed can restart on a deleted claim, but only in this Pod.
    let may_restart =
        pod.state == PodState::Waiting && !observed.has_passed(silent_since_s, observed.desired.lost_after_s);
    if may_restart && observed.is_disk_leaving(serial) {
        return None;
    }

    let would_be_recreated = observed.disks.get(&serial).is_some_and(|disk| disk.state == DiskState::Intact);
    if would_be_recreated && observed.status.lost_voter != Some(serial) {
        let status = Status { lost_voter: Some(serial), ..observed.status.clone() };
        return Some(Plan::act(Step::WriteStatus(status), format!("{serial} stays stopped until it is replaced")));
    }
    observed.delete_pod(serial, format!("freeing the node of {serial} for its replacement"))
}

fn has_lost_disk(observed: &Observed, serial: Serial, learner: &ListedMember) -> bool {
    let is_rejected = observed.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Rejected);
    is_rejected
        || match observed.disks.get(&serial) {
            // A disk that was created for a read replica cannot be used for a voter either.
            Some(disk) => disk.state != DiskState::Intact || disk.read_replica,
            // A learner that never started is still waiting for its disk.
            None => learner.started,
        }
}

fn is_fit_to_vote(context: &Context<'_>, learner: Learner<'_>) -> bool {
    // `maintenance::label_disks` labels the disk once the member has run on it. From then on, new Pods resume instead
    // of joining, and reject an empty disk. That must hold before the member votes, as a wiped disk has lost its votes.
    let disk = context.observed.disks.get(&learner.serial);
    let is_disk_labelled = disk.is_some_and(|disk| disk.member == Some(learner.id));
    learner.member.ready && context.is_steadily_running(learner.member) && is_disk_labelled
}

/// Returns `None` until the learner and its partner are fit to vote.
fn promote(context: &Context<'_>, addition: Addition, learner: Learner<'_>) -> Option<Plan> {
    let serial = learner.serial;
    if !is_fit_to_vote(context, learner) {
        return None;
    }

    if let Some((old, old_member)) = old_voter(context, addition.replaces) {
        // Do not replace a voter that serves clients with a member that will be unable to. A learner's Pod is never
        // ready, so readiness cannot predict that. A failing container can: it would keep the promoted Pod unready.
        let would_lose_serving_pod = context.is_serving(old_member) && context.pod_of(learner.member)?.failing;
        let reason = format!("{serial} has caught up and replaces the old member");
        return (!would_lose_serving_pod).then(|| Plan::act(Step::Replace { old, new: learner.id }, reason));
    }

    let next = match partner(context, serial) {
        Some(partner) => is_fit_to_vote(context, partner).then_some(partner)?,
        None if must_join_in_pair(context, serial) => {
            return Some(context.begin_adding(None, format!("{serial} has caught up and waits for the next member")));
        }
        None => learner,
    };
    Some(Plan::act(Step::Promote { member: next.id }, format!("{} has caught up and becomes a voter", next.serial)))
}

fn must_join_in_pair(context: &Context<'_>, learner: Serial) -> bool {
    let voters = context.member_list.voters().count();
    let is_first_of_two = !voters.is_multiple_of(2) && voters + 2 <= context.desired_voters();
    let admits_two = context.observed.pods.values().all(|pod| pod.max_learners >= 2);
    is_first_of_two && admits_two && context.observed.is_weakened_by(learner)
}

fn await_node(context: &Context<'_>, addition: Addition, need: &Need) -> Plan {
    let node = format!("a suitable node for {}", addition.serial);
    let can_free_node = |old: &ListedMember| !need.is_optional && old.stop.is_ok() && context.pod_of(old).is_some();
    match old_voter(context, addition.replaces).and_then(|(_, old)| old.serial.filter(|_| can_free_node(old))) {
        Some(old) => Plan::wait(format!("{node}; add one, or free one by deleting the claim and the Pod of {old}")),
        None => Plan::wait(node),
    }
}
