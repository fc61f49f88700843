//! What people want done once, besides a recovery: whether it can be, how far it is, and the steps that it takes.
//!
//! A request is accepted first, which is noted in its own status, and only then is anything done for it. How far it is can be
//! seen: in Pods that are younger than it, in a member that is no more, in history that is gone. So an operator that dies in the
//! middle leaves nothing that would be done twice.

use super::{
    observed::{Kind, Life, Listed, MemberId, Observed, Operation, PodState, Request, Roster, Serial, Stage},
    repair,
    running::Run,
    step::{Guard, Plan, Step},
};

/// What is to be said of a request now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// For what, in words. It has not begun.
    Waits(String),
    /// Why it will never be done.
    Refused(String),
    /// It is accepted, and not done yet.
    Runs,
    Done,
}

/// `begun`: it was accepted before, so what its own steps cost for a while is no reason against it.
#[must_use]
pub fn answer(seen: &Observed, request: &Request, begun: bool) -> Answer {
    let (Some(roster), Stage::Running { operation, .. }) = (seen.roster(), &seen.status.stage) else {
        return if begun { Answer::Runs } else { Answer::Waits("the cluster to have a leader".to_owned()) };
    };
    if !begun && seen.wanted.life != Life::Running {
        return Answer::Waits("the cluster to be resumed; it is paused or hibernated".to_owned());
    }
    if begun && is_done(roster, operation.as_ref(), request) {
        return Answer::Done;
    }
    match (begun, request) {
        (true, Request::Restart(_) | Request::Replace(_) | Request::Compact(_)) => Answer::Runs,
        _ => objection(seen, roster, request).err().unwrap_or(Answer::Runs),
    }
}

fn is_done(roster: &Roster, operation: Option<&Operation>, request: &Request) -> bool {
    match request {
        Request::Lead(serial) => roster.find(*serial).is_some_and(|(id, _)| id == roster.leader),
        Request::Restart(old) => {
            // The last one has a new Pod, and may not be back yet.
            old.is_empty() && !operation.is_some_and(|operation| matches!(operation.kind, Kind::Restart { .. }))
        }
        Request::Replace(serial) => roster.find(*serial).is_none(),
        Request::Compact(revision) => roster.compacted >= *revision,
    }
}

/// # Errors
/// Why it cannot be done, or not now.
fn objection(seen: &Observed, roster: &Roster, request: &Request) -> Result<(), Answer> {
    let refused = |why| Err(Answer::Refused(why));
    match request {
        Request::Lead(serial) => match voter(roster, *serial).map_err(Answer::Refused)? {
            (_, member) if member.is_heard() => Ok(()),
            _ => refused(format!("{serial} is unreachable, so it cannot lead")),
        },
        Request::Restart(old) if old.is_empty() => refused("there is no such Pod".to_owned()),
        Request::Restart(old) => old.iter().try_for_each(|serial| {
            let (id, _) = roster.find(*serial).ok_or_else(|| Answer::Refused(no_member(*serial)))?;
            if seen.pods.get(serial).is_some_and(|pod| pod.state == PodState::Refused) {
                return refused(format!("{serial} cannot start from its disk, so a restart will not help; replace it"));
            }
            // Often only for a moment: a leader that has just begun does not know yet how far the others are.
            let needed = |why| Answer::Waits(format!("a quorum without {serial}: {why}"));
            roster.may_stop(id).map_err(needed)
        }),
        Request::Replace(serial) => voter(roster, *serial).map(drop).map_err(Answer::Refused),
        Request::Compact(revision) if *revision > roster.revision => {
            refused(format!("the newest revision is {}", roster.revision))
        }
        Request::Compact(_) => Ok(()),
    }
}

fn voter(roster: &Roster, serial: Serial) -> Result<(MemberId, &Listed), String> {
    let (id, member) = roster.find(serial).ok_or_else(|| no_member(serial))?;
    if member.voter { Ok((id, member)) } else { Err(format!("{serial} is still a learner")) }
}

fn no_member(serial: Serial) -> String {
    format!("{serial} does not belong to the cluster")
}

/// What is said when nothing can be done for one that is not done.
pub(super) fn not_done(run: &Run<'_>) -> Option<Plan> {
    let open = run.seen.wanted.requests.iter().any(|request| answer(run.seen, request, true) == Answer::Runs);
    open.then(|| Plan::wait("all members to be healthy before the requested operation continues"))
}

/// As if it were lost, but it keeps its vote until the new one has the data. Who is well is not given up for a template on which
/// nobody runs.
pub(super) fn replace(run: &Run<'_>) -> Option<Plan> {
    let (serial, id) = run.seen.wanted.requests.iter().find_map(|request| match request {
        Request::Replace(serial) => Some((*serial, voter(run.roster, *serial).ok()?.0)),
        _ => None,
    })?;
    let why = format!("replacing {serial} on request");
    repair::template_works(run).then(|| run.begin_adding(Some(id), false, why))
}

pub(super) fn compact(run: &Run<'_>) -> Option<Plan> {
    run.seen.wanted.requests.iter().find_map(|request| match *request {
        Request::Compact(revision) if run.roster.compacted < revision => {
            Some(Plan::act(Step::Compact { revision }, format!("compacting history before revision {revision}")))
        }
        _ => None,
    })
}

/// The oldest of such requests only: the next one has its turn when this one is over, or two would take leadership from each
/// other.
pub(super) fn lead(run: &Run<'_>) -> Option<Plan> {
    let serial = run.seen.wanted.requests.iter().find_map(|request| match request {
        Request::Lead(serial) => Some(*serial),
        _ => None,
    })?;
    let (to, _) =
        voter(run.roster, serial).ok().filter(|(id, member)| *id != run.roster.leader && member.is_heard())?;
    let lead = Plan::act(Step::MoveLeader { to }, format!("transferring leadership to {serial} on request"));
    Some(lead.only_if(Guard::AskedToLead(serial)))
}
