//! No write is submitted for a call that has ended, whether or not the member sees it end.

use conclave_state::error::Error;
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::RequestId;

use super::group::{Group, put};
use crate::raft::{
    call::{CallState, Interest, Proposal},
    conf_changes::Changes,
    driver::Input,
    request::RequestToken,
};

const TOKEN: RequestToken = RequestToken(1 << 24);

fn call(group: &mut Group, member: u64, interest: Interest) -> CallState {
    let call = CallState::default();
    call.set(TOKEN, interest);
    let data = put("old", RequestId { member, boot: 1, sequence: TOKEN.0 });
    group.drive(member, vec![Input::Propose(vec![Proposal::for_call(TOKEN, data, call.clone())])]);
    call
}

fn isolate(group: &mut Group, member: u64) {
    group.cut.extend((1..=3).flat_map(|other| [(member, other), (other, member)]));
}

/// Heals the network. Returns the error of the call, or `Ok` if its write was applied.
fn outcome(mut group: Group) -> Result<(), Error> {
    group.cut.clear();
    group.wait(3_000);
    match (group.keys().contains("old"), &group.rejected[..]) {
        (true, []) => Ok(()),
        (false, [(TOKEN, error)]) => Err(*error),
        other => panic!("{other:?}"),
    }
}

fn lost_with_the_leader(group: &mut Group) -> CallState {
    group.stop(1);
    (2..=3).for_each(|id| drop(group.drive(id, vec![Input::ConnectionRefused(MemberId(1))])));
    call(group, 2, Interest::Waiting)
}

fn parked_without_a_quorum(group: &mut Group) -> CallState {
    group.stop(1);
    group.stop(3);
    group.wait(2_000);
    let call = call(group, 2, Interest::Waiting);
    group.wait(2_000);
    group.start(3);
    call
}

fn returned_during_a_transfer(group: &mut Group) -> CallState {
    group.drive(1, vec![Input::TransferLeader(MemberId(3))]);
    call(group, 2, Interest::Waiting)
}

fn never_sent(group: &mut Group) -> CallState {
    let call = call(group, 2, Interest::Waiting);
    let message = group.network.pop().unwrap();
    group.drive(2, vec![Input::Unsent(message)]);
    call
}

#[test]
fn a_delayed_write_is_submitted_only_while_its_caller_waits() {
    for delay in [lost_with_the_leader, parked_without_a_quorum, returned_during_a_transfer, never_sent] {
        for interest in [Interest::Waiting, Interest::OneAttempt, Interest::Ended] {
            let mut group = Group::with_leader();
            delay(&mut group).set(TOKEN, interest);
            assert_eq!(outcome(group), if interest == Interest::Waiting { Ok(()) } else { Err(Error::Canceled) });
        }
    }
}

#[test]
fn one_attempt_includes_the_wait_for_a_batch() {
    let mut group = Group::with_leader();
    group.propose(1, &["d"]);
    call(&mut group, 1, Interest::OneAttempt);
    assert_eq!(outcome(group), Ok(()));
}

#[test]
fn the_next_call_in_the_same_slot_revives_nothing() {
    let mut group = Group::with_leader();
    never_sent(&mut group).set(RequestToken::new(2, 0, 0), Interest::Waiting);
    assert_eq!(outcome(group), Err(Error::Canceled));
}

#[test]
fn a_member_that_was_cut_off_fails_the_writes_that_it_held() {
    for (member, call_after_ms, error) in
        [(1, 0, Error::LeaderChanged), (1, 2_500, Error::NoLeader), (2, 2_500, Error::NoLeader)]
    {
        let mut group = Group::with_leader();
        isolate(&mut group, member);
        group.wait(call_after_ms);
        call(&mut group, member, Interest::Waiting);
        group.wait(3_000);
        assert_eq!(outcome(group), Err(error));
    }
}

#[test]
fn a_member_that_returns_during_an_election_fails_the_writes_that_it_held() {
    for (call_after_ms, error) in [(0, Error::LeaderChanged), (2_500, Error::NoLeader)] {
        let mut group = Group::with_leader();
        isolate(&mut group, 2);
        group.wait(call_after_ms);
        call(&mut group, 2, Interest::Waiting);
        group.wait(1_000);
        group.propose(1, &["new"]);
        group.wait(100);

        group.stop(1);
        group.cut.clear();
        (2..=3).for_each(|id| drop(group.drive(id, vec![Input::ConnectionRefused(MemberId(1))])));
        assert_eq!(outcome(group), Err(error));
    }
}

#[test]
fn a_partition_too_short_to_lose_the_leader_counts_too() {
    let mut group = Group::with_leader();
    never_sent(&mut group);
    for _ in 0..8 {
        group.now_ms += 100;
        group.tick(2, 10);
        let unsent = group.network.drain(..).map(Input::Unsent).collect();
        group.drive(2, unsent);
    }
    assert_eq!(outcome(group), Err(Error::NoLeader));
}

#[test]
fn a_follower_that_missed_a_transfer_does_not_resubmit() {
    let mut group = Group::with_leader();
    isolate(&mut group, 2);
    call(&mut group, 2, Interest::Waiting);
    group.drive(1, vec![Input::TransferLeader(MemberId(3))]);
    group.wait(100);
    assert_eq!(outcome(group), Err(Error::LeaderChanged));
}

#[test]
fn a_write_that_the_old_leader_returns_after_its_successors_first_commit_is_retried() {
    let mut group = Group::with_leader();
    call(&mut group, 2, Interest::Waiting);
    let forwarded = group.network.pop().unwrap();
    group.drive(1, vec![Input::TransferLeader(MemberId(3))]);
    group.wait(100);
    assert!(group.running(3).driver.raft_status().leading);

    group.network.push(forwarded);
    assert_eq!(outcome(group), Ok(()));
}

#[test]
fn a_member_that_was_suspended_fails_the_writes_that_it_held() {
    let mut group = Group::with_leader();
    parked_without_a_quorum(&mut group);
    group.now_ms += 1_000;
    assert_eq!(outcome(group), Err(Error::NoLeader));
}

#[test]
fn a_queued_membership_change_ends_with_its_call() {
    let mut changes = Changes::new(7_000);
    let mut rejected = Vec::new();
    let call = CallState::default();
    call.set(TOKEN, Interest::Waiting);
    changes.add(0, Proposal::for_call(TOKEN, Default::default(), call.clone()), &mut rejected);
    assert!(changes.next(1, &mut rejected).is_some());

    call.set(TOKEN, Interest::Ended);
    assert!(changes.next(2, &mut rejected).is_none());
    assert_eq!(rejected.len(), 1);
}
