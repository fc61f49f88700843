//! Tests when a follower's request is enough to confirm the leader.

use conclave_storage::types::Term;

use super::group::Group;
use crate::raft::{driver::Input, message::MessageKind, request::RequestToken};

#[test]
fn only_a_quorum_in_the_leaders_term_needs_no_heartbeats() {
    for (voters, named_term, expected) in [
        (2, 1, MessageKind::ReadIndexResponse),
        (3, 1, MessageKind::ReadIndexResponse),
        (3, 0, MessageKind::Heartbeat),
        (3, 2, MessageKind::Heartbeat),
        (4, 1, MessageKind::Heartbeat),
        (5, 1, MessageKind::Heartbeat),
    ] {
        let mut group = Group::new(voters, 1);
        (1..=voters).for_each(|id| drop(group.start(id)));
        group.tick(1, 199);
        group.settle();

        group.drive(2, vec![Input::Read(vec![RequestToken(1)])]);
        assert_eq!(group.network[0].log_term, Term(1));
        group.network[0].log_term = Term(named_term);
        group.deliver(0);
        assert_eq!(group.network[0].kind, expected, "{voters} voters, term {named_term}");

        group.settle();
        group.drive(1, vec![Input::Read(vec![RequestToken(2)])]);
        assert_eq!(group.network[0].kind, MessageKind::Heartbeat, "the leader's own read");
    }
}

/// A resting member relies on this, because no event need follow the end of a round.
#[test]
fn a_read_that_arrived_during_a_round_is_held_back_until_the_next_step() {
    let mut group = Group::with_leader();
    group.drive(2, vec![Input::Read(vec![RequestToken(1)])]);
    group.drive(2, vec![Input::Read(vec![RequestToken(2)])]);
    assert!(!group.running(2).driver.holds_back_reads(), "the response causes a step");

    group.deliver(0);
    assert_eq!(group.network[0].kind, MessageKind::ReadIndexResponse);
    group.deliver(0);
    assert!(group.running(2).driver.holds_back_reads());

    group.drive(2, Vec::new());
    assert_eq!(group.network[0].kind, MessageKind::ReadIndex);
    assert!(!group.running(2).driver.holds_back_reads());
}
