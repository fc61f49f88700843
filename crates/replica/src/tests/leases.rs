//! Tests renewals across leader changes. No lease expires before its last acknowledged TTL, and none is renewed after
//! expiring (invariants L1 and L4; L6 by the model).

use std::collections::BTreeMap;

use conclave_state::{
    lease,
    state::LeaseEffect,
    znode::{Attached, SessionChange},
};
use conclave_storage::{
    engine::Batch,
    types::{LeaseId, LogIndex, MemberId, Term},
};
use conclave_wire::conclave::raft::v1::{LeaseLeft, command::Kind};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::group::{Group, text};
use crate::{
    log::LogEntry,
    raft::{
        driver::Input,
        message::{LeaseOp, LeaseQuery, Message, MessageKind},
        request::RequestToken,
    },
    throttle::Throttle,
};

/// Twice the minimum checkpoint interval.
const TTL_MS: i64 = 2_000;
const LEASES: i64 = 4;

struct World {
    group: Group,
    rng: ChaCha8Rng,
    tokens: u64,
    /// The lease and request time of each token.
    requests: BTreeMap<u64, (i64, u64)>,
    /// When each lease's last renewal was acknowledged.
    renewed: BTreeMap<i64, u64>,
    /// When each lease's revocation was first applied.
    expired: BTreeMap<i64, u64>,
    /// Number of entries checked so far in the longest applied log.
    checked: usize,
    responses: usize,
    forwarded: usize,
    stale_expiries: usize,
    checkpointed: usize,
    cleared: usize,
}

/// An entry's effect on a lease, if it is valid in its term.
enum EntryEffect {
    Expired,
    Checkpointed { remaining_ms: Option<i64>, number: u64 },
}

fn checkpoint(term: Term, remaining: &LeaseLeft) -> String {
    format!("note {} {term} {} {}", remaining.id, remaining.left_ms, remaining.number)
}

/// Parses a lease entry. The inner value is `None` if it was proposed in another term.
fn parse(entry: &LogEntry) -> Option<(i64, Option<EntryEffect>)> {
    let key = text(&entry.data).0;
    let words: Vec<_> = key.split(' ').collect();
    let number = |at: usize| words[at].parse().unwrap();
    let kind = match words[0] {
        "expire" => EntryEffect::Expired,
        "note" => EntryEffect::Checkpointed {
            remaining_ms: Some(number(3) as i64).filter(|remaining_ms| *remaining_ms > 0),
            number: number(4),
        },
        _ => return None,
    };
    Some((words[1].parse().unwrap(), (number(2) == entry.term.0).then_some(kind)))
}

/// Returns the entry's effect for the applying member's lessor.
pub(crate) fn effect(entry: &LogEntry) -> Option<LeaseEffect> {
    let (id, description) = parse(entry)?;
    let (id, term) = (LeaseId(id), entry.term);
    Some(match description? {
        EntryEffect::Expired => LeaseEffect::Revoked { id },
        EntryEffect::Checkpointed { remaining_ms, number } => {
            LeaseEffect::Checkpointed { id, checkpointed: remaining_ms.is_some(), term, number }
        }
    })
}

impl World {
    fn new(seed: u64) -> Self {
        let mut group = Group::new(3, seed);
        let mut batch = Batch::new(group.leases.view());
        let grant = lease::Grant { ttl_ms: TTL_MS, index: LogIndex(1) };
        (1..=LEASES).for_each(|id| lease::grant(&mut batch, LeaseId(id), grant));
        group.leases.write(batch);
        (1..=3).for_each(|id| drop(group.start(id)));
        Self {
            group,
            rng: ChaCha8Rng::seed_from_u64(seed),
            tokens: 0,
            requests: BTreeMap::new(),
            renewed: BTreeMap::new(),
            expired: BTreeMap::new(),
            checked: 0,
            responses: 0,
            forwarded: 0,
            stale_expiries: 0,
            checkpointed: 0,
            cleared: 0,
        }
    }

    fn runs(&mut self, id: u64) -> bool {
        self.group.member(id).running.is_some()
    }

