//! The messages of the peer handshake, and the check of a peer's identity.
//!
//! The dialing member sends a [`hello`], and its peer sends a [`reply`]. Each end then checks the other with
//! [`validate`]. These functions keep no state: `admission::Gate` calls them with the membership and the records on
//! disk.

use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_storage::types::{ClusterId, LogIndex, MemberId};
use conclave_wire::conclave::peer::v1 as pb;

/// The lowest feature level that a peer's program must support, which is that of 0.7.0. The level that its cluster has
/// agreed on, and the one that the store lists for it, may be lower.
pub const OLDEST_PEER_LEVEL: u32 = 6;

/// The type of traffic on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Votes, heartbeats, acknowledgements and reads.
    Control,
    /// Replicated entries and forwarded proposals.
    Append,
    Snapshot,
    /// A new member's join request.
    Join,
}

/// The local member's identity. `incarnation` is the random ID of its data directory, and `level` its feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalIdentity {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub incarnation: u64,
    pub level: u32,
}

/// The peer's claimed identity, from a hello or a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub protocol: u32,
    pub cluster: ClusterId,
    pub member: MemberId,
    pub incarnation: u64,
    /// The intended recipient.
    pub to: MemberId,
    pub level: u32,
    /// The end of the peer's log.
    pub last: LogIndex,
}

/// Why a peer is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rejection {
    /// The protocol versions differ, or one end is too old for the other.
    Protocol,
    Cluster,
    /// The peer meant to reach a different member.
    Addressee,
    /// The peer claims the local member's ID.
    SameId,
    UnknownMember,
    /// The peer's incarnation differs from the recorded one: its data directory was replaced.
    Incarnation,
    Malformed,
    /// The peer was removed. Member IDs are never reused.
    Removed,
    /// The cluster was created twice with the same ID, and the peer belongs to the other one. `admission` detects this.
    History,
    /// The peer did not prove that it is the member that it names. `guard` decides this.
    Unproven,
}

/// The peer's membership status, as known locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// The peer counts as a current member.
    Current,
    /// The peer was removed.
    Removed,
    /// The peer is unknown, but may have been added recently.
    Unknown,
}

impl Rejection {
    /// Each rejection, and its code on the wire.
    pub const ALL: [(Self, pb::Refusal); 10] = [
        (Self::Protocol, pb::Refusal::Protocol),
        (Self::Cluster, pb::Refusal::Cluster),
        (Self::Addressee, pb::Refusal::Addressee),
        (Self::SameId, pb::Refusal::Self_),
        (Self::UnknownMember, pb::Refusal::Stranger),
        (Self::Incarnation, pb::Refusal::Incarnation),
        (Self::Malformed, pb::Refusal::Malformed),
        (Self::Removed, pb::Refusal::Removed),
        (Self::History, pb::Refusal::History),
        (Self::Unproven, pb::Refusal::Unproven),
    ];

    /// Describes the rejection for the log.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Protocol => {
                "the releases of the two members are too far apart. A rolling upgrade starts from the previous release. \
                 From an older one, take a backup, stop all members, and start them all with the new program"
            }
            Self::Cluster => "it belongs to another cluster",
            Self::Addressee => "the address belongs to a different member",
            Self::SameId => "both ends have the same member ID",
            Self::UnknownMember => "not a known member of the cluster",
            Self::Incarnation => "its data directory was emptied or replaced",
            Self::Malformed => "invalid handshake",
            Self::History => "the cluster was created twice, and the two members have different histories",
            Self::Removed => "it was removed from the cluster",
            Self::Unproven => {
                "authentication is on, and the caller is not in the member list or could not be reached at its peer URL. \
                 If the refusing member has missed a change of members or addresses, restart it with the current \
                 members in --initial-cluster or --join"
            }
        }
    }
}

/// Checks that this member can work with a peer's program, given the protocol and feature level that the peer states.
/// A level of 0 is not stated.
///
/// # Errors
/// Returns [`Rejection::Protocol`] if it cannot.
pub fn check_program(protocol: u32, level: u32) -> Result<(), Rejection> {
    let is_too_old = (1..OLDEST_PEER_LEVEL).contains(&level);
    if protocol != PROTOCOL || is_too_old { Err(Rejection::Protocol) } else { Ok(()) }
}

