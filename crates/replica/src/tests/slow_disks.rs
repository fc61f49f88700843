//! Elections and leadership transfers while syncs take up to an election timeout.

use conclave_storage::types::{MemberId, Term};

use super::group::Group;
use crate::raft::{
    core::RaftStatus,
    driver::{Input, TICK_MS},
    message::{Message, MessageKind},
};

/// The sync time of a disk that hangs.
const HANGS: u64 = 1_000_000;

/// With these disks, three followers can start a new term while the fourth still syncs, so a split vote can repeat.
const STAGGERED: &[u64] = &[0, 1_000, 700, 400, 100];

/// The sync times of each member. The first member leads.
const DISKS: [&[u64]; 9] = [
    &[150; 3],
    &[500; 3],
    &[1_000; 3],
    &[0, 1_000, 1_000],
    &[0, 0, 1_000],
    &[0, 600, 0],
    &[1_000; 5],
    &[0, 0, 0, 1_000, 1_000],
    STAGGERED,
];

struct Disk {
    sync_ms: u64,
    saved_vote: (Term, Option<MemberId>),
    /// The number of batches being written, and when they are durable.
    writing: Option<(usize, u64)>,
}

struct SlowGroup {
    group: Group,
    disks: Vec<Disk>,
}

impl SlowGroup {
    /// Member 1 leads in term 1.
    fn new(sync_times_ms: &[u64], seed: u64, pre_vote: bool) -> Self {
        let size = sync_times_ms.len() as u64;
        let mut group = Group::new(size, seed);
        group.elections.pre_vote = pre_vote;
        (1..=size).for_each(|id| drop(group.start(id)));
        group.tick(1, 199);
        group.settle();
        group.wait(300);

        let saved_vote = (Term(1), Some(MemberId(1)));
        let disks = sync_times_ms.iter().map(|&sync_ms| Disk { sync_ms, saved_vote, writing: None }).collect();
        Self { group, disks }
    }

    fn running_ids(&self) -> Vec<u64> {
        self.group.members.iter().filter(|member| member.running.is_some()).map(|member| member.id.0).collect()
    }

    /// Like the log, takes two syncs for a new term or vote, and one for entries.
    fn advance_disk(&mut self, id: u64) {
        let now_ms = self.group.now_ms;
        let disk = &mut self.disks[usize::try_from(id - 1).unwrap()];
        let queued = &self.group.running(id).to_persist;
        if disk.writing.is_none() && !queued.is_empty() {
            let hard_state = queued.iter().rev().find_map(|persist| persist.batch.hard_state);
            let vote = hard_state.map_or(disk.saved_vote, |state| (state.term, state.vote));
            let has_entries = queued.iter().any(|persist| !persist.batch.entries.is_empty());
            let syncs = 2 * u64::from(vote != disk.saved_vote) + u64::from(has_entries);
            disk.saved_vote = vote;
            disk.writing = Some((queued.len(), now_ms + syncs * disk.sync_ms));
        }

        if let Some((batches, _)) = disk.writing.take_if(|(_, durable_ms)| *durable_ms <= now_ms) {
            self.group.persist(id, batches);
        }
    }

    fn tick(&mut self) {
        self.group.now_ms += TICK_MS;
        for id in self.running_ids() {
            self.group.tick(id, 1);
            self.advance_disk(id);
            self.group.apply(id, usize::MAX);
            while !self.group.network.is_empty() {
                self.group.deliver(0);
            }
        }
    }

    /// Leaves each disk with a write in progress and another queued.
    fn load(&mut self) {
        for _ in 0..5 {
            self.group.propose(1, &["k"]);
            self.tick();
        }
    }

    /// Waits until the leader of a later term has committed an entry, and returns its status.
    fn next_leader(&mut self, limit_ms: u64) -> Option<RaftStatus> {
        (0..limit_ms / TICK_MS).find_map(|_| {
            self.tick();
            let mut statuses = self.running_ids().into_iter().map(|id| self.group.running(id).driver.raft_status());
            statuses.find(|status| status.leading && status.term_committed && status.term > Term(1))
        })
    }
}

#[test]
fn a_slow_majority_replaces_a_dead_leader() {
    for disks in DISKS {
        for seed in 0..4 {
            let mut slow = SlowGroup::new(disks, seed, true);
            if seed < 2 {
                slow.load();
            }
            slow.group.stop(1);
            if seed % 2 == 0 {
                for id in slow.running_ids() {
                    slow.group.drive(id, vec![Input::ConnectionRefused(MemberId(1))]);
                }
            }

            if disks == STAGGERED {
                assert!(slow.next_leader(25_000).is_some(), "{disks:?}, seed {seed}");
            } else {
                let term = slow.next_leader(8_000).map(|status| status.term);
                assert_eq!(term, Some(Term(2)), "{disks:?}, seed {seed}");
            }
        }
    }
}

