//! What members say to each other, as plain data. Only [`super::core`] knows how raft's own types look.

use bytes::Bytes;

use super::{log::LogEntry, mailbox::Ticket};
use crate::{
    lease::Expiry,
    snapshot::ArchiveMeta,
    types::{LeaseId, LogIndex, MemberId, Term},
};

/// Version of the protocol between members that is spoken here. One that breaks with it raises this number and speaks both
/// for a while.
pub const PEER_PROTOCOL: u32 = 1;

/// The kinds of message that cross the network. The names of raft's own are those of the Raft paper and thesis; the
/// others are answered by the driver and never reach raft.
///
/// Leadership is handed over by the leader alone (its `TimeoutNow`), so a request for it is no message.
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
    /// InstallSnapshot of the paper: names an archive. It goes with the archive, and raft sees it only once the archive
    /// is staged.
    Snapshot,
    /// Proposals of the sender's clients, for the leader of the message's term and for no other (`forward`).
    Propose,
    /// Proposals that came back: the leader they were sent to has not taken them, and never will.
    ProposeRefused,
    /// Questions about leases, for the leader of the message's term, which alone keeps their time (`asks`).
    LeaseAsk,
    LeaseAnswer,
    /// A member that lost synced data asks up to where it has to catch up (`recovering`). The index is the last entry of
    /// its state, 0 if that is not whole.
    RecoverAsk,
    RecoverAnswer,
    /// It has caught up, and its log ends at the index.
    Recovered,
    /// What the other member made of a stretch of entries that ends at the index (`compare`).
    CompareAsk,
    CompareAnswer,
}

/// One message. Fields that a kind does not use are zero or empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub kind: MessageKind,
    pub to: MemberId,
    pub from: MemberId,
    /// 0 in ReadIndex: it is for whoever leads.
    pub term: Term,
    /// Term of the entry at `index`.
    pub log_term: Term,
    pub index: LogIndex,
    /// Of Append; and, without index and term, the proposals of Propose and ProposeRefused and the context of ReadIndex
    /// and its response.
    pub entries: Vec<LogEntry>,
    pub commit: LogIndex,
    pub commit_term: Term,
    pub reject: bool,
    pub reject_hint: LogIndex,
    /// A follower that can only be helped by a snapshot says from where on.
    pub request_snapshot: LogIndex,
    /// Of a heartbeat: which ReadIndex round it confirms.
    pub context: Bytes,
    pub priority: i64,
    /// Of a snapshot: which archive.
    pub archive: Option<ArchiveMeta>,
    /// What the kinds that raft does not know carry.
    pub aside: Option<Box<Aside>>,
}

impl Message {
    /// Everything but the entries.
    #[must_use]
    pub fn clone_head(&self) -> Self {
        let (entries, context, archive) = (Vec::new(), self.context.clone(), self.archive.clone());
        Self { entries, context, archive, aside: self.aside.clone(), ..*self }
    }

    /// One without anything beyond its kind and term.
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

    pub(super) fn with(self, aside: Aside) -> Self {
        Self { aside: Some(Box::new(aside)), ..self }
    }

    /// Of Propose and ProposeRefused.
    #[must_use]
    pub fn forward(&self) -> Option<Forward> {
        match self.aside.as_deref() {
            Some(Aside::Forward(forward)) => Some(*forward),
            _ => None,
        }
    }

    /// Of LeaseAsk.
    #[must_use]
    pub fn asks(&self) -> &[LeaseAsk] {
        match self.aside.as_deref() {
            Some(Aside::Asks(asks)) => asks,
            _ => &[],
        }
    }

    /// Of LeaseAnswer.
    #[must_use]
    pub fn answers(&self) -> &[LeaseAnswer] {
        match self.aside.as_deref() {
            Some(Aside::Answers(answers)) => answers,
            _ => &[],
        }
    }

    /// Of RecoverAsk and RecoverAnswer.
    #[must_use]
    pub fn recover(&self) -> Option<Recover> {
        match self.aside.as_deref() {
            Some(Aside::Recover(recover)) => Some(*recover),
            _ => None,
        }
    }

    /// Of CompareAsk and CompareAnswer.
    pub(super) fn stretch(&self) -> Option<(LogIndex, Option<u64>)> {
        match self.aside.as_deref() {
            Some(Aside::Stretch { after, sum }) => Some((*after, *sum)),
            _ => None,
        }
    }

    /// Whether it is what a follower answers its leader.
    pub(super) fn is_of_follower(&self) -> bool {
        matches!(self.kind, MessageKind::AppendResponse | MessageKind::HeartbeatResponse)
    }

    /// Whether the message promises something that only a synced log can keep: that entries are held, or that a vote
    /// was given. What promises nothing need not wait for a write that is under way.
    pub(super) fn promises(&self) -> bool {
        matches!(self.kind, MessageKind::AppendResponse | MessageKind::RequestVoteResponse)
    }
}

/// What raft's messages have no room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Aside {
    /// Of Propose and ProposeRefused: which of the proposer's messages it is.
    Forward(Forward),
    /// Of LeaseAsk: what the sender's handlers want to know.
    Asks(Vec<LeaseAsk>),
    /// Of LeaseAnswer.
    Answers(Vec<LeaseAnswer>),
    /// Of RecoverAsk and RecoverAnswer.
    Recover(Recover),
    /// Of CompareAsk and CompareAnswer: behind which entry it begins; and the answer, if there is one.
    Stretch { after: LogIndex, sum: Option<u64> },
    /// Of AppendResponse and HeartbeatResponse: the sender has taken an archive that is not its state yet.
    Installing,
    /// Of Heartbeat: who puts in an archive of this leader need not hurry.
    MayRest,
}

/// Which question of a recovering member this is, or answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recover {
    /// Drawn at random in each life of who asks: what an earlier life was told no longer counts.
    pub question: u64,
    pub state: RecoverState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoverState {
    Asks,
    /// Whoever answers does not lead.
    Follows,
    /// It recovers itself.
    Recovers,
    /// It leads, and has not yet proven it since the question came.
    Confirms,
    /// It led when the question came, and its log ended at the message's index then.
    Target,
}

/// Which message with proposals this is: the number never comes again in the proposer's life, and lives are in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forward {
    /// Counts the openings of the proposer's raft log.
    pub life: u64,
    pub number: u64,
}

/// A question about a lease, and the slot of the handler that asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseAsk {
    pub ticket: Ticket,
    pub id: LeaseId,
    pub wish: LeaseWish,
}

/// What is to be done with a lease before its time is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseWish {
    Nothing,
    /// For a session by the stream of that number, for any other lease by 0.
    Renew {
        stream: u64,
    },
    /// That stream of a session broke.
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

    /// Done once or twice, it is the same.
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

/// The answer to the question with the same ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseAnswer {
    pub ticket: Ticket,
    /// None: there is no such lease, or it ran out.
    pub lease: Option<LeaseTime>,
}

/// Time of a lease, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    pub remaining_ms: i64,
    pub granted_ms: i64,
}
