//! Validates, tracks and plans one-off operations other than recovery.
//!
//! A request's acceptance is recorded in its status before any step runs. Its progress is observed from Pod ages, the
//! membership or the compacted revision, so an operator crash repeats no work.

use super::{
    observed::{
        Lifecycle, ListedMember, MemberId, MemberList, Observed, Operation, OperationKind, PodState, Request, Serial,
        Stage,
    },
    repair,
    running::Context,
    step::{Guard, Plan, Step},
};

/// The current status of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestStatus {
    /// Not started, and waiting for the described event.
    Waits(String),
    /// Permanently rejected for this reason.
    Rejected(String),
    /// Accepted and in progress.
    Runs,
    Done,
}

/// Returns a request's status. `started` means that it was already accepted, so disruption from its own steps does not
/// block it.
#[must_use]
pub fn request_status(observed: &Observed, request: &Request, started: bool) -> RequestStatus {
    // The member list comes from the leader, so there is none without a leader.
    let (Some(member_list), Stage::Running { operation, .. }) = (observed.member_list(), &observed.status.stage) else {
        return if started {
            RequestStatus::Runs
        } else {
            RequestStatus::Waits("the cluster to have a leader".to_owned())
        };
    };
    if !started && observed.desired.lifecycle != Lifecycle::Running {
        return RequestStatus::Waits("the cluster to be resumed; it is paused or hibernated".to_owned());
    }

    if started && is_done(member_list, operation.as_ref(), request) {
        return RequestStatus::Done;
    }
    // Only a leadership transfer is checked again after it has started, because its target may have become unreachable.
    if started && !matches!(request, Request::Lead(_)) {
        return RequestStatus::Runs;
    }
    match check_request(observed, member_list, request) {
        Ok(()) => RequestStatus::Runs,
        Err(status) => status,
    }
}

fn is_done(member_list: &MemberList, operation: Option<&Operation>, request: &Request) -> bool {
    match request {
        Request::Lead(serial) => member_list.find(*serial).is_some_and(|(id, _)| id == member_list.leader),
        Request::Restart(remaining_pods) => {
            // After the last Pod has been replaced, its member may still be rejoining.
            remaining_pods.is_empty()
                && !operation.is_some_and(|operation| matches!(operation.kind, OperationKind::Restart { .. }))
        }
        Request::Replace(serial) => member_list.find(*serial).is_none(),
        Request::Compact(revision) => member_list.compacted >= *revision,
    }
}

/// # Errors
/// Returns why the request is rejected or must wait.
fn check_request(observed: &Observed, member_list: &MemberList, request: &Request) -> Result<(), RequestStatus> {
    let rejected = |reason| Err(RequestStatus::Rejected(reason));
    match request {
        Request::Lead(serial) => match voter(member_list, *serial)? {
            (_, member) if member.is_reachable() => Ok(()),
            _ => rejected(format!("{serial} is unreachable, so it cannot lead")),
        },
        Request::Restart(old) if old.is_empty() => rejected("there is no such Pod".to_owned()),
        Request::Restart(old) => old.iter().try_for_each(|serial| {
            let (id, _) = member_list.find(*serial).ok_or_else(|| no_member(*serial))?;
            if observed.pods.get(serial).is_some_and(|pod| pod.state == PodState::Rejected) {
                return rejected(format!(
                    "{serial} cannot start from its disk, so a restart will not help; replace it"
                ));
            }
            // Often transient: a new leader does not know its followers' progress yet.
            let needed = |reason| RequestStatus::Waits(format!("a quorum without {serial}: {reason}"));
            member_list.may_stop(id).map_err(needed)
        }),
        Request::Replace(serial) => voter(member_list, *serial).map(drop),
        Request::Compact(revision) if *revision > member_list.revision => {
            rejected(format!("the newest revision is {}", member_list.revision))
        }
        Request::Compact(_) => Ok(()),
    }
}

/// Finds the voter that a request names, or returns the request's rejection.
fn voter(member_list: &MemberList, serial: Serial) -> Result<(MemberId, &ListedMember), RequestStatus> {
    let (id, member) = member_list.find(serial).ok_or_else(|| no_member(serial))?;
    if member.read_replica {
        return Err(RequestStatus::Rejected(format!("{serial} is a read replica")));
    }
    if !member.voter {
        return Err(RequestStatus::Rejected(format!("{serial} is still a learner")));
    }
    Ok((id, member))
}

fn no_member(serial: Serial) -> RequestStatus {
    RequestStatus::Rejected(format!("{serial} does not belong to the cluster"))
}

/// Returns a plan to wait if any request is unfinished. The planner uses it when no request has a possible step.
pub(super) fn pending(context: &Context<'_>) -> Option<Plan> {
    // The planner sees only accepted requests.
    let started = true;
    let open = context
        .observed
        .desired
        .requests
        .iter()
        .any(|request| request_status(context.observed, request, started) == RequestStatus::Runs);
    open.then(|| Plan::wait("all members to be healthy before the requested operation continues"))
}

/// Replaces a member as if it were lost; it stays a voter until the new one has caught up. Waits until the Pod
/// template is known to work and the client Service can do without the member.
pub(super) fn replace(context: &Context<'_>) -> Option<Plan> {
    let (serial, id) = context.observed.desired.requests.iter().find_map(|request| match request {
        Request::Replace(serial) => Some((*serial, voter(context.member_list, *serial).ok()?.0)),
        _ => None,
    })?;
    let reason = format!("replacing {serial} on request");
    (repair::template_works(context) && context.may_lose_endpoint(id)).then(|| context.begin_adding(Some(id), reason))
}

pub(super) fn compact(context: &Context<'_>) -> Option<Plan> {
    context.observed.desired.requests.iter().find_map(|request| match *request {
        Request::Compact(revision) if context.member_list.compacted < revision => {
            Some(Plan::act(Step::Compact { revision }, format!("compacting history before revision {revision}")))
        }
        _ => None,
    })
}

/// Handles only the oldest leadership request, because two would keep undoing each other.
pub(super) fn lead(context: &Context<'_>) -> Option<Plan> {
    let serial = context.observed.desired.requests.iter().find_map(|request| match request {
        Request::Lead(serial) => Some(*serial),
        _ => None,
    })?;
    let (to, member) = voter(context.member_list, serial).ok()?;
    if to == context.member_list.leader || !member.is_reachable() {
        return None;
    }
    let lead = Plan::act(Step::MoveLeader { to }, format!("transferring leadership to {serial} on request"));
    Some(lead.only_if(Guard::LeadershipRequested(serial)))
}