/// With all members running, a second one wins its PreVote while the first candidate syncs.
#[test]
fn rival_candidates_wait_for_the_deciding_vote() {
    for size in [3, 5] {
        for seed in 0..4 {
            let mut slow = SlowGroup::new(&vec![1_000; size], seed, true);
            slow.group.stop(1);
            slow.group.start(1);

            let term = slow.next_leader(8_000).map(|status| status.term);
            assert_eq!(term, Some(Term(2)), "{size} members, seed {seed}");
        }
    }
}

#[test]
fn a_slow_majority_elects_a_leader_without_pre_vote() {
    for disks in DISKS {
        for seed in 0..2 {
            let mut slow = SlowGroup::new(disks, seed, false);
            slow.group.stop(1);
            assert!(slow.next_leader(120_000).is_some(), "{disks:?}, seed {seed}");
        }
    }
}

#[test]
fn a_hung_disk_does_not_hold_up_an_election() {
    for seed in 0..20 {
        let mut slow = SlowGroup::new(&[0, HANGS, 0, 0, 0], seed, true);
        slow.group.stop(1);
        assert!(slow.next_leader(2_100).is_some(), "seed {seed}");
    }
}

#[test]
fn a_transfer_on_slow_disks_takes_one_election() {
    for disks in DISKS {
        for target in [None, Some(MemberId(2)), Some(MemberId(3))] {
            for is_loaded in [false, true] {
                let mut slow = SlowGroup::new(disks, 1, true);
                if is_loaded {
                    slow.load();
                }
                slow.group.drive(1, vec![target.map_or(Input::StepDown, Input::TransferLeader)]);
                // If the leader gave up too soon and appended this, it could not vote for the target.
                slow.group.propose(1, &["late"]);

                let case = format!("{disks:?}, to {target:?}, loaded: {is_loaded}");
                let status = slow.next_leader(7_500).expect(&case);
                assert_eq!(status.term, Term(2), "{case}");
                assert_ne!(status.leader, Some(MemberId(1)), "{case}");
                assert!(target.is_none() || status.leader == target, "{case}");
            }
        }
    }
}

/// `move-leader` and a graceful stop wait longer while this holds.
#[test]
fn a_slow_transfer_counts_as_a_change_of_leader_until_it_ends() {
    let mut slow = SlowGroup::new(&[1_000; 3], 1, true);
    let is_changing_leader = |slow: &mut SlowGroup| slow.group.running(1).driver.health().is_changing_leader;
    assert!(!is_changing_leader(&mut slow));

    slow.group.drive(1, vec![Input::TransferLeader(MemberId(2))]);
    slow.tick();
    assert!(is_changing_leader(&mut slow));

    assert!(slow.next_leader(7_500).is_some());
    slow.group.wait(100);
    assert!(!is_changing_leader(&mut slow));
}

#[test]
fn a_successor_with_a_hung_disk_is_skipped() {
    let mut slow = SlowGroup::new(&[0, HANGS, 0], 1, true);
    slow.group.drive(1, vec![Input::StepDown]);
    assert_eq!(slow.next_leader(400).unwrap().leader, Some(MemberId(3)));
}

#[test]
fn writes_resume_if_the_named_successor_has_a_hung_disk() {
    let mut slow = SlowGroup::new(&[0, HANGS, 0], 1, true);
    slow.group.drive(1, vec![Input::TransferLeader(MemberId(2))]);
    slow.group.propose(1, &["k"]);
    assert_eq!(slow.next_leader(5_200), None);
    assert!(slow.group.keys().starts_with("n1: k\n"));
}

#[test]
fn a_late_vote_counts_only_in_the_term_of_the_candidacy() {
    for (vote_term, leads) in [(Term(1), false), (Term(2), true)] {
        let mut group = Group::with_leader();
        group.stop(1);
        group.stop(3);
        let timeout_now = Message::new(MessageKind::TimeoutNow, MemberId(1), MemberId(2), Term(1));
        group.drive(2, vec![Input::Message(timeout_now)]);
        group.wait(5_000);

        let vote = Message::new(MessageKind::RequestVoteResponse, MemberId(3), MemberId(2), vote_term);
        group.drive(2, vec![Input::Message(vote)]);
        assert_eq!(group.running(2).driver.raft_status().leading, leads);
    }
}