    fn request_renewal(&mut self, id: u64) {
        self.tokens += 1;
        // Stop renewing the leases one by one, so that they expire.
        let first = 1 + (self.group.now_ms / 6_000) as i64;
        let lease = if first <= LEASES { self.rng.random_range(first..=LEASES) } else { LEASES };
        // Renew one lease so rarely that it is checkpointed in between.
        if lease == LEASES && self.group.now_ms % 1_600 >= 100 {
            return;
        }
        self.requests.insert(self.tokens, (lease, self.group.now_ms));
        let query = LeaseQuery {
            token: RequestToken(self.tokens << 8),
            id: LeaseId(lease),
            op: LeaseOp::Renew { stream: 0 },
            waited_ms: 0,
        };
        self.group.drive(id, vec![Input::LeaseQueries(vec![query])]);
    }

    /// Polls for expired leases, as the Raft thread does.
    fn expire(&mut self, id: u64) {
        let now_ms = self.group.now_ms;
        let running = self.group.running(id);
        let status = running.driver.raft_status();
        if !status.leading {
            return;
        }
        let commands: Vec<_> = running
            .lessor
            .due(status.term, &Throttle::default(), now_ms)
            .into_iter()
            .flat_map(|command| match command {
                Kind::LeaseExpire(ends) => {
                    ends.leases.iter().map(|end| format!("expire {} {}", end.id, status.term)).collect::<Vec<_>>()
                }
                Kind::LeaseCheckpoint(checkpoints) => {
                    checkpoints.leases.iter().map(|remaining| checkpoint(status.term, remaining)).collect()
                }
                other => panic!("{other:?}"),
            })
            .map(|text| super::group::put(&text, Default::default()))
            .collect();
        self.group.drive(id, vec![Input::ProposeAsLeader(commands)]);
    }

    /// Checks the new responses and applied entries.
    fn observe(&mut self) {
        let now_ms = self.group.now_ms;
        for (member, token, lease) in std::mem::take(&mut self.group.lease_responses) {
            let (id, requested_ms) = self.requests[&(token.0 >> 8)];
            self.responses += 1;
            let leader = self.group.running(member.0).driver.raft_status().leader;
            self.forwarded += usize::from(leader != Some(member));
            match (lease, self.expired.get(&id)) {
                (Some(_), None) => drop(self.renewed.insert(id, now_ms)),
                (Some(_), Some(expired_ms)) => {
                    assert!(
                        requested_ms < *expired_ms,
                        "lease {id} was renewed at {now_ms} after it expired at {expired_ms}"
                    );
                }
                (None, _) => {}
            }
        }
        let max = self.group.members.iter().max_by_key(|member| member.applied.len()).expect("there are members");
        for entry in max.applied.iter().skip(self.checked).cloned().collect::<Vec<_>>() {
            let Some((id, description)) = parse(&entry) else { continue };
            // The term check of `state::command`.
            let Some(description) = description else {
                self.stale_expiries += 1;
                continue;
            };
            if let EntryEffect::Checkpointed { remaining_ms, .. } = description {
                self.trace(LeaseId(id), remaining_ms);
                continue;
            }
            if self.expired.contains_key(&id) {
                continue;
            }
            let renewed_ms = self.renewed.get(&id).copied();
            let min = renewed_ms.unwrap_or(0) + TTL_MS as u64;
            assert!(now_ms >= min, "lease {id} ran out at {now_ms}, {renewed_ms:?} it was renewed");
            self.expired.insert(id, now_ms);
            let mut batch = Batch::new(self.group.leases.view());
            lease::remove(&mut batch, LeaseId(id));
            self.group.leases.write(batch);
        }
        self.checked = self.checked.max(longest_of(&self.group));
    }

    fn trace(&mut self, id: LeaseId, remaining_ms: Option<i64>) {
        let mut batch = Batch::new(self.group.leases.view());
        if let Some(stored) = lease::get_stored(&batch, id) {
            self.checkpointed += usize::from(remaining_ms.is_some());
            self.cleared += usize::from(remaining_ms.is_none());
            lease::put_checkpoint(&mut batch, id, lease::StoredLease { remaining_ms, ..stored });
            self.group.leases.write(batch);
        }
    }

