//! Requests in flight when a leader fails, and leaders that resign.

use conclave_state::error::Error;
use conclave_storage::types::{LogIndex, MemberId, Term};
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};

use super::group::{Group, put};
use crate::{
    log::{EntryKind, LogEntry},
    raft::{
        driver::{Input, Proposal},
        outstanding::Outstanding,
        request::RequestToken,
    },
};

fn leader(group: &mut Group, seen_by: u64) -> Option<u64> {
    group.running(seen_by).driver.raft_status().leader.map(|leader| leader.0)
}

fn five_members() -> Group {
    let mut group = Group::new(5, 1);
    (1..=5).for_each(|id| drop(group.start(id)));
    group.tick(1, 199);
    group.wait(300);
    group
}

fn quorum_has_space(group: &mut Group, leader: u64) -> Option<bool> {
    group.wait(1_200);
    let now_ms = group.now_ms;
    group.running(leader).driver.quorum_has_space(now_ms)
}

#[test]
fn a_write_forwarded_to_a_dead_leader_commits_once_after_the_election() {
    for replicated in [false, true] {
        let mut group = Group::with_leader();
        group.wait(100);
        group.propose(2, &["d"]);
        let forwarded = group.network[0].clone();
        if replicated {
            group.deliver(0);
        }
        group.stop(1);
        group.settle();
        group.drive(2, vec![Input::ConnectionRefused(MemberId(1))]);
        group.wait(2_500);
        assert!(group.keys().ends_with("n2: a b c d\nn3: a b c d\n"), "{}", group.keys());
        group.drive(2, vec![Input::Unsent(forwarded)]);
        group.wait(500);
        assert!(group.keys().ends_with("n3: a b c d\n"), "a late report of the first attempt repeats nothing");
        assert_eq!(group.rejected, []);
    }
}

#[test]
fn a_member_that_does_not_campaign_forgets_a_silent_leader() {
    let mut group = Group::with_leader();
    group.add_new_member();
    group.start(4);
    group.change(1, Kind::MemberAdd(entry::MemberAdd { id: 4, ..Default::default() }));
    group.running(3).driver.fence();
    group.wait(500);

    for id in [3, 4] {
        group.cut.insert((1, id));
        group.wait(800);
        assert_eq!(leader(&mut group, id), Some(1));
        group.wait(200);
        assert_eq!(leader(&mut group, id), None);
        group.cut.clear();
        group.wait(100);
        assert_eq!(leader(&mut group, id), Some(1));
    }
}

#[test]
fn a_lost_membership_change_fails_early() {
    let mut group = Group::with_leader();
    group.stop(1);
    group.change(2, Kind::MemberAdd(entry::MemberAdd { id: 4, ..Default::default() }));
    group.wait(4_500);
    assert_eq!(group.rejected, [(RequestToken(4), Error::TimeoutDueToLeaderFail)]);
    assert_eq!(group.membership(2), "n2: voters 1 2 3\n");
}

#[test]
fn a_write_that_a_snapshot_may_hold_fails_and_is_not_resubmitted() {
    let (mut outstanding, mut failed) = (Outstanding::new(MemberId(1), 1, 7_000), Vec::new());
    for sequence in [1, 2] {
        let data = put("k", entry::RequestId { member: 1, boot: 1, sequence });
        outstanding.add(0, Term(sequence), Proposal::new(RequestToken(sequence), data));
    }
    outstanding.fail_covered_by_snapshot(Term(1), &mut failed);
    assert_eq!(failed, [(RequestToken(1), Error::TimeoutDueToConnectionLost)]);
    let later = LogEntry { index: LogIndex(9), term: Term(3), kind: EntryKind::Normal, data: Default::default() };
    let lost: Vec<_> = outstanding.committed(1, &[later], 0).iter().map(|lost| lost.token).collect();
    assert_eq!(lost, [RequestToken(2)]);
}

#[test]
fn a_closed_connection_rules_a_successor_out_at_once() {
    for closed in [Input::Unreachable, Input::ConnectionRefused] {
        let mut group = five_members();
        group.stop(2);
        group.drive(1, vec![closed(MemberId(2))]);
        let now_ms = group.now_ms;
        assert_eq!(group.running(1).driver.progress(now_ms).unwrap().can_stop(MemberId(1)).healthy, 3);
        group.drive(1, vec![Input::StepDown]);
        group.settle();
        assert_eq!(leader(&mut group, 1), Some(3));
    }
}

#[test]
fn successors_that_hang_are_skipped() {
    let mut group = five_members();
    group.stop(2);
    group.stop(3);
    group.drive(1, vec![Input::StepDown]);
    group.wait(650);
    assert_eq!(leader(&mut group, 1), Some(4));
}

#[test]
fn only_a_quorum_without_disk_space_stops_writes() {
    let mut group = five_members();
    for (id, low, expected) in [(2, true, true), (3, true, true), (4, true, false), (3, false, true)] {
        group.running(id).driver.set_low_on_space(low);
        assert_eq!(quorum_has_space(&mut group, 1), Some(expected), "after member {id}");
    }
    group.stop(5);
    assert_eq!(quorum_has_space(&mut group, 1), Some(false), "a stopped member's space does not count");
    assert_eq!(quorum_has_space(&mut group, 2), None);
}

#[test]
fn a_stall_is_not_taken_for_a_lack_of_disk_space() {
    // In the first case, the member that is low on space has exited. In the second, it is the only one left.
    for low in [2, 5] {
        let mut group = five_members();
        group.running(low).driver.set_low_on_space(true);
        assert_eq!(quorum_has_space(&mut group, 1), Some(true));

        for id in 2..=4 {
            group.stop(id);
        }
        let mut verdicts = Vec::new();
        for _ in 0..300 {
            group.wait(10);
            let now_ms = group.now_ms;
            let driver = &mut group.running(1).driver;
            if driver.raft_status().leading {
                verdicts.push(driver.quorum_has_space(now_ms));
            }
        }
        verdicts.dedup();
        assert_eq!(verdicts, [Some(true), None], "member {low} is low");
    }
}

#[test]
fn a_leader_without_disk_space_resigns_only_to_a_member_with_space() {
    let mut group = Group::with_leader();
    (1..=3).for_each(|id| group.running(id).driver.set_low_on_space(true));
    group.wait(1_000);
    assert_eq!(leader(&mut group, 1), Some(1));
    group.running(3).driver.set_low_on_space(false);
    group.wait(300);
    assert_eq!(leader(&mut group, 1), Some(3));
}

#[test]
fn a_diverged_member_resigns_and_votes_but_never_leads() {
    let mut group = Group::with_leader();
    group.running(1).driver.fence();
    group.wait(300);
    assert_eq!(leader(&mut group, 1), Some(2));
    group.drive(2, vec![Input::TransferLeader(MemberId(1))]);
    group.wait(1_500);
    assert_eq!(leader(&mut group, 1), Some(2));
    group.stop(2);
    group.wait(4_000);
    assert_eq!(leader(&mut group, 1), Some(3));
}
