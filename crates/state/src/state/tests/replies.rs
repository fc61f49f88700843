//! Key-values in responses are built only for a local client, within a limit that never affects the state.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{RequestId, command::Kind};
use prost::Message as _;

use super::world::{World, dump, parse, small};
use crate::{
    error::Error,
    state::{Recipients, Reply, read_txn},
};

const VALUE_BYTES: usize = 100_000;
const REQUEST: RequestId = RequestId { member: 1, boot: 1, sequence: 1 };
/// Each returns all three values.
const WRITES: [&str; 5] = [
    "del a..d prev",
    "txn then put x 1 ; get a..d",
    "txn then put a 1 prev ; put b 1 prev ; put c 1 prev",
    "txn if a.version=0 then put x 1 else { then del a prev ; get b..d }",
    "txn then del a..d ; get a..d rev=4",
];

fn member(member: u64, boot: u64, max_bytes: usize) -> World {
    let mut world = World::new(small());
    world.state.set_recipients(Recipients::Local { member: MemberId(member), boot, max_bytes, now_ms: || 0 });
    for key in ["a", "b", "c"] {
        world.run(&format!("put {key} {}", "v".repeat(VALUE_BYTES)));
    }
    world
}

/// The number of values in the response.
fn values(reply: Result<Reply, Error>) -> Result<usize, Error> {
    reply.map(|reply| match reply {
        Reply::Txn(response) => response.encoded_len() / VALUE_BYTES,
        Reply::DeleteRange(response) => response.encoded_len() / VALUE_BYTES,
        other => panic!("{other:?}"),
    })
}

fn send(world: &mut World, line: &str) -> Result<usize, Error> {
    let applied = world.apply_with(parse(line), |header| {
        (header.request_id, header.idempotency_key) = (Some(REQUEST), "key".into());
    });
    values(applied.reply)
}

#[test]
fn only_the_proposer_builds_a_reply() {
    for line in WRITES {
        // The proposer, a follower, the proposer after a restart, and a proposer with a low limit.
        let mut all = [member(1, 1, 1 << 20), member(2, 1, 1 << 20), member(1, 2, 1 << 20), member(1, 1, 250_000)];
        let replies = all.each_mut().map(|world| send(world, line));
        assert_eq!(replies, [Ok(3), Ok(0), Ok(0), Err(Error::AppliedReplyTooLarge)], "{line}");
        assert!(all.iter().all(|world| dump(&world.view().view) == dump(&all[0].view().view)), "{line}");
    }
}

#[test]
fn responses_of_one_batch_share_the_limit() {
    let mut world = member(1, 1, 700_000);
    let entries = [WRITES[1], WRITES[1], WRITES[1], "txn then del x prev"].map(|line| {
        let mut committed = world.committed(parse(line), "", world.term);
        committed.entry.as_mut().and_then(|entry| entry.header.as_mut()).expect("a header").request_id = Some(REQUEST);
        committed
    });
    let applied = world.state.apply(entries.into()).expect("valid entries");
    let replies: Vec<_> = applied.into_iter().map(|one| values(one.reply)).collect();
    assert_eq!(replies, [Ok(3), Ok(3), Err(Error::AppliedReplyTooLarge), Ok(0)]);
    assert_eq!(send(&mut world, WRITES[1]), Ok(3));
}

#[test]
fn slow_ranges_are_abandoned_and_the_writes_are_applied() {
    static CLOCK: AtomicU64 = AtomicU64::new(0);
    let (mut slow, mut fast) = (member(1, 1, 1 << 20), member(1, 1, 1 << 20));
    let now_ms = || CLOCK.fetch_add(2_000, Relaxed);
    slow.state.set_recipients(Recipients::Local { member: MemberId(1), boot: 1, max_bytes: 1 << 20, now_ms });
    let line = "txn then get a ; get b ; get c ; put x 1";
    assert_eq!([send(&mut slow, line), send(&mut fast, line)], [Err(Error::AppliedReplyTooSlow), Ok(3)]);
    assert!(dump(&slow.view().view) == dump(&fast.view().view));
}

#[test]
fn a_read_only_txn_stops_at_the_limit() {
    let world = member(1, 1, 0);
    let Kind::Txn(txn) = parse("txn then get a..d ; get a..d") else { panic!("a transaction") };
    let read = |max_bytes| values(read_txn(&world.state.published(), &world.view(), &txn, max_bytes).map(Reply::Txn));
    assert_eq!([read(610_000), read(600_000)], [Ok(6), Err(Error::TxnReplyTooLarge)]);
}
