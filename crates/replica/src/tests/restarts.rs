//! Tests a member between its start and the end of its log replay.

use conclave_storage::types::{MemberId, Term};
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};

use super::group::Group;
use crate::raft::{
    driver::{Input, Replay},
    message::{Message, MessageKind},
};

fn replay(group: &mut Group, id: u64) -> Replay {
    let now_ms = group.now_ms;
    group.running(id).driver.drive(now_ms, []).replay
}

fn add_learner(group: &mut Group) {
    group.add_new_member();
    group.change(1, Kind::MemberAdd(entry::MemberAdd { id: 4, ..Default::default() }));
    group.settle();
}

/// Replicates from member 1 to a member whose apply thread is stalled.
fn replicate_without_applying(group: &mut Group, id: u64) {
    for _ in 0..8 {
        group.tick(1, 10);
        while !group.network.is_empty() {
            group.deliver(0);
        }
        group.persist(id, usize::MAX);
    }
    assert_eq!(group.running(id).driver.raft_status().commit, group.running(1).driver.raft_status().commit);
}

#[test]
fn no_campaign_starts_before_a_configuration_change_is_applied() {
    for applied in [0, 2, 4] {
        let mut group = Group::with_leader();
        group.stop(2);
        add_learner(&mut group);
        group.start(2);
        replicate_without_applying(&mut group, 2);
        group.apply(2, applied);
        let transfer = Message::new(MessageKind::TimeoutNow, MemberId(1), MemberId(2), Term(1));
        let sent = group.drive(2, vec![Input::Message(transfer)]) + &group.tick(2, 500) + &group.persist(2, usize::MAX);
        assert!(!sent.contains("Vote"), "{sent}");
        group.apply(2, usize::MAX);
        assert!(group.tick(2, 200).contains("RequestPreVote"));
    }
}

/// A campaign would read the unapplied entries from disk, on the Raft thread.
#[test]
fn no_campaign_starts_while_the_log_is_replayed() {
    let mut group = Group::with_leader();
    group.member(2).flushed = group.member(2).applied.len();
    for key in ["d", "e", "f"] {
        group.propose(1, &[key]);
        group.settle();
    }
    group.stop(2);
    group.start(2);

    let sent = group.tick(2, 500);
    assert!(!sent.contains("Vote"), "{sent}");

    group.cut.extend([(1, 2), (3, 2)]);
    group.settle();
    assert!(group.tick(2, 200).contains("RequestPreVote"));
}

#[test]
fn a_restarted_member_never_serves_an_older_state() {
    let mut group = Group::with_leader();
    let exposed = group.member(2).applied.len();
    group.stop(2);
    group.start(2);
    assert_eq!(replay(&mut group, 2), Replay::Running);
    group.cut.extend([(1, 2), (3, 2)]);
    group.wait(3_000);
    assert!(group.member(2).applied.len() < exposed, "the commit index on disk is behind");
    assert_eq!(replay(&mut group, 2), Replay::NeedsLeader);
    group.cut.clear();
    replicate_without_applying(&mut group, 2);
    while group.member(2).applied.len() < exposed {
        assert_eq!(replay(&mut group, 2), Replay::Running);
        group.apply(2, 1);
    }
    assert_eq!(replay(&mut group, 2), Replay::Done);
}

#[test]
fn a_flushed_member_serves_without_a_leader() {
    let mut group = Group::with_leader();
    group.member(2).flushed = group.member(2).applied.len();
    (1..=3).for_each(|id| group.stop(id));
    group.start(2);
    assert_eq!(replay(&mut group, 2), Replay::Done);
}

#[test]
fn replay_does_not_wait_for_entries_that_were_overwritten() {
    let mut group = Group::with_leader();
    group.propose(1, &["d", "e", "f", "g"]);
    group.persist(1, usize::MAX);
    group.network.clear();
    group.stop(1);
    group.wait(4_000);
    assert!(group.start(1).contains("last=8"));
    group.wait(500);
    assert_eq!((group.member(1).applied.len(), replay(&mut group, 1)), (5, Replay::Done));
}

#[test]
fn a_new_member_does_not_serve_the_past_of_its_cluster() {
    let mut group = Group::with_leader();
    add_learner(&mut group);
    group.start(4);
    replicate_without_applying(&mut group, 4);
    group.apply(4, 4);
    assert_eq!(replay(&mut group, 4), Replay::NeedsLeader);
    group.apply(4, 1);
    assert_eq!(replay(&mut group, 4), Replay::Done);
}