    fn step(&mut self) {
        let id = self.rng.random_range(1..=3);
        match self.rng.random_range(0..400) {
            0 if self.runs(id) && self.rng.random_bool(0.2) => self.group.stop(id),
            1 if self.rng.random_bool(0.3) => {
                let (from, to) = (self.rng.random_range(1..=3), self.rng.random_range(1..=3));
                self.group.cut.insert((from, to));
            }
            2..=5 => self.group.cut.clear(),
            6..=16 if !self.runs(id) => drop(self.group.start(id)),
            17 if self.runs(id) => drop(self.group.drive(id, vec![Input::StepDown])),
            19..=60 if self.runs(id) => self.request_renewal(id),
            61..=80 if self.runs(id) => self.expire(id),
            81..=140 if self.runs(id) => drop(self.group.persist(id, 2)),
            141..=200 if self.runs(id) => {
                self.group.apply(id, 3);
                self.observe();
            }
            // Delay some responses for a long time.
            201..=204 => {
                let late = |message: &mut Message| message.kind == MessageKind::LeaseQueryResponse;
                let kept: Vec<_> = self.group.network.extract_if(.., late).collect();
                self.group.delayed.extend(kept);
            }
            205 => self.group.network.append(&mut self.group.delayed),
            206..=240 => {
                // Occasionally skip one member's tick, to simulate a pause.
                self.group.now_ms += 10;
                let paused = self.rng.random_range(1..=12);
                for id in (1..=3).filter(|id| *id != paused) {
                    if self.runs(id) {
                        self.group.tick(id, 1);
                    }
                }
            }
            _ if !self.group.network.is_empty() => {
                let index = self.rng.random_range(0..self.group.network.len().min(8));
                if self.rng.random_bool(0.02) {
                    self.group.network.push(self.group.network[index].clone());
                }
                self.group.deliver(index);
            }
            _ => {}
        }
        self.observe();
        if self.group.network.len() > 200 {
            self.group.network.remove(0);
        }
    }
}

fn longest_of(group: &Group) -> usize {
    group.members.iter().map(|member| member.applied.len()).max().unwrap_or_default()
}

#[test]
fn no_lease_expires_early_across_leader_changes() {
    let (mut responses, mut forwarded, mut expired, mut terms, mut stale) = (0, 0, 0, 0, 0);
    let (mut checkpointed, mut cleared) = (0, 0);
    for seed in 0..30 {
        let mut world = World::new(seed);
        for _ in 0..30_000 {
            world.step();
        }
        responses += world.responses;
        forwarded += world.forwarded;
        expired += world.expired.len();
        stale += world.stale_expiries;
        checkpointed += world.checkpointed;
        cleared += world.cleared;
        let stored = (1..=3).filter_map(|id| Some(world.group.member(id).running.as_ref()?.driver.raft_status()));
        terms += stored.map(|status| status.term.0).max().unwrap_or_default();
    }
    let description =
        format!("{responses} answers, {forwarded} forwarded, {expired} expired, {stale} stale, {terms} terms");
    assert!(responses > 1_000 && forwarded > 500 && expired > 30 && terms > 90, "{description}");
    assert!(checkpointed > 100 && cleared > 30, "{checkpointed} noted, {cleared} taken back");
}

/// An isolated leader extends the deadline but does not acknowledge the renewal. The next leader does.
#[test]
fn an_isolated_leader_acknowledges_no_renewal() {
    let mut world = World::new(1);
    let group = &mut world.group;
    group.tick(1, 199);
    group.settle();
    for (a, b) in [(1, 2), (1, 3)] {
        group.cut.extend([(a, b), (b, a)]);
    }
    let send = |token: u64| LeaseQuery {
        token: RequestToken(token << 8),
        id: LeaseId(1),
        op: LeaseOp::Renew { stream: 0 },
        waited_ms: 0,
    };
    group.drive(1, vec![Input::LeaseQueries(vec![send(1)])]);
    while group.running(2).driver.raft_status().leader.is_none_or(|leader| leader == MemberId(1)) {
        group.now_ms += 10;
        (1..=3).for_each(|id| drop(group.tick(id, 1)));
        group.settle();
        assert!(group.now_ms < 5_000, "the others elect a leader");
    }
    assert_eq!(group.lease_responses, [], "no quorum confirmed it");
    group.cut.clear();
    for _ in 0..100 {
        group.now_ms += 10;
        (1..=3).for_each(|id| drop(group.tick(id, 1)));
        group.settle();
    }
    let [(member, token, Some(lease))] = group.lease_responses[..] else { panic!("{:?}", group.lease_responses) };
    assert_eq!((member, token, lease.granted_ms), (MemberId(1), RequestToken(1 << 8), TTL_MS));
    assert!(group.running(1).driver.raft_status().commit > LogIndex(1));
}

