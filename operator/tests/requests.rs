//! Tests the rejection, steps and completion of one-off operations other than recovery.

use conclave_operator::plan::{
    Guard, Lifecycle, ListedMember, Observed, OperationKind, Plan, PodState, QuorumRisk, Request, RequestStatus,
    Rollout, Serial, Step, plan, request_status,
};

use crate::situations::{
    NOW_S, act, begins, id, make_unreachable, member, member_list, operation, pod_of, settled, stamp, step, voter,
    waits, with,
};

fn restart(serials: &[u32]) -> Request {
    Request::Restart(serials.iter().copied().map(Serial).collect())
}

/// Returns three members with this request accepted.
fn with_request(request: Request) -> Observed {
    with(settled(3), |observed| observed.desired.requests = vec![request])
}

#[track_caller]
fn rejected(observed: &Observed, request: &Request) -> String {
    match request_status(observed, request, false) {
        RequestStatus::Rejected(reason) => reason,
        other => panic!("{request:?}: {other:?}"),
    }
}

#[test]
fn impossible_requests_are_rejected() {
    let silent = with(settled(3), |observed| member(observed, 2).silent_since_s = Some(NOW_S));
    let learner = with(settled(3), |observed| *member(observed, 3) = ListedMember { voter: false, ..voter(3) });
    let emptied = with(settled(3), |observed| pod_of(observed, 2).state = PodState::Rejected);
    for (observed, request, reason) in [
        (&settled(3), Request::Lead(Serial(9)), "does not belong to the cluster"),
        (&silent, Request::Lead(Serial(2)), "unreachable"),
        (&learner, Request::Lead(Serial(3)), "still a learner"),
        (&settled(3), Request::Replace(Serial(9)), "does not belong to the cluster"),
        (&learner, Request::Replace(Serial(3)), "still a learner"),
        (&settled(3), restart(&[]), "no such Pod"),
        (&emptied, restart(&[2]), "replace it"),
        (&settled(3), Request::Compact(1_001), "the newest revision is 1000"),
    ] {
        let message = rejected(observed, &request);
        assert!(message.contains(reason), "{request:?}: {message}");
    }
}

/// A request does not start if it might expire before it can run.
#[test]
fn requests_wait_until_they_can_start() {
    let leader_view = |change: fn(&mut Observed)| with(settled(3), change);
    let needed = leader_view(|observed| member(observed, 1).stop = Err(QuorumRisk("member 3 is away".to_owned())));
    for observed in
        [leader_view(make_unreachable), leader_view(|observed| observed.desired.lifecycle = Lifecycle::Paused), needed]
    {
        for request in [restart(&[1]), restart(&[1, 2, 3])] {
            assert!(matches!(request_status(&observed, &request, false), RequestStatus::Waits(_)), "{observed:?}");
            // A running request is not blocked by its own temporary effects.
            assert_eq!(request_status(&observed, &request, true), RequestStatus::Runs);
        }
    }
}

#[test]
fn leadership_moves_to_the_requested_member() {
    let request = Request::Lead(Serial(3));
    let mut observed = with_request(request.clone());
    assert_eq!(request_status(&observed, &request, false), RequestStatus::Runs);
    assert_eq!(act(&observed).step, Step::MoveLeader { to: id(3) });
    // Without this guard, a stale view could take leadership from a later leader.
    let guard = Guard::LeadershipRequested(Serial(3));
    assert!(act(&observed).guards.contains(&guard) && guard.holds(&observed) && !guard.holds(&settled(3)));
    // The second request starts once the first is reported as done.
    observed.desired.requests.push(Request::Lead(Serial(2)));
    member_list(&mut observed).leader = id(3);
    assert_eq!(request_status(&observed, &request, true), RequestStatus::Done);
    assert!(matches!(plan(&observed), Plan::Wait(_)));
    observed.desired.requests.remove(0);
    assert_eq!(step(&observed), Step::MoveLeader { to: id(2) });
}

#[test]
fn members_restart_one_at_a_time() {
    let mut observed = with_request(restart(&[1, 2, 3]));
    // A manual request ignores the maintenance window.
    observed.desired.rollout = Rollout::Held("the window opens at 22:00".to_owned());
    for (old, next) in [(&[1, 2, 3][..], 2), (&[1, 3], 3), (&[1], 1)] {
        observed.desired.requests = vec![restart(old)];
        assert_eq!(begins(&observed), OperationKind::Restart { serial: Serial(next), pod: stamp(next) });
    }
    // It waits while another member is down.
    member(&mut observed, 2).silent_since_s = Some(NOW_S);
    assert!(matches!(plan(&observed), Plan::Wait(_)));
    // The last Pod is new, and its member not yet back.
    let none = restart(&[]);
    let mut last = with_request(none.clone());
    operation(&mut last, OperationKind::Restart { serial: Serial(1), pod: stamp(9) });
    assert_eq!(request_status(&last, &none, true), RequestStatus::Runs);
    assert_eq!(request_status(&with_request(none.clone()), &none, true), RequestStatus::Done);
}

#[test]
fn a_pod_that_does_not_run_is_restarted_at_once() {
    let stuck = with(with_request(restart(&[2])), |observed| {
        pod_of(observed, 2).state = PodState::Waiting;
        member(observed, 2).silent_since_s = Some(NOW_S);
    });
    assert_eq!(step(&stuck), Step::DeletePod { serial: Serial(2), force: false });
}

#[test]
fn a_member_is_replaced() {
    let request = Request::Replace(Serial(2));
    let mut observed = with_request(request.clone());
    observed.desired.repair = false;
    assert_eq!(begins(&observed), OperationKind::Add { serial: Serial(4), replaces: Some(id(2)) });
    // No member is replaced using a template that none is running.
    let untried = with(observed.clone(), |observed| {
        observed.status.working = None;
        (observed.desired.template, observed.desired.rollout) = (2, Rollout::Held("a person says so".to_owned()));
    });
    assert!(waits(&untried).contains("to be healthy"));
    member_list(&mut observed).members.remove(&id(2));
    assert_eq!(request_status(&observed, &request, true), RequestStatus::Done);
}

#[test]
fn compaction_runs_to_the_requested_revision() {
    let request = Request::Compact(500);
    let mut observed = with_request(request.clone());
    assert_eq!(step(&observed), Step::Compact { revision: 500 });
    member_list(&mut observed).compacted = 500;
    assert_eq!((plan(&observed), request_status(&observed, &request, true)), (Plan::Settled, RequestStatus::Done));
}
