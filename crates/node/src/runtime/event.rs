//! The input of the Raft stage. Handles, peer connections and the other stages all push to its one queue.

use conclave_replica::{
    lease::pending_queries::AddressedResponse,
    log::{LogEntry, Persisted},
    raft::{
        call::Proposal,
        core::Fetch,
        message::{LeaseQuery, Message},
        request::RequestToken,
    },
};
use conclave_state::{error::Error, snapshot::SnapshotMeta, state::Reconfigured};
use conclave_storage::types::{LogIndex, MemberId, Term};
use conclave_wire::conclave::raft::v1::LeaseExpire;
use tokio::sync::oneshot;

/// Maximum queued peer messages. Further ones are dropped, and Raft resends them. With 1 MiB messages, the peers'
/// windows limit the queue well before this.
pub(crate) const MAX_MESSAGES: usize = 4_096;

/// An event that wakes the Raft stage. Most become an `Input` of the driver, the state machine that wraps Raft.
#[derive(Debug)]
pub(crate) enum Event {
    /// Writes from this member's clients.
    Propose(Vec<Proposal>),
    /// These expensive writes have an outcome, so the writes that wait behind them may be proposed (`raft::turns`).
    TurnsEnded(Vec<RequestToken>),
    /// Requests that wait for a linearizable read.
    Read(Vec<RequestToken>),
    /// The log stage has synced a batch.
    Persisted(Persisted),
    /// A message from a peer.
    Message(Message),
    /// Requests from this member's clients to renew or inspect leases.
    LeaseQueries(Vec<LeaseQuery>),
    /// This leader's answers to lease queries.
    LeaseResponses(Vec<AddressedResponse>),
    /// Leases were revoked, and more have expired.
    MoreLeasesExpired,
    /// The applied index has advanced while the driver waited for that.
    Applied,
    /// The disk has space to delete the keys of these leases, which expired in that term.
    ExpiryAdmitted(Term, LeaseExpire),
    /// Requests a leadership transfer. The channel reports whether it started.
    TransferLeader(MemberId, oneshot::Sender<Result<(), Error>>),
    /// Requests a leadership transfer to the best voter.
    StepDown,
    /// Recent messages to the member may be lost.
    Unreachable(MemberId),
    /// Nothing listens at the member's address, so its process has probably exited.
    ConnectionRefused(MemberId),
    /// A peer's connection delivers data again after a stall, so its next messages may be old.
    ConnectionResumed,
    /// Proposals for the leader that never left this member, and so are safe to retry.
    Unsent(Message),
    /// The snapshot that this message describes has arrived, and is complete on disk.
    SnapshotStaged(Message),
    /// A snapshot was opened for a follower, and Raft may now send it.
    SnapshotOffered { to: MemberId, snapshot: SnapshotMeta },
    /// A snapshot transfer has succeeded or failed.
    SnapshotSent { to: MemberId, ok: bool },
    /// A peer reported the last index of its log in the handshake.
    PeerOffers { member: MemberId, last: LogIndex },
    /// Old entries were read from disk for a lagging follower.
    Fetched { fetch: Fetch, entries: Vec<LogEntry> },
    /// The apply stage has accepted or rejected the membership change at `index`.
    Reconfigured { index: LogIndex, effect: Reconfigured },
}