/// Otherwise the next leader would count from the checkpoint, which predates the renewal.
#[test]
fn a_renewal_waits_until_the_checkpoint_is_cleared() {
    let mut world = World::new(1);
    world.trace(LeaseId(1), Some(900));
    world.group.tick(1, 199);
    world.group.settle();
    world.group.drive(1, renewal());
    world.group.settle();
    assert_eq!(world.group.lease_responses, []);
    world.expire(1);
    world.group.settle();
    assert!(matches!(world.group.lease_responses[..], [(_, _, Some(_))]), "{:?}", world.group.lease_responses);
}

fn renewal() -> Vec<Input> {
    let query =
        LeaseQuery { token: RequestToken(1 << 8), id: LeaseId(1), op: LeaseOp::Renew { stream: 0 }, waited_ms: 0 };
    vec![Input::LeaseQueries(vec![query])]
}

#[test]
fn a_renewal_needs_heartbeats_unless_its_follower_and_the_leader_are_a_quorum() {
    for (voters, is_older_release, expected_heartbeats) in [(3, false, 0), (3, true, 2), (5, false, 4)] {
        let mut group = Group::new(voters, 1);
        (1..=voters).for_each(|id| drop(group.start(id)));
        group.tick(1, 199);
        group.settle();

        group.drive(2, renewal());
        if is_older_release {
            group.network[0].log_term = Term(0);
        }
        group.deliver(0);
        let heartbeats = group.network.iter().filter(|message| message.kind == MessageKind::Heartbeat).count();
        assert_eq!(heartbeats, expected_heartbeats, "{voters} voters");

        group.settle();
        assert!(matches!(group.lease_responses[..], [(MemberId(2), ..)]), "{:?}", group.lease_responses);
    }
}

/// The lease has run out on the old leader's clock, but the next leader extends it.
#[test]
fn a_follower_ignores_the_response_of_a_leader_that_it_has_left() {
    let group = &mut World::new(1).group;
    group.tick(1, 199);
    group.settle();
    group.drive(2, renewal());
    let delayed = std::mem::take(&mut group.network);

    // Member 1 is paused. Member 2 starts an election, and so sends the renewal to no one else yet.
    group.now_ms += 4_000;
    group.tick(2, 199);
    group.network = delayed;
    group.deliver(0);
    group.apply(1, 1);
    assert!(matches!(&group.network[..], [response] if response.kind == MessageKind::LeaseQueryResponse));

    group.deliver(0);
    assert_eq!(group.lease_responses, []);
}

#[test]
fn a_renewal_does_not_wait_until_unrelated_writes_are_applied() {
    let group = &mut World::new(1).group;
    group.tick(1, 199);
    group.settle();
    let deliver_without_applying = |group: &mut Group| {
        for _ in 0..100 {
            (1..=3).for_each(|id| drop(group.persist(id, usize::MAX)));
            while !group.network.is_empty() {
                group.deliver(0);
            }
        }
    };

    group.propose(1, &["unrelated"]);
    deliver_without_applying(group);
    assert!(!group.running(1).to_apply.is_empty());

    group.drive(2, renewal());
    deliver_without_applying(group);
    assert!(matches!(group.lease_responses[..], [(MemberId(2), _, Some(_))]), "{:?}", group.lease_responses);
}

/// An unapplied entry may be about to open a session that the leader does not know.
#[test]
fn only_the_renewal_of_a_known_zookeeper_session_skips_apply() {
    let mut group = Group::with_leader();
    let leader = group.running(1);
    let applied = leader.driver.raft_status().commit;
    let session = Attached { session: 7, generation: 1, timeout_ms: 10_000, zxid: Default::default() };
    leader.lessor.follow_sessions(&[SessionChange::Attached(session)], 0);

    let skips_apply =
        |id| leader.pending_queries.is_independent(&leader.lessor, LeaseOp::RenewZooKeeper, LeaseId(id), applied);
    assert!(skips_apply(7));
    assert!(!skips_apply(8));
}

#[test]
fn leases_beyond_one_batch_of_expiries_are_a_backlog() {
    let mut group = Group::with_leader();
    let lessor = &group.running(1).lessor;
    let term = Term(1);
    let grant = lease::Grant { ttl_ms: TTL_MS, index: LogIndex(1) };
    let ids = (1..).map(LeaseId).take(lease::EXPIRY_BATCH + 1);
    lessor.follow(ids.map(|id| LeaseEffect::Granted { id, grant, term }), 0);

    for has_backlog in [true, false] {
        assert!(lessor.due_expiry(term, &Throttle::default(), 60_000).is_some());
        assert_eq!(lessor.has_backlog(), has_backlog);
    }
}
