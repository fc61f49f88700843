//! Tests how a leader handles a recovering member's requests.

use conclave_storage::types::{LogIndex, MemberId, Term};

use super::group::Group;
use crate::raft::{
    driver::{Input, Rescue},
    message::{Aside, Message, MessageKind, Recover, RecoverState},
};

/// Returns a group with n3 stopped.
fn group() -> Group {
    let mut group = Group::led();
    group.stop(3);
    group
}

/// Sends a recovery request from n3. Returns the response's state, term and index.
fn ask(group: &mut Group, to: u64, term: u64, question: u64, applied: u64) -> (RecoverState, u64, u64) {
    let recover = Recover { question, state: RecoverState::Asks };
    let message = Message::new(MessageKind::RecoverAsk, MemberId(3), MemberId(to), Term(term));
    let message = Message { index: LogIndex(applied), ..message }.with(Aside::Recover(recover));
    group.drive(to, vec![Input::Message(message)]);
    let place = group.network.iter().position(|message| message.kind == MessageKind::RecoverAnswer);
    let answer = group.network.remove(place.expect("every question is answered"));
    let told = answer.recover().expect("an answer says what it answers");
    assert_eq!((answer.to, told.question), (MemberId(3), question));
    (told.state, answer.term.0, answer.index.0)
}

#[test]
fn the_target_is_sent_after_leadership_is_confirmed() {
    let mut group = group();
    assert_eq!(ask(&mut group, 2, 1, 7, 0), (RecoverState::Follows, 1, 0));
    // No follower can confirm the leader.
    group.cut.extend([(1, 2), (2, 1)]);
    assert_eq!(ask(&mut group, 1, 1, 7, 0), (RecoverState::Confirms, 1, 0));
    group.settle();
    assert_eq!(ask(&mut group, 1, 1, 7, 0), (RecoverState::Confirms, 1, 0));
    assert!(group.rescues.is_empty());
    group.cut.clear();
    group.propose(1, &["d"]);
    group.wait(600);
    assert_eq!(ask(&mut group, 1, 1, 7, 0), (RecoverState::Target, 1, 4), "as of the first question");
    let rescue = Rescue { to: MemberId(3), least: LogIndex(4) };
    assert_eq!(std::mem::take(&mut group.rescues), [rescue]);
    // Requests trigger snapshots, unless the requester's state has reached the target.
    assert_eq!(ask(&mut group, 1, 1, 7, 4), (RecoverState::Target, 1, 4));
    assert!(group.rescues.is_empty());
    // Another boot of the same member.
    assert_eq!(ask(&mut group, 1, 1, 8, 0), (RecoverState::Confirms, 1, 0));
    group.settle();
    assert_eq!(ask(&mut group, 1, 1, 8, 0), (RecoverState::Target, 1, 5));
}

#[test]
fn a_recovering_member_with_a_later_term_forces_an_election() {
    let mut group = group();
    assert_eq!(ask(&mut group, 2, 9, 7, 0), (RecoverState::Follows, 1, 0), "only a leader minds");
    assert_eq!(ask(&mut group, 1, 9, 7, 0), (RecoverState::Follows, 9, 0));
    assert!(!group.running(1).driver.standing().leading);
    group.wait(6_000);
    let leader = (1..=2).find(|id| group.running(*id).driver.standing().leading).expect("two of three are enough");
    let term = group.running(leader).driver.standing().term.0;
    assert!(term > 9);
    assert_eq!(ask(&mut group, leader, 9, 7, 0).0, RecoverState::Confirms);
    group.wait(600);
    let (state, told_term, index) = ask(&mut group, leader, 9, 7, 0);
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
    let leader = (1..=2).find(|id| group.running(*id).driver.standing().leading).expect("two of three are enough");
    let term = group.running(leader).driver.standing().term.0;
    group.stop(3 - leader);
    // To the leader, n3 is up to date and sending messages, but it is not running Raft.
    let _ = ask(&mut group, leader, 1, 7, 0);
    group.now_ms += 1_001;
    let _ = ask(&mut group, leader, 1, 7, 0);
    let said = group.drive(leader, vec![Input::Abdicate]);
    assert!(!said.contains("TimeoutNow"), "in term {term}: {said}");
}