/// Validates the peer. `known` is its recorded incarnation, if any.
///
/// The most informative checks come first: a different protocol makes the other fields meaningless, and a different
/// cluster explains an unknown member ID.
///
/// # Errors
/// Returns the reason for rejection.
pub fn validate(
    local: &LocalIdentity,
    other: &PeerIdentity,
    membership: Membership,
    known: Option<u64>,
) -> Result<(), Rejection> {
    check_program(other.protocol, other.level)?;
    if other.cluster != local.cluster {
        return Err(Rejection::Cluster);
    }
    if other.to != local.member {
        return Err(Rejection::Addressee);
    }
    if other.member == local.member {
        return Err(Rejection::SameId);
    }
    match membership {
        Membership::Current => {}
        Membership::Removed => return Err(Rejection::Removed),
        Membership::Unknown => return Err(Rejection::UnknownMember),
    }
    // 0 means that the field was omitted. Real incarnations are drawn from 2^64 values.
    if other.incarnation == 0 || other.level == 0 {
        return Err(Rejection::Malformed);
    }
    match known {
        Some(known) if known != other.incarnation => Err(Rejection::Incarnation),
        _ => Ok(()),
    }
}

/// Builds this member's hello. `last` is the end of its log.
pub fn hello(
    local: &LocalIdentity,
    to: MemberId,
    purpose: Purpose,
    last: LogIndex,
    peer_urls: Vec<String>,
) -> pb::Hello {
    pb::Hello {
        protocol: PROTOCOL,
        cluster: local.cluster.0,
        member: local.member.0,
        incarnation: local.incarnation,
        to: to.0,
        level: local.level,
        purpose: match purpose {
            Purpose::Control => pb::Purpose::Control,
            Purpose::Append => pb::Purpose::Append,
            Purpose::Snapshot => pb::Purpose::Archive,
            Purpose::Join => pb::Purpose::Join,
        }
        .into(),
        last_index: last.0,
        peer_urls,
        ..pb::Hello::default()
    }
}

/// Parses a hello. The purpose is `None` if it is unknown, or a challenge, which admits nobody.
pub fn read_hello(hello: &pb::Hello) -> (PeerIdentity, Option<Purpose>) {
    let purpose = match hello.purpose() {
        pb::Purpose::Unspecified | pb::Purpose::Challenge => None,
        pb::Purpose::Control => Some(Purpose::Control),
        pb::Purpose::Append => Some(Purpose::Append),
        pb::Purpose::Archive => Some(Purpose::Snapshot),
        pb::Purpose::Join => Some(Purpose::Join),
    };
    let peer = PeerIdentity {
        protocol: hello.protocol,
        cluster: ClusterId(hello.cluster),
        member: MemberId(hello.member),
        incarnation: hello.incarnation,
        to: MemberId(hello.to),
        level: hello.level,
        last: LogIndex(hello.last_index),
    };
    (peer, purpose)
}

/// Builds this member's reply. `known` is the peer's recorded incarnation.
pub fn reply(
    local: &LocalIdentity,
    last: LogIndex,
    decision: Result<(), Rejection>,
    known: Option<u64>,
) -> pb::HelloReply {
    let refusal = match decision {
        Ok(()) => pb::Refusal::None,
        Err(rejection) => {
            let row = Rejection::ALL.into_iter().find(|(listed, _)| *listed == rejection);
            let (_, refusal) = row.expect("the table has every rejection reason");
            refusal
        }
    };
    pb::HelloReply {
        protocol: PROTOCOL,
        cluster: local.cluster.0,
        member: local.member.0,
        incarnation: local.incarnation,
        level: local.level,
        last_index: last.0,
        refusal: refusal.into(),
        known_incarnation: known.unwrap_or(0),
        ..pb::HelloReply::default()
    }
}

/// Parses a reply into the peer's identity and its reason for rejecting this member, if any.
pub fn read_reply(reply: &pb::HelloReply, local_id: MemberId) -> (PeerIdentity, Option<Rejection>) {
    let rejected = match reply.refusal() {
        // `refusal()` also returns `None` for an unknown code from a later version. Only a raw 0 means accepted.
        pb::Refusal::None if reply.refusal == 0 => None,
        refusal => match Rejection::ALL.into_iter().find(|(_, listed)| *listed == refusal) {
            Some((rejection, _)) => Some(rejection),
            None => Some(Rejection::Malformed),
        },
    };
    let peer = PeerIdentity {
        protocol: reply.protocol,
        cluster: ClusterId(reply.cluster),
        member: MemberId(reply.member),
        incarnation: reply.incarnation,
        to: local_id,
        level: reply.level,
        last: LogIndex(reply.last_index),
    };
    (peer, rejected)
}
