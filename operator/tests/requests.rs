//! Tests the rejection, steps and completion of one-off operations other than recovery.

use conclave_operator::plan::{
    Answer, Guard, Kind, Life, Listed, Observed, Plan, PodState, Request, Rollout, Serial, Step, answer, plan,
};

use crate::situations::{
    NOW_S, act, begins, id, member, operation, pod_of, roster, settled, silence, stamp, step, voter, waits, with,
};

fn restart(serials: &[u32]) -> Request {
    Request::Restart(serials.iter().copied().map(Serial).collect())
}

/// Returns three members with this request accepted.
fn asked(request: Request) -> Observed {
    with(settled(3), |seen| seen.wanted.requests = vec![request])
}

#[track_caller]
fn refused(seen: &Observed, request: &Request) -> String {
    match answer(seen, request, false) {
        Answer::Refused(why) => why,
        other => panic!("{request:?}: {other:?}"),
    }
}

#[test]
fn impossible_requests_are_rejected() {
    let silent = with(settled(3), |seen| member(seen, 2).silent_since_s = Some(NOW_S));
    let learner = with(settled(3), |seen| *member(seen, 3) = Listed { voter: false, ..voter(3) });
    let emptied = with(settled(3), |seen| pod_of(seen, 2).state = PodState::Refused);
    for (seen, request, why) in [
        (&settled(3), Request::Lead(Serial(9)), "does not belong to the cluster"),
        (&silent, Request::Lead(Serial(2)), "unreachable"),
        (&learner, Request::Lead(Serial(3)), "still a learner"),
        (&settled(3), Request::Replace(Serial(9)), "does not belong to the cluster"),
        (&learner, Request::Replace(Serial(3)), "still a learner"),
        (&settled(3), restart(&[]), "no such Pod"),
        (&emptied, restart(&[2]), "replace it"),
        (&settled(3), Request::Compact(1_001), "the newest revision is 1000"),
    ] {
        let said = refused(seen, &request);
        assert!(said.contains(why), "{request:?}: {said}");
    }
}

/// A request does not start if it might expire before it can run.
#[test]
fn requests_wait_until_they_can_start() {
    let led = |change: fn(&mut Observed)| with(settled(3), change);
    let needed = led(|seen| member(seen, 1).stop = Err("member 3 is away".to_owned()));
    for seen in [led(silence), led(|seen| seen.wanted.life = Life::Paused), needed] {
        for request in [restart(&[1]), restart(&[1, 2, 3])] {
            assert!(matches!(answer(&seen, &request, false), Answer::Waits(_)), "{seen:?}");
            // A running request is not blocked by its own temporary effects.
            assert_eq!(answer(&seen, &request, true), Answer::Runs);
        }
    }
}

#[test]
fn leadership_moves_to_the_requested_member() {
    let request = Request::Lead(Serial(3));
    let mut seen = asked(request.clone());
    assert_eq!(answer(&seen, &request, false), Answer::Runs);
    assert_eq!(act(&seen).step, Step::MoveLeader { to: id(3) });
    // Without this guard, a stale view could take leadership from a later leader.
    let guard = Guard::AskedToLead(Serial(3));
    assert!(act(&seen).guards.contains(&guard) && guard.holds(&seen) && !guard.holds(&settled(3)));
    // The second request starts once the first is reported as done.
    seen.wanted.requests.push(Request::Lead(Serial(2)));
    roster(&mut seen).leader = id(3);
    assert_eq!(answer(&seen, &request, true), Answer::Done);
    assert!(matches!(plan(&seen), Plan::Wait(_)));
    seen.wanted.requests.remove(0);
    assert_eq!(step(&seen), Step::MoveLeader { to: id(2) });
}

#[test]
fn members_restart_one_at_a_time() {
    let mut seen = asked(restart(&[1, 2, 3]));
    // A manual request ignores the maintenance window.
    seen.wanted.rollout = Rollout::Held("the window opens at 22:00".to_owned());
    for (old, next) in [(&[1, 2, 3][..], 2), (&[1, 3], 3), (&[1], 1)] {
        seen.wanted.requests = vec![restart(old)];
        assert_eq!(begins(&seen), Kind::Restart { serial: Serial(next), pod: stamp(next) });
    }
    // It waits while another member is down.
    member(&mut seen, 2).silent_since_s = Some(NOW_S);
    assert!(matches!(plan(&seen), Plan::Wait(_)));
    // The last Pod is new, and its member not yet back.
    let none = restart(&[]);
    let mut last = asked(none.clone());
    operation(&mut last, Kind::Restart { serial: Serial(1), pod: stamp(9) });
    assert_eq!(answer(&last, &none, true), Answer::Runs);
    assert_eq!(answer(&asked(none.clone()), &none, true), Answer::Done);
}

#[test]
fn a_pod_that_does_not_run_is_restarted_at_once() {
    let stuck = with(asked(restart(&[2])), |seen| {
        pod_of(seen, 2).state = PodState::Waiting;
        member(seen, 2).silent_since_s = Some(NOW_S);
    });
    assert_eq!(step(&stuck), Step::DeletePod { serial: Serial(2), force: false });
}

#[test]
fn a_member_is_replaced() {
    let request = Request::Replace(Serial(2));
    let mut seen = asked(request.clone());
    seen.wanted.repair = false;
    assert_eq!(begins(&seen), Kind::Add { serial: Serial(4), instead_of: Some(id(2)) });
    // No member is replaced using a template that none is running.
    let untried = with(seen.clone(), |seen| {
        (seen.wanted.template, seen.wanted.rollout) = (2, Rollout::Held("a person says so".to_owned()));
    });
    assert!(waits(&untried).contains("to be healthy"));
    roster(&mut seen).members.remove(&id(2));
    assert_eq!(answer(&seen, &request, true), Answer::Done);
}

#[test]
fn compaction_runs_to_the_requested_revision() {
    let request = Request::Compact(500);
    let mut seen = asked(request.clone());
    assert_eq!(step(&seen), Step::Compact { revision: 500 });
    roster(&mut seen).compacted = 500;
    assert_eq!((plan(&seen), answer(&seen, &request, true)), (Plan::Settled, Answer::Done));
}
