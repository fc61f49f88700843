//! Fuzzes apply with arbitrary entries. An entry that crashes one member crashes all, because they share the log.
//!
//! Members group entries into batches differently, so the same entries are applied in three ways, which must agree.

use conclave_storage::{
    engine::Engine,
    types::{LogIndex, MemberId, Term},
};
use conclave_wire::{conclave::raft::v1::command::Kind, etcdserverpb as pb};

use super::{
    Committed, MAX_TXN_DEPTH, Recipients, State, changes_membership, check_delete_range, check_nesting, check_put,
    check_txn, decode_entry, hash, writer::Limits,
};
use crate::members::{Configuration, Joined, Member};

const TERM: Term = Term(1);

/// `input` holds entries with two-byte length prefixes.
pub fn commands(mut input: &[u8]) {
    let mut entries = Vec::new();
    while let Some((length, rest)) = input.split_first_chunk() {
        let (bytes, rest) = rest.split_at(rest.len().min(usize::from(u16::from_le_bytes(*length))));
        input = rest;
        if let Ok(entry) = decode_entry(bytes.to_vec().into())
            && let Some(kind) = entry.command.as_ref().and_then(|command| command.kind.as_ref())
            && can_be_proposed(kind)
        {
            let index = LogIndex(entries.len() as u64 + 1);
            entries.push(Committed { index, term: TERM, membership: changes_membership(kind), entry: Some(entry) });
        }
    }

    // The reference run applies each entry alone. A member stops at an entry that it cannot apply, so the other runs
    // get only the entries before that one.
    let mut one_by_one = fresh(Limits::default());
    let applied = entries.iter().map_while(|entry| one_by_one.apply(vec![entry.clone()]).ok()).flatten();
    let expected: Vec<_> = applied.map(|done| (done.reply, done.revision)).collect();
    entries.truncate(expected.len());

    // A member that builds no responses and writes each operation separately reaches the same state.
    let mut follower = fresh(Limits { batch_bytes: 1, events_bytes: 1, ..Limits::default() });
    follower.set_recipients(Recipients::None);
    follower.apply(entries.clone()).expect("each was applied before");
    assert_eq!(hash(&follower.published()), hash(&one_by_one.published()));

    // A member that applies all entries in one call gives the same responses and reaches the same state.
    let mut at_once = fresh(Limits::default());
    let all = at_once.apply(entries).expect("each was applied before");
    assert_eq!(all.into_iter().map(|done| (done.reply, done.revision)).collect::<Vec<_>>(), expected);
    assert_eq!(hash(&at_once.published()), hash(&one_by_one.published()));

    // A restart finds the same applied position in the store.
    let opened = State::open(one_by_one.engine.clone());
    assert_eq!(opened.last_applied, one_by_one.last_applied);
}

/// Creates the state of a new cluster of three voters.
fn fresh(limits: Limits) -> State {
    let mut state = State::open_with(Engine::memory(), limits);
    let member = |id| Member {
        id: MemberId(id),
        name: String::new(),
        peer_urls: vec![format!("http://m{id}:1")],
        client_urls: Vec::new(),
        learner: false,
        read_replica: false,
        joined: Joined::Initial,
    };
    let members = [1, 2, 3].map(member);
    state.bootstrap(&members, Configuration::of_voters(&members.each_ref().map(|member| member.id)).encode().into());
    state
}

/// Whether some member could propose the command, with any flags and in any version.
fn can_be_proposed(kind: &Kind) -> bool {
    // An entry can still be decoded with one more level of nesting than this version proposes, so allow that level.
    let txn = |txn: &pb::TxnRequest| check_txn(txn, usize::MAX).and(check_nesting(txn, usize::MAX, MAX_TXN_DEPTH + 1));
    match kind {
        Kind::Put(put) => check_put(put).is_ok(),
        Kind::DeleteRange(delete) => check_delete_range(delete).is_ok(),
        Kind::Txn(r) => txn(r).is_ok(),
        _ => true,
    }
}
