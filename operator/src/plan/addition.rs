//! Continues the operation that adds a voter, possibly in place of an *old* one.
//!
//! The status does not record why the operation began. Each pass works out the [`Need`] again, so the operation stops
//! when its cause ends, for example when an unreachable member returns.

use super::{
    maintenance,
    observed::{DiskState, ListedMember, MemberId, Observed, OperationKind, PodState, Request, Serial, Stage, Status},
    placement::Exclusions,
    repair::{self, Loss},
    running::Context,
    step::{Guard, Plan, Step},
};

/// How long an optional replacement may wait for a node. No other operation runs meanwhile.
const SCHEDULING_TIMEOUT_S: u64 = 120;

#[derive(Clone, Copy)]
pub(super) struct Addition {
    pub(super) serial: Serial,
    pub(super) replaces: Option<MemberId>,
    pub(super) since_s: u64,
}

/// The terms on which the cluster needs a new voter.
struct Need {
    exclusions: Exclusions,
    /// No data is lost, and no user asked for the voter.
    is_optional: bool,
}

/// Returns `None` if the new voter is no longer needed.
fn need(context: &Context<'_>, replaces: Option<MemberId>) -> Option<Need> {
    let observed = context.observed;
    let Some((id, old)) = old_voter(context, replaces) else {
        let lacks_voters = context.member_list.voters().count() < context.desired_voters();
        return lacks_voters.then(|| Need { exclusions: observed.exclusions_to_grow(), is_optional: false });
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
        if is_joining { need(&context, replaces).map(|need| need.exclusions) } else { None }
    }
}

/// Adds a learner, creates its disk and its Pod, then promotes it. The membership changes first, so any
/// disk or Pod without a member is a *leftover*, which the planner may delete.
pub(super) fn advance(context: &Context<'_>, addition: Addition) -> Plan {
    let observed = context.observed;
    let Addition { serial, replaces, since_s } = addition;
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
    if has_lost_disk(observed, serial, member) {
        return context.begin_operation(removal, format!("{serial} lost its disk before it was promoted"));
    }
    let Some(need) = need(context, replaces) else {
        return context.begin_operation(removal, format!("{serial} is no longer needed"));
    };
    let location = observed.location_of(serial);
    let is_misplaced = location.is_some_and(|location| !need.exclusions.allow(location));
    let has_no_node = location.is_none() && !member.started;
    let is_unplaceable = is_misplaced || (has_no_node && observed.has_passed(since_s, SCHEDULING_TIMEOUT_S));
    if need.is_optional && is_unplaceable {
        return repair::remove_learner(context, id, format!("{serial} found no node that keeps the voters spread"));
    }

    if !observed.disks.contains_key(&serial) {
        let step = Step::CreateDisk { serial, bytes: maintenance::new_disk_bytes(observed), read_replica: false };
        return Plan::act(step, format!("creating the disk of {serial}"));
    }
    if let Some(plan) = maintenance::ensure_pod(observed, serial) {
        return plan;
    }
    if !is_misplaced && let Some(plan) = promote(context, addition, id, member) {
        return plan;
    }

    let is_unschedulable = has_no_node && context.pod_of(member).is_some_and(|pod| pod.failing);
    repair::remove_stalled_learner(context, serial, id, since_s).unwrap_or_else(|| {
        if is_misplaced || is_unschedulable {
            await_node(context, addition, &need)
        } else {
            Plan::wait(format!("{serial} to catch up"))
        }
    })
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

/// Returns `None` until the learner is fit to vote.
fn promote(context: &Context<'_>, addition: Addition, id: MemberId, learner: &ListedMember) -> Option<Plan> {
    let serial = addition.serial;
    let old = old_voter(context, addition.replaces);
    // Do not replace a voter that serves clients with a member that will be unable to. A learner's Pod is never ready,
    // so readiness cannot predict that. A failing container can: it would keep the Pod unready after the promotion.
    let would_lose_serving_pod =
        old.is_some_and(|(_, old)| context.is_serving(old)) && context.pod_of(learner)?.failing;
    // `maintenance::label_disks` labels the disk once the member has run on it. From then on, new Pods resume instead
    // of joining, and reject an empty disk. That must hold before the member votes, as a wiped disk has lost its votes.
    let is_disk_labelled = context.observed.disks.get(&serial)?.member == Some(id);

    let is_fit = learner.ready && context.is_steadily_running(learner) && is_disk_labelled && !would_lose_serving_pod;
    is_fit.then(|| match old {
        Some((old, _)) => {
            Plan::act(Step::Replace { old, new: id }, format!("{serial} has caught up and replaces the old member"))
        }
        None => Plan::act(Step::Promote { member: id }, format!("{serial} has caught up and becomes a voter")),
    })
}

fn await_node(context: &Context<'_>, addition: Addition, need: &Need) -> Plan {
    let node = format!("a suitable node for {}", addition.serial);
    let can_free_node = |old: &ListedMember| !need.is_optional && old.stop.is_ok() && context.pod_of(old).is_some();
    match old_voter(context, addition.replaces).and_then(|(_, old)| old.serial.filter(|_| can_free_node(old))) {
        Some(old) => Plan::wait(format!("{node}; add one, or free one by deleting the claim and the Pod of {old}")),
        None => Plan::wait(node),
    }
}
