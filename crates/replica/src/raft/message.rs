//! Peer messages as plain data. Only [`super::core`] uses raft-rs's own types.

use bytes::Bytes;
use conclave_state::{lease::Expiry, snapshot::SnapshotMeta};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Term};

use super::request::RequestToken;
use crate::log::LogEntry;

/// Version of the peer protocol. An incompatible change must increment it and support both versions for a while.
pub const PEER_PROTOCOL: u32 = 1;

/// The kinds of peer message.
///
/// Raft's own are named as in the Raft paper and thesis. The driver handles the others, which never reach Raft. There
/// is no transfer request, since only the leader starts a transfer (with `TimeoutNow`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    Append,
    AppendResponse,
    RequestVote,
    RequestVoteResponse,
    RequestPreVote,
    RequestPreVoteResponse,
    Heartbeat,
    HeartbeatResponse,
    TimeoutNow,
    ReadIndex,
    ReadIndexResponse,
    /// The paper's InstallSnapshot. It travels with the snapshot, and Raft sees it only once that is staged.
    Snapshot,
    /// Proposals of the sender's clients, for the leader of the message's term and for no other (`forward`).
    Propose,
    /// Returned proposals, which the addressed leader has not accepted and never will.
    ProposeRejected,
    /// Lease queries for the leader of the message's term (`lease::forward`).
    LeaseQuery,
    LeaseQueryResponse,
    /// A member that lost synced data requests the index it must reach (`startup::recovery`). `index` is its applied index, or
    /// 0 if its state is incomplete.
    RecoverRequest,
    RecoverResponse,
    /// The sender has recovered, and its log ends at `index`.
    Recovered,
    /// Requests a checksum of the results of applying a range of entries that ends at `index`. Members compare these
    /// sums to detect that their data has diverged (`compare`).
    CompareRequest,
    CompareResponse,
}

/// One message. Fields that a kind does not use are zero or empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub kind: MessageKind,
    pub to: MemberId,
    pub from: MemberId,
    /// 0 for `ReadIndex`, which any leader may answer.
    pub term: Term,
    /// Term of the entry at `index`. In `ReadIndex`, the sender's term.
    pub log_term: Term,
    pub index: LogIndex,
    /// The entries of `Append`. Also holds, without index and term, the proposals of `Propose` and `ProposeRejected`,
    /// and the context of `ReadIndex` and its response.
    pub entries: Vec<LogEntry>,
    pub commit: LogIndex,
    pub commit_term: Term,
    pub reject: bool,
    pub reject_hint: LogIndex,
    /// The minimum snapshot index, if the follower requests a snapshot.
    pub request_snapshot: LogIndex,
    /// For a heartbeat, the ReadIndex round that it confirms.
    pub context: Bytes,
    /// The election priority of raft-rs, which is unused. A message with any value but 0 is rejected.
    pub priority: i64,
    /// For `Snapshot`, the snapshot's metadata.
    pub snapshot: Option<SnapshotMeta>,
    /// Extension data that Raft does not use.
    pub extension: Option<Box<Extension>>,
}

impl Message {
    /// Clones everything except the entries.
    #[must_use]
    pub fn clone_head(&self) -> Self {
        Self {
            entries: Vec::new(),
            context: self.context.clone(),
            snapshot: self.snapshot.clone(),
            extension: self.extension.clone(),
            ..*self
        }
    }

    /// Creates a message with all other fields zero or empty.
    #[must_use]
    pub fn new(kind: MessageKind, from: MemberId, to: MemberId, term: Term) -> Self {
        Self {
            kind,
            to,
            from,
            term,
            log_term: Term(0),
            index: LogIndex(0),
            entries: Vec::new(),
            commit: LogIndex(0),
            commit_term: Term(0),
            reject: false,
            reject_hint: LogIndex(0),
            request_snapshot: LogIndex(0),
            context: Bytes::new(),
            priority: 0,
            snapshot: None,
            extension: None,
        }
    }

    pub fn with(self, extension: Extension) -> Self {
        Self { extension: Some(Box::new(extension)), ..self }
    }

    /// Returns the ID of a `Propose` or `ProposeRejected`.
    #[must_use]
    pub fn forward(&self) -> Option<Forward> {
        match self.extension.as_deref() {
            Some(Extension::Forward(forward)) => Some(*forward),
            _ => None,
        }
    }

    /// Returns the queries of a `LeaseQuery`.
    #[must_use]
    pub fn lease_queries(&self) -> &[LeaseQuery] {
        match self.extension.as_deref() {
            Some(Extension::LeaseQueries(queries)) => queries,
            _ => &[],
        }
    }

    /// Returns the responses of a `LeaseQueryResponse`.
    #[must_use]
    pub fn lease_responses(&self) -> &[LeaseQueryResponse] {
        match self.extension.as_deref() {
            Some(Extension::LeaseResponses(responses)) => responses,
            _ => &[],
        }
    }

