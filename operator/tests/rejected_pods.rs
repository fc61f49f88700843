//! A Pod that the API server keeps rejecting, for example under a quota, blocks no more urgent step.

use conclave_operator::plan::{ListedMember, Observed, OperationKind, PodState, Serial, Step};

use crate::situations::{
    NOW_S, begins, id, make_unreachable, member, operation, pod_of, settled, stamp, step, voter, with,
};

/// Three voters are scaled to five, and the first new member has no Pod.
fn scaling() -> Observed {
    with(settled(4), |observed| {
        observed.desired.replicas = 5;
        observed.pods.remove(&Serial(4));
        *member(observed, 4) = ListedMember { voter: false, started: false, silent_since_s: Some(NOW_S), ..voter(4) };
        operation(observed, OperationKind::Add { serial: Serial(4), replaces: None });
    })
}

#[test]
fn scaling_can_be_reverted() {
    assert!(matches!(step(&scaling()), Step::CreatePod { serial: Serial(4), .. }));
    assert_eq!(
        begins(&with(scaling(), |observed| observed.desired.replicas = 3)),
        OperationKind::Remove { member: id(4) }
    );
}

#[test]
fn an_evicted_voter_is_still_recreated() {
    for mut observed in [scaling(), with(scaling(), make_unreachable)] {
        pod_of(&mut observed, 2).state = PodState::Ended { backing_off: false };
        assert_eq!(step(&observed), Step::DeletePod { serial: Serial(2), force: false });
        observed.pods.remove(&Serial(2));
        assert!(matches!(step(&observed), Step::CreatePod { serial: Serial(2), .. }));
    }
}

#[test]
fn an_overdue_restart_yields_to_a_repair() {
    let mut observed = settled(5);
    operation(&mut observed, OperationKind::Restart { serial: Serial(2), pod: stamp(2) });
    observed.now_s += observed.desired.lost_after_s;
    assert_eq!(step(&observed), Step::DeletePod { serial: Serial(2), force: false });
    member(&mut observed, 3).silent_since_s = Some(NOW_S);
    assert_eq!(begins(&observed), OperationKind::Quiet);
}
