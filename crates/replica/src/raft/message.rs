//! Peer messages as plain data. Only [`super::core`] uses raft-rs's own types.

use bytes::Bytes;
use conclave_state::{lease::Expiry, snapshot::ArchiveMeta};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Term};

use super::request::Ticket;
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
    ProposeRefused,
    /// Lease queries for the leader of the message's term (`asks`).
    LeaseAsk,
    LeaseAnswer,
    /// A member that lost synced data requests the index it must reach (`recovering`). `index` is its applied index, or
    /// 0 if its state is incomplete.
    RecoverAsk,
    RecoverAnswer,
    /// The sender has recovered, and its log ends at `index`.
    Recovered,
    /// Requests the digest sum for a range of entries that ends at `index` (`compare`).
    CompareAsk,
    CompareAnswer,
}

/// One message. Fields that a kind does not use are zero or empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub kind: MessageKind,
    pub to: MemberId,
    pub from: MemberId,
    /// 0 for `ReadIndex`, which any leader may answer.
    pub term: Term,
    /// Term of the entry at `index`.
    pub log_term: Term,
    pub index: LogIndex,
    /// The entries of `Append`. Also holds, without index and term, the proposals of `Propose` and `ProposeRefused`,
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
    pub priority: i64,
    /// For `Snapshot`, the snapshot's metadata.
    pub archive: Option<ArchiveMeta>,
    /// Extension data that Raft does not use.
    pub aside: Option<Box<Aside>>,
}

impl Message {
    /// Clones everything except the entries.
    #[must_use]
    pub fn clone_head(&self) -> Self {
        let (entries, context, archive) = (Vec::new(), self.context.clone(), self.archive.clone());
        Self { entries, context, archive, aside: self.aside.clone(), ..*self }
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
            archive: None,
            aside: None,
        }
    }

    pub fn with(self, aside: Aside) -> Self {
        Self { aside: Some(Box::new(aside)), ..self }
    }

    /// Returns the ID of a `Propose` or `ProposeRefused`.
    #[must_use]
    pub fn forward(&self) -> Option<Forward> {
        match self.aside.as_deref() {
            Some(Aside::Forward(forward)) => Some(*forward),
            _ => None,
        }
    }

    /// Returns the queries of a `LeaseAsk`.
    #[must_use]
    pub fn asks(&self) -> &[LeaseAsk] {
        match self.aside.as_deref() {
            Some(Aside::Asks(asks)) => asks,
            _ => &[],
        }
    }

    /// Returns the responses of a `LeaseAnswer`.
    #[must_use]
    pub fn answers(&self) -> &[LeaseAnswer] {
        match self.aside.as_deref() {
            Some(Aside::Answers(answers)) => answers,
            _ => &[],
        }
    }

    /// Returns the payload of a `RecoverAsk` or `RecoverAnswer`.
    #[must_use]
    pub fn recover(&self) -> Option<Recover> {
        match self.aside.as_deref() {
            Some(Aside::Recover(recover)) => Some(*recover),
            _ => None,
        }
    }

    /// Returns the range start and sum of a `CompareAsk` or `CompareAnswer`.
    pub fn stretch(&self) -> Option<(LogIndex, Option<u64>)> {
        match self.aside.as_deref() {
            Some(Aside::Stretch { after, sum }) => Some((*after, *sum)),
            _ => None,
        }
    }

    /// Returns whether this is a follower's response to its leader.
    pub(crate) fn is_of_follower(&self) -> bool {
        matches!(self.kind, MessageKind::AppendResponse | MessageKind::HeartbeatResponse)
    }

    /// Returns whether the message acknowledges entries or grants a vote, and so must wait for a pending sync.
    pub(crate) fn promises(&self) -> bool {
        matches!(self.kind, MessageKind::AppendResponse | MessageKind::RequestVoteResponse)
    }
}

/// A message extension: data for which Raft's messages have no field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Aside {
    /// For `Propose` and `ProposeRefused`: the message's ID.
    Forward(Forward),
    /// For `LeaseAsk`: the queries.
    Asks(Vec<LeaseAsk>),
    /// For `LeaseAnswer`: the responses.
    Answers(Vec<LeaseAnswer>),
    /// For `RecoverAsk` and `RecoverAnswer`.
    Recover(Recover),
    /// For `CompareAsk` and `CompareAnswer`: the range's exclusive start, and the sum if known.
    Stretch { after: LogIndex, sum: Option<u64> },
    /// For `AppendResponse` and `HeartbeatResponse`: the sender is installing a snapshot.
    Installing,
    /// For `Heartbeat`: sent only by older leaders, and ignored.
    MayRest,
}

/// The ID and status of a recovery request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recover {
    /// Chosen at random on each boot of the requester, so that responses to earlier boots are ignored.
    pub question: u64,
    pub state: RecoverState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoverState {
    Asks,
    /// The responder is not the leader.
    Follows,
    /// The responder is also recovering.
    Recovers,
    /// The responder leads, but has not confirmed that since the request arrived.
    Confirms,
    /// The responder led when the request arrived, and its log then ended at the message's index.
    Target,
}

/// Identifies a message of forwarded proposals. `number` is unique within one boot, and `life` orders boots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forward {
    /// Counts the openings of the proposer's raft log.
    pub life: u64,
    pub number: u64,
}

/// A lease query, with the requesting handler's token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseAsk {
    pub ticket: Ticket,
    pub id: LeaseId,
    pub wish: LeaseWish,
}

/// The operation to perform on a lease before reporting its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseWish {
    Nothing,
    /// Renews the lease. `stream` is a session's stream number, or 0 for other leases.
    Renew {
        stream: u64,
    },
    /// Shortens a session because its stream broke.
    Hasten {
        stream: u64,
        left_ms: u64,
    },
}

impl LeaseWish {
    #[must_use]
    pub fn renews(self) -> bool {
        matches!(self, Self::Renew { .. })
    }

    /// Performs the operation. Safe to repeat.
    pub fn carry_out(self, expiry: &mut Expiry, id: LeaseId, now_ms: u64) {
        match self {
            Self::Nothing => {}
            Self::Renew { stream } => {
                expiry.renew(id, now_ms);
                expiry.held(id, stream);
            }
            Self::Hasten { stream, left_ms } => expiry.hasten(id, stream, left_ms, now_ms),
        }
    }
}

/// The response to the query with the same token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseAnswer {
    pub ticket: Ticket,
    /// `None` if the lease does not exist or has expired.
    pub lease: Option<LeaseTime>,
}

/// A lease's remaining and granted time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    pub remaining_ms: i64,
    pub granted_ms: i64,
}