    /// Returns the payload of a `RecoverRequest` or `RecoverResponse`.
    #[must_use]
    pub fn recover(&self) -> Option<Recover> {
        match self.extension.as_deref() {
            Some(Extension::Recover(recover)) => Some(*recover),
            _ => None,
        }
    }

    /// Returns the range start and sum of a `CompareRequest` or `CompareResponse`.
    pub fn digest_range(&self) -> Option<(LogIndex, Option<u64>)> {
        match self.extension.as_deref() {
            Some(Extension::DigestRange { after, sum }) => Some((*after, *sum)),
            _ => None,
        }
    }

    /// Returns whether this is a follower's response to its leader.
    pub(crate) fn is_response_to_leader(&self) -> bool {
        matches!(self.kind, MessageKind::AppendResponse | MessageKind::HeartbeatResponse)
    }

    /// Returns whether the message acknowledges entries or grants a vote, and so must wait for a pending sync.
    pub(crate) fn is_vote_or_ack(&self) -> bool {
        matches!(self.kind, MessageKind::AppendResponse | MessageKind::RequestVoteResponse)
    }
}

/// A message extension: data for which Raft's messages have no field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extension {
    /// For `Propose` and `ProposeRejected`: the message's ID.
    Forward(Forward),
    /// For `LeaseQuery`: the queries.
    LeaseQueries(Vec<LeaseQuery>),
    /// For `LeaseQueryResponse`: the responses.
    LeaseResponses(Vec<LeaseQueryResponse>),
    /// For `RecoverRequest` and `RecoverResponse`.
    Recover(Recover),
    /// For `CompareRequest` and `CompareResponse`: the range's exclusive start, and the sum if known.
    DigestRange { after: LogIndex, sum: Option<u64> },
    /// For `AppendResponse` and `HeartbeatResponse`: the sender is installing a snapshot.
    Installing,
}

/// The ID and status of a recovery request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recover {
    /// Chosen at random on each boot of the requester, so that responses to earlier boots are ignored.
    pub nonce: u64,
    pub state: RecoverState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoverState {
    Requesting,
    /// The responder is not the leader.
    Follows,
    /// The responder is also recovering.
    Recovers,
    /// The responder leads, but has not confirmed that since the request arrived.
    Confirms,
    /// The responder led when the request arrived, and its log then ended at the message's index.
    Target,
}

/// Identifies a message of forwarded proposals. `number` is unique within one boot, and `boot` orders boots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forward {
    /// Number of times that the proposer has opened its Raft log.
    pub boot: u64,
    pub number: u64,
}

/// A lease query, with the requesting handler's token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseQuery {
    pub token: RequestToken,
    pub id: LeaseId,
    pub op: LeaseOp,
    /// How long a renewal waited for others (`lease::deferred`). Its TTL counts from before that wait.
    pub waited_ms: u64,
}

impl LeaseQuery {
    /// Performs the operation as of the time before the wait.
    pub(crate) fn execute(self, expiry: &mut Expiry, now_ms: u64) {
        // A lease that has expired during the wait must stay expired.
        let is_alive = || expiry.remaining(self.id, now_ms).is_some_and(|(remaining_ms, _)| remaining_ms > 0);
        let waited_ms = if self.waited_ms > 0 && is_alive() { self.waited_ms } else { 0 };
        self.op.execute(expiry, self.id, now_ms.saturating_sub(waited_ms));
    }
}

/// The operation to perform on a lease before reporting its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseOp {
    /// Only asks for the remaining time.
    Nothing,
    /// Renews the lease. `stream` is a session's stream number, or 0 for other leases.
    Renew { stream: u64 },
    /// Shortens a session because its stream broke. `silent` says whether the client fell silent, or else closed its
    /// connection. A member of an earlier version does not tell.
    Shorten { stream: u64, remaining_ms: u64, silent: Option<bool> },
    /// Renews a ZooKeeper session. Their IDs are separate from those of leases.
    RenewZooKeeper,
}

impl LeaseOp {
    #[must_use]
    pub fn renews(self) -> bool {
        matches!(self, Self::Renew { .. } | Self::RenewZooKeeper)
    }

    /// Performs the operation. Safe to repeat.
    pub fn execute(self, expiry: &mut Expiry, id: LeaseId, now_ms: u64) {
        match self {
            Self::Nothing => {}
            Self::Renew { stream } => {
                expiry.renew(id, now_ms);
                expiry.record_stream(id, stream);
            }
            Self::RenewZooKeeper => {
                expiry.renew(id, now_ms);
            }
            Self::Shorten { stream, remaining_ms, silent } => {
                expiry.record_break(id, stream, silent, now_ms);
                expiry.shorten(id, stream, remaining_ms, now_ms);
            }
        }
    }
}

/// The response to the query with the same token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseQueryResponse {
    pub token: RequestToken,
    /// `None` if the lease does not exist or has expired.
    pub lease: Option<LeaseTime>,
}

/// A lease's remaining and granted time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    pub remaining_ms: i64,
    pub granted_ms: i64,
}
