//! Different requests, users and feature levels under one idempotency key.

use bytes::Bytes;
use conclave_wire::conclave::raft::v1::{Caller, Command, command::Kind};
use prost::Message as _;

use super::world::{World, parse, small};
use crate::{
    error::Error,
    state::{idempotency::checksum, lease_id_for},
};

/// Replaces the last four bytes of a command by the CRC of the others. All such commands have the same CRC.
fn colliding(line: &str) -> Kind {
    let mut bytes = Command { kind: Some(parse(line)) }.encode_to_vec();
    bytes.truncate(bytes.len() - 4);
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    let command = Command::decode(Bytes::from(bytes)).expect("only a key or a value changed");
    assert_eq!(checksum(&command), 0x4867_4bc7);
    command.kind.expect("a command")
}

fn caller(user: &str) -> Caller {
    Caller { user: user.to_owned(), auth_revision: 1 }
}

/// Returns the revision in the response.
fn send(world: &mut World, kind: Kind, level: u32, user: Option<&str>) -> Result<i64, Error> {
    let applied = world.apply_with(kind, |header| {
        (header.idempotency_key, header.required_level, header.caller) = ("key".into(), level, user.map(caller));
    });
    applied.reply.map(|_| applied.revision.0)
}

fn assert_each_rejects_the_others(lines: &[&str], level: u32) {
    for first in lines {
        let mut world = World::new(small());
        let revision = send(&mut world, colliding(first), level, None);
        assert!(revision.is_ok());
        for second in lines {
            let expected = if first == second { revision } else { Err(Error::IdempotencyKeyReused) };
            assert_eq!(send(&mut world, colliding(second), level, None), expected, "{first:.40}, {second:.40}");
        }
    }
}

#[test]
fn colliding_requests_are_refused() {
    assert_each_rejects_the_others(&["put a ____", "put b ____", "del a____", "txn then put a ____"], 2);
}

#[test]
fn collisions_in_logs_of_level_1_do_not_panic() {
    let shapes =
        ["put a ____", "del a____", "txn then put a ____", "txn then del a____", "txn then { then del a____ }"];
    assert_each_rejects_the_others(&shapes, 1);
    let too_long_to_remember = format!("txn then {}del a____", "del a ; ".repeat(5_000));
    assert_each_rejects_the_others(&[&too_long_to_remember, "put a ____", "del a____"], 1);
}

#[test]
fn a_retry_is_recognised_across_an_upgrade() {
    for levels in [[1, 2], [2, 1]] {
        let mut world = World::new(small());
        assert_eq!(levels.map(|level| send(&mut world, parse("put a 1"), level, Some("ann"))), [Ok(2), Ok(2)]);
    }
}

#[test]
fn each_user_has_separate_keys() {
    let mut world = World::new(small());
    world.run("level 2");
    for level in [2, 2, 1] {
        assert_eq!(send(&mut world, parse("put a 1"), level, Some("ann")), Ok(2));
        assert_eq!(send(&mut world, parse("put a 1"), level, Some("bob")), Ok(3));
        assert_eq!(send(&mut world, parse("put a 2"), level, Some("bob")), Err(Error::IdempotencyKeyReused));
    }
    assert_eq!(send(&mut world, parse("put a 1"), 2, None), Ok(2), "a retry after authentication was turned off");
}

#[test]
fn lease_ids_differ_by_user_and_key() {
    let ids =
        [("a", "bc"), ("ab", "c"), ("a", "c")].map(|(user, key)| lease_id_for(Some(&caller(user)), key.as_bytes()).0);
    assert!(ids.iter().all(|id| *id > 0) && ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2], "{ids:?}");
}
