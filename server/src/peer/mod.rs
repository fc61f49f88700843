//! Connections between members: sockets, handshakes, frames and admission.
//!
//! Every message passed to Raft is intact and comes from the member that it names. Heartbeats never wait behind bulk
//! data. A member whose disk was wiped is detected before it can vote twice. Delivery is not guaranteed: Raft resends.
//!
//! A member's *incarnation* is a random number that identifies its data directory, so a wiped disk has a new one. The
//! *outbox* for a peer has two queues, called *lanes*: one for urgent messages such as heartbeats, and one for log
//! entries.
//!
//! The *hello* is the first message of a handshake. It names the connection's *purpose*: one of the lanes, a
//! snapshot, a request to join, or a challenge.
//!
//! # Invariants
//!
//! - *Every peer is validated.* Both ends call the pure function `handshake::validate` before reading any frame
//!   (`tests::handshake` covers every mismatch).
//! - *With authentication, only members are admitted.* A caller without a peer certificate must be confirmed at its
//!   address in the member list before it can affect a member that has served (`node::peers::guard`; `tests::guard`).
//! - *A peer is recorded before it is admitted.* Its incarnation is on disk before the first frame is read or sent.
//!   Only [`Gate`] creates an [`Admitted`], after the sync (test `an_incarnation_is_persisted_before_admission`).
//! - *A first start checks with the initial members.* Raft starts in a new data directory only after enough of them
//!   have recorded it, and none has objected ([`Gate::try_start`]; process test `a_wiped_data_directory_is_rejected`).
//!   See `docs/internals/peer-protocol.md` for the argument.
//! - *A removed member stays out*, even if it missed its removal. The reply to its hello notifies it, and it exits
//!   (process test `a_removed_member_cannot_rejoin`).
//! - *A lagging member can catch up from members that it does not know yet.* They advertise their addresses, and are
//!   admitted and dialed until the table lists them (`an_unknown_member_needs_an_address_to_be_admitted`). With
//!   authentication, a known member or this member's flags must list them first (`seeds`).
//! - *Invalid input closes the connection and never panics.* Length and checksum are checked before decoding, and each
//!   message's sender must be the admitted peer (`tests::frames`, random and crafted bytes).
//! - *All resources are bounded*: connections by [`MAX_UNAUTHENTICATED`] plus one per member and purpose, frames by
//!   [`MAX_FRAME`], queues by the lanes of `Transport`, and idle time by [`Timing`].
//! - *Other work cannot starve peer traffic.* It has its own thread and runtime, and TLS handshakes run on another
//!   ([`listener`]; process test `a_handshake_flood_does_not_disturb_replication`).
//!
//! # The path of a message
//!
//! 1. The Raft or log thread queues it in a lane of the recipient's outbox (`Transport`).
//! 2. The lane's task (`dial`) encodes the queued messages into frames of about [`BATCH_BYTES`] and writes them in one
//!    call.
//! 3. The receiving task (`accept`) checks and decodes frames in place, so that entries share the read buffer. It
//!    passes all messages of one read to the Raft thread with one wakeup.
//!
//! # Connection lifecycle
//!
//! A member dials each peer once per lane, and sends messages only on connections that it dialed. After the handshake,
//! pings check both directions, and either end closes a connection that is idle for too long. Queued messages are then
//! dropped, and Raft is notified that the member is unreachable. The dialer retries with exponential backoff of up to a
//! second, or immediately when the peer connects to this member.
//!
//! Dialing follows the replicated membership table (`MemberList`): added members are dialed, and the connections of
//! removed members are closed.
//!
//! Each snapshot transfer has its own connection, which `snapshot` connects to a `node` pipe.
//!
//! # Out of scope
//!
//! `node` interprets messages. `tls` checks certificates; a peer that passes is still validated here. Connections that
//! do not start with the magic byte go to the HTTP server.
//!
//! References: etcd's `server/etcdserver/api/rafthttp` for the behavior that operators expect; RFC 1122 4.2.3.6 for why
//! TCP keepalive is not enough.

mod convert;
mod count;
mod socket;
mod stream;
mod wire;

mod challenge;
mod dial;
mod join;
mod pages;
mod seeds;
mod snapshot;

mod accept;
pub mod announcement;
mod listener;
mod start;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use self::{
    convert::{message_from_proto, message_to_proto},
    join::{request_join, request_join_with_proof},
    pages::PeerPages,
    socket::connect,
    start::{HttpConnection, Peers, PeersConfig, Timing},
    wire::{MAX_FRAME, WireError},
};

/// Maximum inbound connections that are not yet admitted. Admitted ones are limited to one per member and purpose.
const MAX_UNAUTHENTICATED: usize = 256;
/// Maximum bytes per write, unless a single message is larger. Enough to saturate a fast network without timing out on
/// a slow one.
const BATCH_BYTES: usize = 256 << 10;
