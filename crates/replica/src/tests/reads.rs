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
