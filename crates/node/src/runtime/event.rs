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
use conclave_storage::types::{LogIndex, MemberId};
use tokio::sync::oneshot;

/// Maximum queued peer messages. Further ones are dropped, and Raft resends them. With 1 MiB messages, the peers'
/// windows limit the queue well before this.
pub(crate) const MAX_MESSAGES: usize = 4_096;

/// An event that wakes the Raft stage. A variant without a comment becomes the driver's `Input` of the same name.
#[derive(Debug)]
pub(crate) enum Event {
    Propose(Vec<Proposal>),
    /// These expensive writes have an outcome.
    TurnsEnded(Vec<RequestToken>),
    Read(Vec<RequestToken>),
    Persisted(Persisted),
    Message(Message),
    LeaseQueries(Vec<LeaseQuery>),
    LeaseResponses(Vec<AddressedResponse>),
    /// Leases were revoked, and more have expired.
    MoreLeasesExpired,
    /// Requests a leadership transfer. The channel reports whether it started.
    TransferLeader(MemberId, oneshot::Sender<Result<(), Error>>),
    StepDown,
    Unreachable(MemberId),
    ConnectionRefused(MemberId),
    Unsent(Message),
    SnapshotStaged(Message),
    SnapshotOffered {
        to: MemberId,
        snapshot: SnapshotMeta,
    },
    SnapshotSent {
        to: MemberId,
        ok: bool,
    },
    PeerOffers {
        member: MemberId,
        last: LogIndex,
    },
    Fetched {
        fetch: Fetch,
        entries: Vec<LogEntry>,
    },
    Reconfigured {
        index: LogIndex,
        effect: Reconfigured,
    },
}
