//! Tests how a leader shares its snapshot slots, bandwidth and history between followers.

use conclave_replica::raft::core::{self, RaftStatus};
use conclave_state::{members::Member, snapshot::SnapshotMeta, state::State};
use conclave_storage::{
    engine::Engine,
    types::{ClusterId, MemberId, Revision, Term},
};

use crate::snapshot::sessions::{OpenSnapshots, Outgoing, snapshot_message};

const VOTERS: [MemberId; 3] = [MemberId(2), MemberId(3), MemberId(4)];
const LEARNERS: [MemberId; 2] = [MemberId(5), MemberId(6)];
const REPLICAS: [MemberId; 3] = [MemberId(7), MemberId(8), MemberId(9)];

struct Leader {
    state: State,
    snapshots: OpenSnapshots,
}

impl Leader {
    fn new() -> Self {
        let member = |id| Member {
            learner: id >= LEARNERS[0],
            read_replica: id >= REPLICAS[0],
            ..Member::initial(id, Vec::new())
        };
        let members: Vec<_> = (1..=9).map(MemberId).map(member).collect();
        let mut state = State::open(Engine::memory());
        state.bootstrap(&members, core::first_conf_state(&[1, 2, 3, 4].map(MemberId)));
        Self { state, snapshots: OpenSnapshots::default() }
    }

    fn open(&self, to: MemberId, now_ms: u64) -> Option<SnapshotMeta> {
        self.snapshots.open(to, ClusterId(0xc), &self.state.published(), now_ms)
    }

    fn send(&self, to: MemberId, now_ms: u64) -> Option<Outgoing> {
        self.snapshots.take_outgoing(&snapshot_message(MemberId(1), to, Term(2), &self.open(to, now_ms)?))
    }
}

#[test]
fn a_voter_never_waits_for_other_roles() {
    let leader = Leader::new();
    let send_two = |role: &[MemberId]| [role[0], role[1]].map(|to| leader.send(to, 0).expect("a free slot"));
    let replicas = send_two(&REPLICAS);
    assert!(leader.send(REPLICAS[2], 0).is_none());
    let learners = send_two(&LEARNERS);
    let voters = send_two(&VOTERS);
    assert!(leader.send(VOTERS[2], 0).is_none());

    let yields = |outgoing, now_ms| !leader.snapshots.chunk_sent(outgoing, now_ms).is_zero();
    assert!(!yields(&voters[0], 10) && yields(&learners[0], 10) && yields(&replicas[0], 10));
    assert!(!yields(&replicas[0], 3_000), "the other transfers have stalled");
}

#[test]
fn stalled_and_unsent_snapshots_give_up_their_slots() {
    let leader = Leader::new();
    let stalled = leader.send(VOTERS[0], 0).unwrap();
    leader.open(VOTERS[1], 0).unwrap();
    assert!(leader.open(VOTERS[2], 4_999).is_none());
    assert!(leader.open(VOTERS[2], 5_000).is_some() && leader.open(REPLICAS[0], 5_000).is_some());

    let leading = RaftStatus { leading: true, ..RaftStatus::default() };
    assert_eq!(leader.snapshots.close_stalled(&leading, &[], 5_000), [VOTERS[1]]);
    assert!(leader.snapshots.is_open(&stalled), "its follower may still resume");
}

#[test]
fn closed_snapshots_that_are_still_read_delay_only_their_own_follower() {
    let leader = Leader::new();
    let readers = [(); 2].map(|()| {
        let outgoing = leader.send(VOTERS[0], 0).unwrap();
        assert_eq!(leader.snapshots.close_stalled(&RaftStatus::default(), &[], 0), [VOTERS[0]]);
        outgoing
    });
    assert!(leader.open(VOTERS[0], 0).is_none() && leader.open(VOTERS[1], 0).is_some());
    drop(readers);
    assert!(leader.open(VOTERS[0], 0).is_some());
}

#[test]
fn only_a_replica_loses_its_snapshot_to_free_history() {
    let leader = Leader::new();
    let _transfers = [REPLICAS[0], LEARNERS[0], VOTERS[0]].map(|to| leader.send(to, 0).unwrap());
    assert!(leader.snapshots.release_history(leader.state.read_view().position.compacted).is_empty());
    assert_eq!(leader.snapshots.release_history(Revision(5)), [REPLICAS[0]]);
}
