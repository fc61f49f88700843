//! Tests that invalid peer messages never make Raft or the log panic.

use bytes::Bytes;
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Term};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::group::{Group, put};
use crate::{
    log::{EntryKind, LogEntry},
    raft::{
        driver::Input,
        message::{
            Extension, Forward, LeaseOp, LeaseQuery, LeaseQueryResponse, LeaseTime, Message, MessageKind, Recover,
            RecoverState,
        },
        request::RequestToken,
    },
};

const KINDS: [MessageKind; 18] = [
    MessageKind::Append,
    MessageKind::AppendResponse,
    MessageKind::RequestVote,
    MessageKind::RequestVoteResponse,
    MessageKind::RequestPreVote,
    MessageKind::RequestPreVoteResponse,
    MessageKind::Heartbeat,
    MessageKind::HeartbeatResponse,
    MessageKind::TimeoutNow,
    MessageKind::ReadIndex,
    MessageKind::ReadIndexResponse,
    MessageKind::Propose,
    MessageKind::ProposeRejected,
    MessageKind::LeaseQuery,
    MessageKind::LeaseQueryResponse,
    MessageKind::RecoverRequest,
    MessageKind::RecoverResponse,
    MessageKind::Recovered,
];

fn entry(index: u64, term: u64) -> LogEntry {
    LogEntry { index: LogIndex(index), term: Term(term), kind: EntryKind::Normal, data: Bytes::from_static(b"x") }
}

fn message(kind: MessageKind, from: u64, to: u64, term: u64) -> Message {
    Message::new(kind, MemberId(from), MemberId(to), Term(term))
}

/// Delivers the message to its addressee and returns whether it was accepted.
fn accepts(group: &mut Group, message: Message) -> bool {
    let to = message.to.0;
    accepts_at(group, to, message)
}

/// Like `accepts`, but delivers to `to` regardless of the addressee.
fn accepts_at(group: &mut Group, to: u64, message: Message) -> bool {
    let out = group.drive(to, vec![Input::Message(message)]);
    group.persist(to, usize::MAX);
    group.apply(to, usize::MAX);
    !out.contains("does not listen")
}

/// Without validation, each of these would panic in raft-rs or the log.
#[test]
fn messages_that_would_panic_raft_are_rejected() {
    let append = |index, log_term, entries| Message {
        index: LogIndex(index),
        log_term: Term(log_term),
        entries,
        ..message(MessageKind::Append, 1, 2, 1)
    };
    let large = LogEntry { data: Bytes::from(vec![0; conclave_storage::types::MAX_ENTRY_BYTES + 1]), ..entry(5, 1) };
    let conf_change = LogEntry { kind: EntryKind::ConfChange, ..entry(0, 0) };
    let proposal = |number, data| {
        let proposal =
            Message { entries: vec![LogEntry { data, ..entry(0, 0) }], ..message(MessageKind::Propose, 2, 1, 1) };
        proposal.with(Extension::Forward(Forward { boot: 1, number }))
    };
    let rejected = [
        ("the maximum proposal number", proposal(u64::MAX, put("last", Default::default()))),
        ("an empty proposal", proposal(1, Bytes::new())),
        ("from itself", message(MessageKind::AppendResponse, 1, 1, 1)),
        ("from nobody", message(MessageKind::RequestVote, 0, 2, 1)),
        ("from a stranger", message(MessageKind::HeartbeatResponse, 9, 1, 1)),
        ("a vote in term 0", message(MessageKind::RequestVote, 3, 2, 0)),
        ("an index read in a term", message(MessageKind::ReadIndex, 2, 1, 1)),
        ("an index read that names no round", message(MessageKind::ReadIndex, 2, 1, 0)),
        ("nothing proposed", message(MessageKind::Propose, 2, 1, 1)),
        (
            "a forwarded configuration entry",
            Message { entries: vec![conf_change], ..message(MessageKind::Propose, 2, 1, 1) },
        ),
        ("the maximum term", message(MessageKind::Heartbeat, 1, 2, u64::MAX)),
        (
            "a commit index out of range",
            Message { commit: LogIndex(1 << 62), ..message(MessageKind::Heartbeat, 1, 2, 1) },
        ),
        ("an entry of term 0", append(4, 1, vec![entry(5, 0)])),
        ("an entry of a later term", append(4, 1, vec![entry(5, 2)])),
        ("a gap in front", append(4, 1, vec![entry(6, 1)])),
        ("a gap within", append(4, 1, vec![entry(5, 1), entry(7, 1)])),
        ("entries that go back", append(4, 1, vec![entry(5, 1), entry(5, 1)])),
        ("behind an entry of term 0", append(9, 0, vec![entry(10, 1)])),
        ("more than a segment", append(4, 1, vec![large])),
        (
            "an acknowledgement beyond the log",
            Message { index: LogIndex(99), ..message(MessageKind::AppendResponse, 2, 1, 1) },
        ),
        ("a transfer from a follower", message(MessageKind::TimeoutNow, 3, 2, 1)),
        ("a negative priority", Message { priority: -1, ..message(MessageKind::RequestPreVote, 3, 2, 2) }),
    ];
    for (description, message) in rejected {
        let mut group = Group::with_leader();
        assert!(!accepts(&mut group, message), "{description}");
        group.propose(1, &["after"]);
        group.settle();
        assert!(group.keys().lines().all(|line| line.ends_with("a b c after")), "{description}: {}", group.keys());
    }
}

