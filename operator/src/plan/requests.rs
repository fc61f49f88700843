//! Validates, tracks and plans one-off operations other than recovery.
//!
//! A *request* is a user's order to transfer leadership, restart or replace members, or compact. It names a member by
//! its *serial*, the number in the Pod's name. [`request_status`] decides whether a request is accepted and when it is
//! done. The planner (`running`) gets the steps of accepted requests from [`replace`], [`compact`] and [`lead`].
//!
//! A request's acceptance is recorded in its status before any step runs. Progress is not recorded: it is observed from
//! Pod ages, the membership or the compacted revision, so an operator crash repeats no work.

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

/// Returns a request's status. `started` means that the request was already accepted. It then never waits again,
/// because its own steps may be the reason why a member is down or the cluster has no leader.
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
            let is_rejoining = matches!(operation, Some(Operation { kind: OperationKind::Restart { .. }, .. }));
            remaining_pods.is_empty() && !is_rejoining
        }
        Request::Replace(serial) => member_list.find(*serial).is_none(),
        Request::Compact(revision) => member_list.compacted >= *revision,
    }
}

/// Checks whether a request can run now.
///
/// # Errors
/// Returns why the request is rejected or must wait.
fn check_request(observed: &Observed, member_list: &MemberList, request: &Request) -> Result<(), RequestStatus> {
    let rejected = |reason| Err(RequestStatus::Rejected(reason));
    match request {
        Request::Lead(serial) => match voter(member_list, *serial)? {
            (_, member) if member.is_reachable() => Ok(()),
            _ => rejected(format!("{serial} is unreachable, so it cannot lead")),
        },
        // The set holds the selected Pods that predate the request, so it shrinks as they are replaced. Before the
        // start, an empty set means that no Pod matched. Afterwards it means that all were replaced (`is_done`).
        Request::Restart(serials) if serials.is_empty() => rejected("there is no such Pod".to_owned()),
        Request::Restart(serials) => {
            serials.iter().try_for_each(|serial| check_restart(observed, member_list, *serial))
        }
        Request::Replace(serial) => voter(member_list, *serial).map(drop),
        Request::Compact(revision) if *revision > member_list.revision => {
            rejected(format!("the newest revision is {}", member_list.revision))
        }
        Request::Compact(_) => Ok(()),
    }
}

/// Checks that the member could start again, and that the cluster can do without it meanwhile.
fn check_restart(observed: &Observed, member_list: &MemberList, serial: Serial) -> Result<(), RequestStatus> {
    let (id, _) = member_list.find(serial).ok_or_else(|| no_member(serial))?;
    let is_disk_unusable = observed.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Rejected);
    if is_disk_unusable {
        let reason = format!("{serial} cannot start from its disk, so a restart will not help; replace it");
        return Err(RequestStatus::Rejected(reason));
    }
    // Wait rather than reject: the risk often passes, as when a new leader does not know its followers' progress yet.
    member_list.may_stop(id).map_err(|risk| RequestStatus::Waits(format!("a quorum without {serial}: {risk}")))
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
    let is_running = |request: &Request| request_status(context.observed, request, started) == RequestStatus::Runs;
    let any_running = context.observed.desired.requests.iter().any(is_running);
    any_running.then(|| Plan::wait("all members to be healthy before the requested operation continues"))
}

/// Starts a requested replacement. The old member stays a voter until the new one has caught up. Returns `None` until
/// the Pod template is known to work and the Kubernetes Service for clients can do without the old member.
pub(super) fn replace(context: &Context<'_>) -> Option<Plan> {
    let (serial, id) = context.observed.desired.requests.iter().find_map(|request| match request {
        Request::Replace(serial) => voter(context.member_list, *serial).ok().map(|(id, _)| (*serial, id)),
        _ => None,
    })?;
    let reason = format!("replacing {serial} on request");
    let is_safe = repair::template_works(context) && context.may_lose_endpoint(id);
    is_safe.then(|| context.begin_adding(Some(id), reason))
}

/// Plans the first requested compaction that has not happened yet.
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
