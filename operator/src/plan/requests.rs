//! Validates, tracks and plans one-off operations other than recovery.
//!
//! A request's acceptance is recorded in its status before any step runs. Its progress is observed from Pod ages, the
//! membership or the compacted revision, so an operator crash repeats no work.

use super::{
    observed::{Kind, Life, Listed, MemberId, Observed, Operation, PodState, Request, Roster, Serial, Stage},
    repair,
    running::Run,
    step::{Guard, Plan, Step},
};

/// The current status of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Not started, and waiting for the described event.
    Waits(String),
    /// Permanently rejected for this reason.
    Refused(String),
    /// Accepted and in progress.
    Runs,
    Done,
}

/// Returns a request's status. `begun` means that it was already accepted, so disruption from its own steps does not
/// block it.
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
            // The last member has a new Pod but may not have rejoined yet.
            old.is_empty() && !operation.is_some_and(|operation| matches!(operation.kind, Kind::Restart { .. }))
        }
        Request::Replace(serial) => roster.find(*serial).is_none(),
        Request::Compact(revision) => roster.compacted >= *revision,
    }
}

/// # Errors
/// Returns why the request is rejected or must wait.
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
            // Often transient: a new leader does not know its followers' progress yet.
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

/// Returns a wait if an unfinished request has no possible step.
pub(super) fn not_done(run: &Run<'_>) -> Option<Plan> {
    let open = run.seen.wanted.requests.iter().any(|request| answer(run.seen, request, true) == Answer::Runs);
    open.then(|| Plan::wait("all members to be healthy before the requested operation continues"))
}

/// Replaces a member as if it were lost; it stays a voter until the new one has caught up. Requires a healthy member on
/// the current template.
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

/// Handles only the oldest leadership request, because two would keep undoing each other.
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
