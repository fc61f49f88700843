//! `--initial-election-tick-advance` and `--pre-vote`.

use super::group::Group;

/// The first timeout shrinks to two heartbeats plus its random part.
#[test]
fn the_first_election_comes_early() {
    let ticks = |early_election| {
        let mut group = Group::new(3, 1);
        group.elections.early = early_election;
        group.start(1);
        (1..=300).find(|_| {
            group.tick(1, 1);
            !group.network.is_empty()
        })
    };
    let (late, early): (Option<u32>, Option<u32>) = (ticks(false), ticks(true));
    assert_eq!(late.zip(early).map(|(late, early)| late - early), Some(80), "{late:?} {early:?}");
}

/// Without PreVote, a member returns from a partition with a higher term and deposes the leader.
#[test]
fn without_pre_vote_a_rejoining_member_deposes_the_leader() {
    let term_after = |pre_vote| {
        let mut group = Group::new(3, 1);
        group.elections.pre_vote = pre_vote;
        (1..=3).for_each(|id| drop(group.start(id)));
        group.tick(1, 199);
        group.settle();
        let term = group.running(1).driver.raft_status().term;
        group.cut.extend([(1, 3), (2, 3), (3, 1), (3, 2)]);
        group.wait(10_000);
        assert_eq!(group.running(1).driver.raft_status().term, term, "no message is sent yet");
        group.cut.clear();
        group.wait(10_000);
        group.running(1).driver.raft_status().term.0 - term.0
    };
    assert_eq!(term_after(true), 0);
    assert!(term_after(false) > 0);
}
