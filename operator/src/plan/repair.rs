//! Detects lost members and replaces them, using a new serial and disk. The old member stays a voter until the new one
//! has caught up, so the replacement never weakens the quorum.

use super::{
    observed::{DiskState, Kind, ListedMember, MemberId, PodState, Serial, Status},
    running::Run,
    step::{Plan, Reason},
};

/// Minimum interval between replacements for a suspected loss. The cause of one member's slowness may affect the next,
/// and each replacement copies all data.
const BETWEEN_SUSPICIONS_S: u64 = 3_600;

/// The copy rate assumed for a learner's deadline: a tenth of a slow network's throughput.
const SLOWEST_COPY_BYTES_PER_S: u64 = 1 << 20;

pub(super) enum Loss {
    /// The member cannot return, because data that it acknowledged is gone.
    Proven(String),
    /// The member has been unreachable for too long.
    Suspected(String),
}

pub(super) fn loss(run: &Run<'_>, member: &ListedMember) -> Option<Loss> {
    let (observed, serial) = (run.observed, member.serial?);
    let disk = observed.disks.get(&serial).map(|disk| disk.state);
    if disk != Some(DiskState::Intact) && !member.is_reachable() {
        return Some(Loss::Proven(format!("the disk of {serial} is gone")));
    }
    if observed.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Rejected) && !observed.is_unproven(serial) {
        return Some(Loss::Proven(format!("the disk of {serial} no longer holds its data")));
    }
    if member.corrupt {
        return Some(Loss::Proven(format!("the data of {serial} differs from the others'")));
    }
    member.silent_since_s.filter(|since_s| observed.has_passed(*since_s, observed.desired.lost_after_s))?;
    Some(Loss::Suspected(format!("{serial} has been unreachable for more than {} s", observed.desired.lost_after_s)))
}

fn may_suspect(run: &Run<'_>) -> bool {
    let long_ago =
        run.observed.status.suspected_s.is_none_or(|last_s| run.observed.has_passed(last_s, BETWEEN_SUSPICIONS_S));
    long_ago && template_works(run)
}

/// Returns whether a healthy voter runs the working or the desired template. If not, a new member may not start either.
pub(super) fn template_works(run: &Run<'_>) -> bool {
    let templates = [run.observed.status.working.map(|working| working.template), Some(run.observed.desired.template)];
    let is_current = |member| run.pod_of(member).is_some_and(|pod| templates.contains(&Some(pod.template)));
    run.member_list.voters().any(|(_, member)| run.runs_steadily(member) && is_current(member))
}

fn is_unproven(run: &Run<'_>, member: &ListedMember) -> bool {
    member.serial.is_some_and(|serial| run.observed.is_unproven(serial))
}

/// Replaces lost voters, one at a time.
pub(super) fn replace_lost(run: &Run<'_>) -> Option<Plan> {
    if !run.observed.desired.repair {
        return None;
    }
    run.member_list.voters().find_map(|(id, member)| match loss(run, member)? {
        Loss::Proven(reason) => Some(run.begin_adding(Some(id), false, format!("{reason}; replacing the member"))),
        Loss::Suspected(reason) if may_suspect(run) && !is_unproven(run, member) => {
            Some(run.begin_adding(Some(id), true, format!("{reason}; replacing the member")))
        }
        Loss::Suspected(_) => None,
    })
}

/// Explains why a lost voter is not being replaced.
pub(super) fn not_replaced(run: &Run<'_>) -> Option<Plan> {
    run.member_list.voters().find_map(|(_, member)| match loss(run, member) {
        Some(Loss::Proven(reason) | Loss::Suspected(reason)) if !run.observed.desired.repair => Some(Plan::blocked(
            Reason::RepairDisabled,
            reason,
            "bring the member back, or set `repair.replace` to true to replace it",
        )),
        Some(Loss::Proven(reason) | Loss::Suspected(reason)) if !template_works(run) || is_unproven(run, member) => Some(Plan::blocked(
            Reason::PodsDoNotStart,
            format!("{reason}, and no Pod with the current specification is healthy"),
            "check the Pod's events, and correct the image, resources or scheduling; the other members are left running",
        )),
        Some(Loss::Proven(reason) | Loss::Suspected(reason)) => {
            Some(Plan::wait(format!("the replacement limit: {reason}, but another unreachable member was replaced within the hour")))
        }
        None if member.is_reachable() => None,
        None => Some(Plan::wait("an unreachable member to return, or to exceed `repair.silentSeconds`")),
    })
}

/// Removes a learner that misses its catch-up deadline, which grows with the database size.
pub(super) fn remove_stalled_learner(run: &Run<'_>, serial: Serial, id: MemberId, since_s: u64) -> Option<Plan> {
    let time_s = run.observed.desired.lost_after_s + run.member_list.db_bytes / SLOWEST_COPY_BYTES_PER_S;
    (run.observed.has_passed(since_s, time_s) && may_suspect(run)).then(|| {
        let status = Status { suspected_s: Some(run.observed.now_s), ..run.observed.status.clone() };
        let reason = format!("{serial} has not caught up in {time_s} s; retrying with a new member");
        run.set_status(Some(Kind::Remove { member: id }), status, reason)
    })
}
