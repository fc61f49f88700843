//! Tests how a leader handles a recovering member's requests.

use conclave_storage::types::{LogIndex, MemberId, Term};

use super::group::Group;
use crate::raft::{
    driver::{Input, RecoveryTarget},
    message::{Extension, Message, MessageKind, Recover, RecoverState},
};

/// Returns a group with n3 stopped.
fn group() -> Group {
    let mut group = Group::with_leader();
    group.stop(3);
    group
}

/// Sends a recovery request from n3. Returns the response's state, term and index.
fn send_request(group: &mut Group, to: u64, term: u64, nonce: u64, applied: u64) -> (RecoverState, u64, u64) {
    let recover = Recover { nonce, state: RecoverState::Requesting };
    let message = Message::new(MessageKind::RecoverRequest, MemberId(3), MemberId(to), Term(term));
    let message = Message { index: LogIndex(applied), ..message }.with(Extension::Recover(recover));
    group.drive(to, vec![Input::Message(message)]);
    let index = group.network.iter().position(|message| message.kind == MessageKind::RecoverResponse);
    let response = group.network.remove(index.expect("every request gets a response"));
    let reported = response.recover().expect("a response identifies its request");
    assert_eq!((response.to, reported.nonce), (MemberId(3), nonce));
    (reported.state, response.term.0, response.index.0)
}

#[test]
fn the_target_is_sent_after_leadership_is_confirmed() {
    let mut group = group();
    assert_eq!(send_request(&mut group, 2, 1, 7, 0), (RecoverState::Follows, 1, 0));
    // No follower can confirm the leader.
    group.cut.extend([(1, 2), (2, 1)]);
    assert_eq!(send_request(&mut group, 1, 1, 7, 0), (RecoverState::Confirms, 1, 0));
    group.settle();
    assert_eq!(send_request(&mut group, 1, 1, 7, 0), (RecoverState::Confirms, 1, 0));
    assert!(group.recoveries.is_empty());
    group.cut.clear();
    group.propose(1, &["d"]);
    group.wait(600);
    assert_eq!(send_request(&mut group, 1, 1, 7, 0), (RecoverState::Target, 1, 4), "as of the first question");
    let recovery = RecoveryTarget { to: MemberId(3), min_index: LogIndex(4) };
    assert_eq!(std::mem::take(&mut group.recoveries), [recovery]);
    // Requests trigger snapshots, unless the requester's state has reached the target.
    assert_eq!(send_request(&mut group, 1, 1, 7, 4), (RecoverState::Target, 1, 4));
    assert!(group.recoveries.is_empty());
    // Another boot of the same member.
    assert_eq!(send_request(&mut group, 1, 1, 8, 0), (RecoverState::Confirms, 1, 0));
    group.settle();
    assert_eq!(send_request(&mut group, 1, 1, 8, 0), (RecoverState::Target, 1, 5));
}

#[test]
fn a_recovering_member_with_a_later_term_forces_an_election() {
    let mut group = group();
    assert_eq!(
        send_request(&mut group, 2, 9, 7, 0),
        (RecoverState::Follows, 1, 0),
        "a follower ignores the later term of a recovering member"
    );
    assert_eq!(send_request(&mut group, 1, 9, 7, 0), (RecoverState::Follows, 9, 0));
    assert!(!group.running(1).driver.raft_status().leading);
    group.wait(6_000);
    let leader = (1..=2).find(|id| group.running(*id).driver.raft_status().leading).expect("two of three are enough");
    let term = group.running(leader).driver.raft_status().term.0;
    assert!(term > 9);
    assert_eq!(send_request(&mut group, leader, 9, 7, 0).0, RecoverState::Confirms);
    group.wait(600);
    let (state, told_term, index) = send_request(&mut group, leader, 9, 7, 0);
    assert!(state == RecoverState::Target && told_term == term && index >= 5, "{state:?} {told_term} {index}");
}

#[test]
fn leadership_is_not_transferred_to_a_recovering_member() {
    let mut group = group();
    group.stop(2);
    group.wait(3_000);
    let mut group = {
        (2..=2).for_each(|id| drop(group.start(id)));
        group.wait(3_000);
        group
    };
    let leader = (1..=2).find(|id| group.running(*id).driver.raft_status().leading).expect("two of three are enough");
    let term = group.running(leader).driver.raft_status().term.0;
    group.stop(3 - leader);
    // To the leader, n3 is up to date and sending messages, but it is not running Raft.
    let _ = send_request(&mut group, leader, 1, 7, 0);
    group.now_ms += 1_001;
    let _ = send_request(&mut group, leader, 1, 7, 0);
    let effects = group.drive(leader, vec![Input::StepDown]);
    assert!(!effects.contains("TimeoutNow"), "in term {term}: {effects}");
}
