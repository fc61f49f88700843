//! Tests the leader's view of its peers and the decisions based on it.

use conclave_state::{
    members::{self, Joined, Member},
    version::{self, AgreedVersions, Capabilities, ETCD},
};
use conclave_storage::{
    engine::{Batch, Engine},
    types::{LogIndex, MemberId},
};
use conclave_wire::conclave::raft::v1::{AgreedLevel, Downgrade, command::Kind};

use super::group::{Group, put};
use crate::{
    housekeeping::versions::Versions,
    raft::{
        driver::{Input, Proposal},
        quorum_check::{MemberProgress, Survey},
        request::RequestToken,
    },
};

#[test]
fn the_log_is_kept_for_a_recently_active_follower() {
    let mut group = Group::with_leader();
    group.stop(3);
    group.propose(1, &["d", "e"]);
    group.settle();
    let leader = &group.running(1).driver;
    assert_eq!((leader.needed_from(1_000), leader.needed_from(120_000)), (Some(LogIndex(5)), None));
}

#[test]
fn heartbeats_carry_the_commit_index() {
    let mut group = Group::with_leader();
    group.propose(1, &["d"]);
    while group.running(1).driver.raft_status().commit < LogIndex(5) {
        (0..group.network.len()).for_each(|_| drop(group.deliver(0)));
        (1..=3).for_each(|id| drop(group.persist(id, usize::MAX)));
    }
    group.network.clear();
    assert_eq!(group.running(2).driver.raft_status().commit, LogIndex(4));
    group.tick(1, 10);
    (0..group.network.len()).for_each(|_| drop(group.deliver(0)));
    assert_eq!(group.running(2).driver.raft_status().commit, LogIndex(5));
}

#[test]
fn lease_expiry_waits_until_earlier_terms_are_applied() {
    let mut group = Group::with_leader();
    group.drive(1, vec![Input::TransferLeader(MemberId(2))]);
    while !group.network.is_empty() {
        group.deliver(0);
        (1..=3).for_each(|id| drop(group.persist(id, usize::MAX)));
    }
    let driver = &group.running(2).driver;
    assert!(driver.raft_status().leading && driver.raft_status().term_committed && !driver.has_applied_earlier_terms());
    group.settle();
    assert!(group.running(2).driver.has_applied_earlier_terms());
}

#[test]
fn a_batched_proposal_schedules_a_wakeup() {
    let mut group = Group::with_leader();
    group.propose(1, &["d"]);
    let proposal = Proposal::new(RequestToken(99), put("e", Default::default()));
    let driver = &mut group.running(1).driver;
    let effects = driver.drive(0, [Input::Propose(vec![proposal])]);
    assert!(effects.persist.is_none());
    assert!(driver.drive(effects.next_step_ms.unwrap(), []).persist.is_some());
}

#[test]
fn one_of_two_voters_may_be_removed_but_not_stopped() {
    let voter = |id| MemberProgress {
        id: MemberId(id),
        voter: true,
        leaving: false,
        matched: LogIndex(0),
        alive: true,
        ready: true,
        installing: false,
    };
    let two = Survey { members: vec![voter(1), voter(2)], ..Survey::default() };
    assert!(two.can_remove(MemberId(2)).against.is_none() && two.can_stop(MemberId(2)).against.is_some());
}

#[test]
fn the_cluster_version_follows_published_capabilities() {
    let decided = |level, downgrade, downgrade_check_ms| {
        let engine = Engine::memory();
        let mut batch = Batch::new(engine.view());
        for id in [1, 2].map(MemberId) {
            let (name, peer_urls, client_urls) = Default::default();
            members::put(
                &mut batch,
                &Member {
                    id,
                    name,
                    peer_urls,
                    client_urls,
                    learner: false,
                    read_replica: false,
                    joined: Joined::Initial,
                },
            );
        }
        version::put_member(&mut batch, MemberId(2), Capabilities { level, serves: ETCD });
        version::put_cluster(&mut batch, &AgreedVersions { level: 1, cluster: Some(ETCD.minor()), downgrade });
        engine.write(batch);
        Versions::new(MemberId(1), 3, downgrade_check_ms).decide(0, &engine.view())
    };
    assert_eq!(decided(1, None, 1), None);
    assert_eq!(decided(2, None, 1), Some(Kind::AgreedLevel(AgreedLevel { level: 2 })));
    assert_eq!(decided(1, Some(ETCD.minor()), 1), Some(Kind::Downgrade(Downgrade::default())));
    assert_eq!(decided(1, Some(ETCD.minor()), 0), None, "completion is not checked");
}

#[test]
fn a_sole_member_proposes_its_level_as_soon_as_that_can_be_applied() {
    let id = MemberId(1);
    let (name, peer_urls, client_urls) = Default::default();
    let member =
        Member { id, name, peer_urls, client_urls, learner: false, read_replica: false, joined: Joined::Initial };
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    members::put(&mut batch, &member);
    engine.write(batch);
    let mut versions = Versions::new(id, 3, 0);
    assert_eq!(versions.decide(0, &engine.view()), None);

    let mut batch = Batch::new(engine.view());
    version::put_member(&mut batch, id, Capabilities { level: 3, serves: ETCD });
    engine.write(batch);
    assert_eq!(versions.decide(1, &engine.view()), Some(Kind::AgreedLevel(AgreedLevel { level: 3 })));
}

#[test]
fn a_split_vote_after_leader_loss_resolves_early() {
    let mut split = 0;
    for seed in 0..100 {
        let mut group = Group::new(3, seed);
        (1..=3).for_each(|id| drop(group.start(id)));
        group.tick(1, 199);
        group.settle();
        group.stop(1);
        [2, 3].into_iter().for_each(|id| drop(group.drive(id, vec![Input::ConnectionRefused(MemberId(1))])));
        group.wait(900);
        let status = group.running(2).driver.raft_status();
        assert!(status.leader.is_some_and(|leader| leader != MemberId(1)), "seed {seed}: {status:?}");
        split += usize::from(status.term.0 > 2);
    }
    assert!(split > 0, "no vote was split");
}

/// The Raft thread sleeps through ticks only if the whole log is applied and no write is held back.
#[test]
fn a_driver_reports_unfinished_writes() {
    let mut group = Group::with_leader();
    let report = |group: &mut Group, id| {
        let driver = &group.running(id).driver;
        (driver.has_applied_whole_log(), driver.holds_back_writes())
    };
    assert_eq!(report(&mut group, 1), (true, false));

    group.propose(1, &["d"]);
    assert_eq!(report(&mut group, 1), (false, false), "the write is being synced");
    group.persist(1, 1);
    assert_eq!(report(&mut group, 1), (false, false), "the write lacks a quorum");
    group.propose(1, &["e"]);
    assert_eq!(report(&mut group, 1), (false, true), "the second write waits for the next batch");

    group.wait(100);
    for id in 1..=3 {
        assert_eq!(report(&mut group, id), (true, false), "n{id}");
    }
}
