//! Stores the member records, keyed by ID.
//!
//! An added member *joins* when a data directory claims its ID. The *incarnation* is the random number that identifies
//! that directory.
//!
//! A value starts with a version byte and a byte of flags. With `REMOVED`, nothing follows. Otherwise the name, peer
//! URLs and client URLs follow, and with `JOINED` the incarnation (8 bytes, big-endian). Strings and lists have a
//! varint length prefix.
//!
//! The initial members (version 1) are stored as a count, then each member's ID (8 bytes, big-endian) and peer URLs.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_storage::{
    engine::{self, Batch, Family, Key, MetaKey, Read},
    types::MemberId,
};
use prost::encoding::{decode_varint, encode_varint};

use super::{Joined, Member, Members};

/// First byte of every value.
const VERSION: u8 = 1;

// The flags, in the second byte of a member's value.
const LEARNER: u8 = 1;
const REMOVED: u8 = 2;
/// Added, but not joined yet. An initial member has neither this flag nor `JOINED`.
const UNCLAIMED: u8 = 4;
const JOINED: u8 = 8;
/// Valid only together with `LEARNER`.
const READ_REPLICA: u8 = 16;

/// The ID and peer URLs of an initial member.
pub type BootstrapMember = (MemberId, Vec<String>);

/// The record stored for an ID.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stored {
    Member(Member),
    Removed,
}

pub fn put(batch: &mut Batch, member: &Member) {
    debug_assert!(member.learner || !member.read_replica, "a read replica is a learner");
    batch.put(&Key::Member(member.id), encode(member));
}

/// Marks the ID as permanently removed.
pub fn remove(batch: &mut Batch, id: MemberId) {
    batch.put(&Key::Member(id), Bytes::from_static(&[VERSION, REMOVED]));
}

#[must_use]
pub fn get(read: &impl Read, id: MemberId) -> Option<Member> {
    match read_value(id, &read.get(&Key::Member(id))?) {
        Stored::Member(member) => Some(member),
        Stored::Removed => None,
    }
}

/// Returns whether the ID belongs to a removed member.
#[must_use]
pub fn is_removed(read: &impl Read, id: MemberId) -> bool {
    read.get(&Key::Member(id)).is_some_and(|value| read_value(id, &value) == Stored::Removed)
}

/// All members, by id.
#[must_use]
pub fn all(read: &impl Read) -> Members {
    let mut found = Vec::new();
    walk(read, |_, stored| {
        if let Stored::Member(member) = stored {
            found.push(member);
        }
    });
    found.into()
}

/// Returns the IDs of all removed members.
#[must_use]
pub fn removed(read: &impl Read) -> BTreeSet<MemberId> {
    let mut found = BTreeSet::new();
    walk(read, |id, stored| {
        if stored == Stored::Removed {
            found.insert(id);
        }
    });
    found
}

fn walk(read: &impl Read, mut visit: impl FnMut(MemberId, Stored)) {
    let mut cursor = read.scan(Family::Members, &[], None);
    while cursor.valid() {
        let Ok(Key::Member(id)) = Key::decode(Family::Members, cursor.key()) else {
            engine::fatal("reading the member table", "invalid member ID key")
        };
        visit(id, read_value(id, cursor.value()));
        cursor.next();
    }
}

fn read_value(id: MemberId, value: &[u8]) -> Stored {
    decode(id, value).unwrap_or_else(|| {
        engine::fatal("reading the member table", format!("the value of member {:x} cannot be read", id.0))
    })
}

/// Stores the cluster's initial members.
pub fn put_initial_members(batch: &mut Batch, initial_members: &[BootstrapMember]) {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    encode_varint(initial_members.len() as u64, &mut out);
    for (id, peer_urls) in initial_members {
        out.put_u64(id.0);
        put_list(&mut out, peer_urls);
    }
    batch.put(&Key::Meta(MetaKey::Founders), out.freeze());
}

/// Returns the initial members. Empty if the store never belonged to a cluster.
#[must_use]
pub fn initial_members(read: &impl Read) -> Vec<BootstrapMember> {
    let Some(value) = read.get(&Key::Meta(MetaKey::Founders)) else { return Vec::new() };
    let decoded = decode_initial_members(&value);
    decoded.unwrap_or_else(|| engine::fatal("reading the initial members", "cannot decode the value"))
}

pub(super) fn decode_initial_members(mut value: &[u8]) -> Option<Vec<BootstrapMember>> {
    if value.try_get_u8().ok()? != VERSION {
        return None;
    }
    let len = decode_varint(&mut value).ok()?;
    // As in `take_list`, decoding stops at the end of the value even if the count is corrupt.
    let initial_member = |value: &mut &[u8]| Some((MemberId(value.try_get_u64().ok()?), take_list(value)?));
    let initial_members = (0..len).map(|_| initial_member(&mut value)).collect::<Option<_>>()?;
    value.is_empty().then_some(initial_members)
}

pub(super) fn encode(member: &Member) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    let joined = match member.joined {
        Joined::Initial => 0,
        Joined::Unclaimed => UNCLAIMED,
        Joined::As(_) => JOINED,
    };
    let learner = if member.learner { LEARNER } else { 0 };
    let read_replica = if member.read_replica { READ_REPLICA } else { 0 };
    out.put_u8(joined | learner | read_replica);

    put_string(&mut out, &member.name);
    put_list(&mut out, &member.peer_urls);
    put_list(&mut out, &member.client_urls);
    if let Joined::As(incarnation) = member.joined {
        out.put_u64(incarnation);
    }
    out.freeze()
}

pub(super) fn decode(id: MemberId, mut value: &[u8]) -> Option<Stored> {
    if value.len() < 2 || value.get_u8() != VERSION {
        return None;
    }
    let flags = value.get_u8();
    if flags == REMOVED {
        return value.is_empty().then_some(Stored::Removed);
    }

    let name = take_string(&mut value)?;
    let peer_urls = take_list(&mut value)?;
    let client_urls = take_list(&mut value)?;
    let joined = match flags & !(LEARNER | READ_REPLICA) {
        0 => Joined::Initial,
        UNCLAIMED => Joined::Unclaimed,
        JOINED => Joined::As(value.try_get_u64().ok()?),
        _ => return None,
    };

    let learner = flags & LEARNER != 0;
    let read_replica = flags & READ_REPLICA != 0;
    let is_valid = value.is_empty() && (learner || !read_replica);
    is_valid.then_some(Stored::Member(Member { id, name, peer_urls, client_urls, learner, read_replica, joined }))
}

fn put_list(out: &mut BytesMut, list: &[String]) {
    encode_varint(list.len() as u64, out);
    list.iter().for_each(|url| put_string(out, url));
}

fn put_string(out: &mut BytesMut, text: &str) {
    encode_varint(text.len() as u64, out);
    out.put_slice(text.as_bytes());
}

fn take_string(value: &mut &[u8]) -> Option<String> {
    let len = usize::try_from(decode_varint(value).ok()?).ok()?;
    let (text, rest) = value.split_at_checked(len)?;
    *value = rest;
    String::from_utf8(text.to_vec()).ok()
}

fn take_list(value: &mut &[u8]) -> Option<Vec<String>> {
    let len = decode_varint(value).ok()?;
    // Do not preallocate, since the length may be corrupt. Each string consumes at least a byte, so the value's size
    // bounds the loop.
    (0..len).map(|_| take_string(value)).collect()
}
