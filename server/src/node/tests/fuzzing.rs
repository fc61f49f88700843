//! Fuzzes a member with invalid peer messages, like `crafted` but decoded from wire bytes.

use conclave_proto::conclave::peer::v1 as pb;
use prost::Message as _;

use super::group::Group;
use crate::{node::Input, peer::message_in};

/// The first byte selects the receiving member. Messages follow, each with a two-byte length prefix.
pub(crate) fn messages(input: &[u8]) {
    let Some((&who, mut rest)) = input.split_first() else { return };
    let (mut group, me) = (Group::led(), 1 + u64::from(who % 3));
    while let Some((length, after)) = rest.split_first_chunk() {
        let (message, after) = after.split_at(after.len().min(usize::from(u16::from_le_bytes(*length))));
        rest = after;
        let Some(message) = pb::Message::decode(message).ok().and_then(message_in) else { continue };
        group.drive(me, vec![Input::Message(message)]);
        group.persist(me, usize::MAX);
        group.apply(me, usize::MAX);
        group.now_ms += 10;
        group.network.clear();
    }
    group.tick(me, 30);
    group.propose(me, &["mine"]);
}
