//! Detects lost members and replaces them, using a new serial and disk. The old member stays a voter until the new one
//! has caught up, so the replacement never weakens the quorum.

use super::{
    observed::{DiskState, Kind, Listed, MemberId, PodState, Serial, Status},
    running::Run,
    step::{Plan, Reason},
};

/// Minimum interval between replacements for a suspected loss. The cause of one member's slowness may affect the next,
/// and each replacement copies all data.
const BETWEEN_SUSPICIONS_S: u64 = 3_600;

/// The copy rate assumed for a learner's deadline: a tenth of a slow network's throughput.
const SLOWEST_COPY_BYTES_PER_S: u64 = 1 << 20;

enum Loss {
    /// The member cannot return, because data that it acknowledged is gone.
    Proven(String),
    /// The member has been unreachable for too long.
    Suspected(String),
}

fn loss(run: &Run<'_>, member: &Listed) -> Option<Loss> {
    let (seen, serial) = (run.seen, member.serial?);
    let disk = seen.disks.get(&serial).map(|disk| disk.state);
    if disk != Some(DiskState::Sound) && !member.is_heard() {
        return Some(Loss::Proven(format!("the disk of {serial} is gone")));
    }
    if seen.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Refused) {
        return Some(Loss::Proven(format!("the disk of {serial} no longer holds its data")));
    }
    if member.corrupt {
        return Some(Loss::Proven(format!("the data of {serial} differs from the others'")));
    }
    member.silent_since_s.filter(|since_s| seen.has_passed(*since_s, seen.wanted.patience_s))?;
    Some(Loss::Suspected(format!("{serial} has been unreachable for more than {} s", seen.wanted.patience_s)))
}

fn may_suspect(run: &Run<'_>) -> bool {
    let long_ago = run.seen.status.suspected_s.is_none_or(|last_s| run.seen.has_passed(last_s, BETWEEN_SUSPICIONS_S));
    long_ago && template_works(run)
}

/// Returns whether a healthy voter runs the current template. If not, the template may be broken, and a new member
/// would not start either.
pub(super) fn template_works(run: &Run<'_>) -> bool {
    let is_new = |member| run.pod_of(member).is_some_and(|pod| pod.template == run.seen.wanted.template);
    run.roster.voters().any(|(_, member)| run.is_steady(member) && is_new(member))
}

/// Replaces lost voters, one at a time.
pub(super) fn replace_lost(run: &Run<'_>) -> Option<Plan> {
    if !run.seen.wanted.repair {
        return None;
    }
    run.roster.voters().find_map(|(id, member)| match loss(run, member)? {
        Loss::Proven(why) => Some(run.begin_adding(Some(id), false, format!("{why}; replacing the member"))),
        Loss::Suspected(why) if may_suspect(run) => {
            Some(run.begin_adding(Some(id), true, format!("{why}; replacing the member")))
        }
        Loss::Suspected(_) => None,
    })
}

/// Explains why a lost voter is not being replaced.
pub(super) fn not_replaced(run: &Run<'_>) -> Option<Plan> {
    run.roster.voters().find_map(|(_, member)| match loss(run, member) {
        Some(Loss::Proven(why) | Loss::Suspected(why)) if !run.seen.wanted.repair => Some(Plan::blocked(
            Reason::RepairDisabled,
            why,
            "bring the member back, or set `repair.replace` to true to replace it",
        )),
        Some(Loss::Proven(why) | Loss::Suspected(why)) if !template_works(run) => Some(Plan::blocked(
            Reason::PodsDoNotStart,
            format!("{why}, and no Pod with the current specification is healthy"),
            "check the Pod's events, and correct the image, resources or scheduling; the other members are left running",
        )),
        Some(Loss::Proven(why) | Loss::Suspected(why)) => {
            Some(Plan::wait(format!("the replacement limit: {why}, but another unreachable member was replaced within the hour")))
        }
        None if member.is_heard() => None,
        None => Some(Plan::wait("an unreachable member to return, or to exceed `repair.silentSeconds`")),
    })
}

/// Removes a learner that misses its catch-up deadline, which grows with the database size.
pub(super) fn give_up_learner(run: &Run<'_>, serial: Serial, id: MemberId, since_s: u64) -> Option<Plan> {
    let time_s = run.seen.wanted.patience_s + run.roster.db_bytes / SLOWEST_COPY_BYTES_PER_S;
    (run.seen.has_passed(since_s, time_s) && may_suspect(run)).then(|| {
        let status = Status { suspected_s: Some(run.seen.now_s), ..run.seen.status.clone() };
        let why = format!("{serial} has not caught up in {time_s} s; retrying with a new member");
        run.note(Some(Kind::Remove { member: id }), status, why)
    })
}
