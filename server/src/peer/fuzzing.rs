//! Fuzzes the hellos and frames of peer connections.
//!
//! A *hello* is the first message of the peer handshake.

use bytes::{Bytes, BytesMut};
use conclave_node::peers::handshake::{self, LocalIdentity, Membership};
use conclave_replica::{raft::driver::Input, tests::group::Group};
use conclave_storage::types::{ClusterId, MemberId};
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use prost::Message as _;

use super::{
    convert::{
        message_from_proto, message_to_proto, snapshot_part_from_proto, snapshot_part_to_proto,
        snapshot_response_from_proto, snapshot_response_to_proto,
    },
    wire::{self, Reader},
};

/// Feeds `input` to the frame reader.
///
/// The input is a series of payloads, each with a two-byte length prefix. Each gets a valid frame header, because the
/// fuzzer would rarely guess a checksum. The remaining bytes are appended as they are, to test invalid headers.
pub(crate) fn frames(mut input: &[u8]) {
    let mut stream = BytesMut::new();
    while let Some((length, rest)) = input.split_first_chunk()
        && let Some((payload, rest)) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))
    {
        validate_handshake(payload);
        stream.extend_from_slice(&u32::from(u16::from_le_bytes(*length)).to_le_bytes());
        stream.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        stream.extend_from_slice(payload);
        input = rest;
    }
    stream.extend_from_slice(input);
    let mut reader = Reader::with_buffered(tokio::io::empty(), stream);
    while let Ok(Some(frame)) = reader.ready_frame() {
        assert_round_trip(frame);
    }
}

/// Checks that a decoded frame survives a round trip.
fn assert_round_trip(frame: frame::Kind) {
    match frame {
        frame::Kind::Messages(messages) => {
            for message in messages.messages.into_iter().filter_map(message_from_proto) {
                let mut sent = BytesMut::new();
                wire::put_kind(
                    &mut sent,
                    frame::Kind::Messages(pb::Messages { messages: vec![message_to_proto(message.clone())] }),
                );
                let mut reader = Reader::with_buffered(tokio::io::empty(), sent);
                let Ok(Some(frame::Kind::Messages(mut again))) = reader.ready_frame() else {
                    panic!("{message:?} cannot be read")
                };
                assert_eq!(again.messages.pop().and_then(message_from_proto), Some(message));
            }
        }
        frame::Kind::ArchiveAnswer(response) => {
            if let Some(response) = snapshot_response_from_proto(&response) {
                let frame::Kind::ArchiveAnswer(again) = snapshot_response_to_proto(response) else {
                    panic!("{response:?}")
                };
                assert_eq!(snapshot_response_from_proto(&again), Some(response));
            }
        }
        other => {
            if let Some(part) = snapshot_part_from_proto(other) {
                assert_eq!(snapshot_part_from_proto(snapshot_part_to_proto(part.clone())), Some(part));
            }
        }
    }
}

/// Validates the payload both as a hello and as a reply.
fn validate_handshake(payload: &[u8]) {
    let local_id = LocalIdentity { cluster: ClusterId(1), member: MemberId(2), incarnation: 3, level: 1 };
    let payload = Bytes::copy_from_slice(payload);
    let hello = pb::Hello::decode(payload.clone()).map(|hello| handshake::read_hello(&hello).0);
    let reply = pb::HelloReply::decode(payload).map(|reply| handshake::read_reply(&reply, local_id.member).0);
    // A peer may be accepted only if it is of this cluster, and has the data directory that this member knows it by.
    let known_incarnation = 4;
    for peer in [hello, reply].into_iter().flatten() {
        let decision = handshake::validate(&local_id, &peer, Membership::Current, Some(known_incarnation));
        assert!(decision.is_err() || (peer.cluster, peer.incarnation) == (local_id.cluster, known_incarnation));

        let response = handshake::reply(&local_id, peer.last, decision, Some(known_incarnation));
        let (_, rejection) = handshake::read_reply(&response, peer.member);
        assert_eq!(rejection, decision.err());
    }
}

/// Sends arbitrary Raft messages to one member of an in-memory cluster of three. The member must not panic, neither
/// then nor when it ticks and proposes afterwards.
///
/// The first byte selects the receiving member. Messages follow, each with a two-byte length prefix.
pub(crate) fn messages(input: &[u8]) {
    let Some((&member, mut rest)) = input.split_first() else { return };
    let mut group = Group::with_leader();
    let local = 1 + u64::from(member % 3);
    while let Some((length, after)) = rest.split_first_chunk() {
        let (message, after) = after.split_at(after.len().min(usize::from(u16::from_le_bytes(*length))));
        rest = after;
        let Some(message) = pb::Message::decode(message).ok().and_then(message_from_proto) else { continue };
        group.drive(local, vec![Input::Message(message)]);
        group.persist(local, usize::MAX);
        group.apply(local, usize::MAX);
        group.now_ms += 10;
        group.network.clear();
    }
    group.tick(local, 30);
    group.propose(local, &["mine"]);
}