#[test]
fn a_commit_index_beyond_the_log_is_ignored() {
    let mut group = Group::with_leader();
    let heartbeat = Message { commit: LogIndex(50), ..message(MessageKind::Heartbeat, 1, 2, 1) };
    assert!(accepts(&mut group, heartbeat), "the leader lives");
    assert_eq!(group.running(2).driver.raft_status().commit, LogIndex(4));
}

#[test]
fn an_undecodable_proposal_is_dropped() {
    let mut group = Group::with_leader();
    let garbage = Message {
        entries: vec![LogEntry { index: LogIndex(0), term: Term(0), ..entry(0, 0) }],
        extension: Some(Box::new(Extension::Forward(Forward { boot: 1, number: 1 }))),
        ..message(MessageKind::Propose, 2, 1, 1)
    };
    accepts(&mut group, garbage);
    group.settle();
    assert!(group.keys().lines().all(|line| line.ends_with("a b c")), "{}", group.keys());
}

fn number(rng: &mut ChaCha8Rng) -> u64 {
    match rng.random_range(0..80) {
        0 => u64::MAX,
        1 => (1 << 62) - 1,
        2 => 1 << 62,
        3 => rng.random_range(0..100),
        _ => rng.random_range(0..9),
    }
}

fn random_entries(rng: &mut ChaCha8Rng, index: u64) -> Vec<LogEntry> {
    let mut index = index.wrapping_add(1);
    let mut term = rng.random_range(0..10_u64).min(1);
    (0..rng.random_range(0..4))
        .map(|_| {
            index = index.wrapping_add(u64::from(rng.random_bool(0.95)));
            term += u64::from(rng.random_bool(0.1));
            let id = Default::default();
            let data = match rng.random_range(0..4) {
                0 => Bytes::new(),
                1 => Bytes::from_static(b"garbage"),
                _ => put("crafted", id),
            };
            let kinds = [EntryKind::Normal, EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];
            let kind = if rng.random_bool(0.9) { EntryKind::Normal } else { kinds[rng.random_range(0..4)] };
            LogEntry { index: LogIndex(index.wrapping_sub(1)), term: Term(term), kind, data }
        })
        .collect()
}

fn random_message(rng: &mut ChaCha8Rng, to: u64) -> Message {
    let kind = KINDS[rng.random_range(0..KINDS.len())];
    let index = number(rng);
    let term = match kind {
        MessageKind::ReadIndex if rng.random_bool(0.9) => 0,
        _ if rng.random_bool(0.9) => rng.random_range(1..4),
        _ => number(rng),
    };
    let contexts: [&[u8]; 3] = [b"", b"CampaignTransfer", b"CampaignPreElection"];
    let token = RequestToken(rng.random_range(0..50));
    let lease = LeaseTime { remaining_ms: 1, granted_ms: i64::MIN };
    Message {
        log_term: Term(if rng.random_bool(0.9) { u64::from(index != 0) } else { number(rng) }),
        index: LogIndex(index),
        entries: random_entries(rng, index),
        commit: LogIndex(number(rng)),
        commit_term: Term(number(rng)),
        reject: rng.random(),
        reject_hint: LogIndex(number(rng)),
        request_snapshot: LogIndex(if rng.random_bool(0.95) { 0 } else { number(rng) }),
        context: Bytes::from_static(contexts[rng.random_range(0..3)]),
        priority: if rng.random_bool(0.05) { -1 } else { 0 },
        extension: match rng.random_range(0..9) {
            8 => Some(Box::new(Extension::Recover(Recover { nonce: 1, state: RecoverState::Requesting }))),
            0 => None,
            1 => Some(Box::new(Extension::LeaseQueries(vec![LeaseQuery {
                token,
                id: LeaseId(1),
                op: LeaseOp::Shorten { stream: rng.random(), remaining_ms: rng.random(), silent: None },
                waited_ms: u64::MAX,
            }]))),
            2 => Some(Box::new(Extension::LeaseResponses(vec![LeaseQueryResponse { token, lease: Some(lease) }]))),
            _ => Some(Box::new(Extension::Forward(Forward { boot: number(rng), number: number(rng) }))),
        },
        ..message(
            kind,
            if rng.random_bool(0.95) { rng.random_range(1..4) } else { rng.random_range(0..9) },
            if rng.random_bool(0.99) { to } else { 9 },
            term,
        )
    }
}

#[test]
fn random_messages_do_not_panic() {
    let (mut accepted, mut rejected) = (0, 0);
    for seed in 0..60 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut group = if seed % 6 == 0 { Group::new(1, seed) } else { Group::with_leader() };
        let to = if seed % 6 == 0 { 1 } else { rng.random_range(1..=3) };
        if seed % 6 == 0 {
            group.start(1);
        }
        for _ in 0..800 {
            match rng.random_range(0..20) {
                0 => drop(group.tick(to, 30)),
                1 => drop(group.propose(to, &["mine"])),
                2 => drop(group.drive(to, vec![Input::Read(vec![RequestToken(1 << 8)])])),
                3 => {
                    let (member, last) = (MemberId(rng.random_range(0..5)), LogIndex(number(&mut rng) >> 2));
                    group.drive(
                        to,
                        vec![
                            Input::PeerOffers { member, last },
                            Input::Unreachable(member),
                            Input::ConnectionRefused(member),
                            Input::StepDown,
                        ],
                    );
                }
                _ if accepts_at(&mut group, to, random_message(&mut rng, to)) => accepted += 1,
                _ => rejected += 1,
            }
            group.now_ms += 10;
            group.network.clear();
        }
    }
    assert!(accepted > 10_000 && rejected > 5_000, "{accepted} accepted, {rejected} rejected");
}
