//! Converts between `node` messages and wire messages. Values are moved, and entry data shares the read buffer.
//!
//! The wire types use other names for some things:
//!
//! | On the wire | In the code | Meaning |
//! |---|---|---|
//! | archive | snapshot | A copy of the whole state |
//! | aside | extension | Data that Conclave adds to a Raft message |
//! | ticket | token | Matches a lease query with its response |
//! | ask, answer | query or request, response | A message and its reply |
//! | question | nonce | Matches a recovery request with its response |
//! | life | boot | How many times the proposer has opened its Raft log |
//! | stretch | digest range | A range of log entries whose results members compare |

use conclave_node::peers::membership::Roster;
use conclave_replica::{
    log::{EntryKind, LogEntry},
    raft::{
        message::{
            Extension, Forward, LeaseOp, LeaseQuery, LeaseQueryResponse, LeaseTime, Message, MessageKind, Recover,
            RecoverState,
        },
        request::RequestToken,
    },
};
use conclave_state::snapshot::{Chunk, Rejection, SnapshotMeta, ToReceiver, ToSender};
use conclave_storage::types::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};
use conclave_wire::conclave::peer::v1::{self as pb, archive_answer::State, frame};

const KINDS: [(MessageKind, pb::Kind); 21] = [
    (MessageKind::Propose, pb::Kind::Propose),
    (MessageKind::Append, pb::Kind::Append),
    (MessageKind::AppendResponse, pb::Kind::AppendResponse),
    (MessageKind::RequestVote, pb::Kind::RequestVote),
    (MessageKind::RequestVoteResponse, pb::Kind::RequestVoteResponse),
    (MessageKind::RequestPreVote, pb::Kind::RequestPreVote),
    (MessageKind::RequestPreVoteResponse, pb::Kind::RequestPreVoteResponse),
    (MessageKind::Heartbeat, pb::Kind::Heartbeat),
    (MessageKind::HeartbeatResponse, pb::Kind::HeartbeatResponse),
    (MessageKind::TimeoutNow, pb::Kind::TimeoutNow),
    (MessageKind::ReadIndex, pb::Kind::ReadIndex),
    (MessageKind::ReadIndexResponse, pb::Kind::ReadIndexResponse),
    (MessageKind::Snapshot, pb::Kind::Snapshot),
    (MessageKind::ProposeRejected, pb::Kind::ProposeRefused),
    (MessageKind::LeaseQuery, pb::Kind::LeaseAsk),
    (MessageKind::LeaseQueryResponse, pb::Kind::LeaseAnswer),
    (MessageKind::RecoverRequest, pb::Kind::RecoverAsk),
    (MessageKind::RecoverResponse, pb::Kind::RecoverAnswer),
    (MessageKind::Recovered, pb::Kind::Recovered),
    (MessageKind::CompareRequest, pb::Kind::CompareAsk),
    (MessageKind::CompareResponse, pb::Kind::CompareAnswer),
];

const RECOVER_STATES: [(RecoverState, pb::recover::State); 5] = [
    (RecoverState::Requesting, pb::recover::State::Unspecified),
    (RecoverState::Follows, pb::recover::State::Follows),
    (RecoverState::Recovers, pb::recover::State::Recovers),
    (RecoverState::Confirms, pb::recover::State::Confirms),
    (RecoverState::Target, pb::recover::State::Target),
];

const ENTRY_KINDS: [(EntryKind, pb::EntryKind); 3] = [
    (EntryKind::Normal, pb::EntryKind::Normal),
    (EntryKind::ConfChange, pb::EntryKind::ConfChange),
    (EntryKind::ConfChangeV2, pb::EntryKind::ConfChangeV2),
];

/// Converts a message to its wire form.
#[must_use]
pub fn message_to_proto(message: Message) -> pb::Message {
    let (_, kind) = KINDS.into_iter().find(|(kind, _)| *kind == message.kind).expect("the table has every kind");
    pb::Message {
        kind: kind.into(),
        to: message.to.0,
        from: message.from.0,
        term: message.term.0,
        log_term: message.log_term.0,
        index: message.index.0,
        entries: message.entries.into_iter().map(entry_to_proto).collect(),
        commit: message.commit.0,
        commit_term: message.commit_term.0,
        reject: message.reject,
        reject_hint: message.reject_hint.0,
        request_snapshot: message.request_snapshot.0,
        context: message.context,
        priority: message.priority,
        archive: message.snapshot.map(snapshot_meta_to_proto),
        aside: message.extension.map(|extension| extension_to_proto(*extension)),
    }
}

fn snapshot_meta_to_proto(meta: SnapshotMeta) -> pb::ArchiveMeta {
    pb::ArchiveMeta {
        cluster: meta.cluster.0,
        index: meta.index.0,
        term: meta.term.0,
        revision: meta.revision.0,
        conf_state: meta.conf_state,
    }
}

fn extension_to_proto(extension: Extension) -> pb::message::Aside {
    match extension {
        Extension::Forward(Forward { boot, number }) => pb::message::Aside::Forward(pb::Forward { life: boot, number }),
        Extension::DigestRange { after, sum } => pb::message::Aside::Stretch(pb::Stretch { after: after.0, sum }),
        Extension::Installing => pb::message::Aside::Installing(pb::Installing {}),
        Extension::LeaseQueries(queries) => pb::message::Aside::LeaseAsks(pb::LeaseAsks {
            asks: queries.into_iter().map(lease_query_to_proto).collect(),
        }),
        Extension::LeaseResponses(answers) => {
            let answers = answers.into_iter().map(lease_response_to_proto).collect();
            pb::message::Aside::LeaseAnswers(pb::LeaseAnswers { answers })
        }
        Extension::Recover(Recover { nonce, state }) => {
            let (_, state) =
                RECOVER_STATES.into_iter().find(|(own, _)| *own == state).expect("the table has every state");
            pb::message::Aside::Recover(pb::Recover { question: nonce, state: state.into() })
        }
    }
}

fn lease_query_to_proto(query: LeaseQuery) -> pb::LeaseAsk {
    let (stream, remaining_ms, silent) = match query.op {
        LeaseOp::Nothing | LeaseOp::RenewZooKeeper => (0, 0, None),
        LeaseOp::Renew { stream } => (stream, 0, None),
        LeaseOp::Shorten { stream, remaining_ms, silent } => (stream, remaining_ms, silent),
    };
    pb::LeaseAsk {
        ticket: query.token.0,
        lease: query.id.0,
        renew: query.op.renews(),
        stream,
        left_ms: remaining_ms,
        zookeeper: query.op == LeaseOp::RenewZooKeeper,
        waited_ms: query.waited_ms,
        silent,
    }
}

fn lease_response_to_proto(response: LeaseQueryResponse) -> pb::LeaseAnswer {
    let LeaseTime { remaining_ms, granted_ms } = response.lease.unwrap_or(LeaseTime { remaining_ms: 0, granted_ms: 0 });
    pb::LeaseAnswer { ticket: response.token.0, lives: response.lease.is_some(), remaining_ms, granted_ms }
}

fn entry_to_proto(entry: LogEntry) -> pb::Entry {
    let (_, kind) = ENTRY_KINDS.into_iter().find(|(kind, _)| *kind == entry.kind).expect("the table has every kind");
    pb::Entry { kind: kind.into(), term: entry.term.0, index: entry.index.0, data: entry.data }
}

/// Converts a message from its wire form. Returns `None` for an unknown kind.
#[must_use]
pub fn message_from_proto(message: pb::Message) -> Option<Message> {
    // Compare numbers, because a kind added by a later version would decode as unspecified.
    let (kind, _) = KINDS.into_iter().find(|(_, kind)| i32::from(*kind) == message.kind)?;
    Some(Message {
        kind,
        to: MemberId(message.to),
        from: MemberId(message.from),
        term: Term(message.term),
        log_term: Term(message.log_term),
        index: LogIndex(message.index),
        entries: message.entries.into_iter().map(entry_from_proto).collect::<Option<_>>()?,
        commit: LogIndex(message.commit),
        commit_term: Term(message.commit_term),
        reject: message.reject,
        reject_hint: LogIndex(message.reject_hint),
        request_snapshot: LogIndex(message.request_snapshot),
        context: message.context,
        priority: message.priority,
        snapshot: message.archive.map(snapshot_meta_from_proto),
        extension: match message.aside {
            Some(extension) => Some(Box::new(extension_from_proto(extension)?)),
            None => None,
        },
    })
}

fn extension_from_proto(extension: pb::message::Aside) -> Option<Extension> {
    Some(match extension {
        pb::message::Aside::Forward(pb::Forward { life: boot, number }) => Extension::Forward(Forward { boot, number }),
        pb::message::Aside::Stretch(pb::Stretch { after, sum }) => {
            Extension::DigestRange { after: LogIndex(after), sum }
        }
        pb::message::Aside::Installing(_) => Extension::Installing,
        pb::message::Aside::LeaseAsks(all) => {
            Extension::LeaseQueries(all.asks.into_iter().map(lease_query_from_proto).collect())
        }
        pb::message::Aside::LeaseAnswers(all) => {
            Extension::LeaseResponses(all.answers.into_iter().map(lease_response_from_proto).collect())
        }
        pb::message::Aside::Recover(recover) => {
            let (state, _) = RECOVER_STATES.into_iter().find(|(_, state)| i32::from(*state) == recover.state)?;
            Extension::Recover(Recover { nonce: recover.question, state })
        }
    })
}

fn snapshot_meta_from_proto(meta: pb::ArchiveMeta) -> SnapshotMeta {
    SnapshotMeta {
        cluster: ClusterId(meta.cluster),
        index: LogIndex(meta.index),
        term: Term(meta.term),
        revision: Revision(meta.revision),
        conf_state: meta.conf_state,
    }
}

fn lease_query_from_proto(query: pb::LeaseAsk) -> LeaseQuery {
    let pb::LeaseAsk { ticket, lease, renew, stream, left_ms: remaining_ms, zookeeper, waited_ms, silent } = query;
    // `stream` numbers a session's client stream, from 1. Without `renew`, it means that this stream broke.
    let op = match (renew, stream) {
        _ if zookeeper => LeaseOp::RenewZooKeeper,
        (true, stream) => LeaseOp::Renew { stream },
        (false, 0) => LeaseOp::Nothing,
        (false, stream) => LeaseOp::Shorten { stream, remaining_ms, silent },
    };
    LeaseQuery { token: RequestToken(ticket), id: LeaseId(lease), op, waited_ms }
}

fn lease_response_from_proto(response: pb::LeaseAnswer) -> LeaseQueryResponse {
    let pb::LeaseAnswer { ticket, lives, remaining_ms, granted_ms } = response;
    LeaseQueryResponse { token: RequestToken(ticket), lease: lives.then_some(LeaseTime { remaining_ms, granted_ms }) }
}

fn entry_from_proto(entry: pb::Entry) -> Option<LogEntry> {
    let (kind, _) = ENTRY_KINDS.into_iter().find(|(_, kind)| i32::from(*kind) == entry.kind)?;
    Some(LogEntry { index: LogIndex(entry.index), term: Term(entry.term), kind, data: entry.data })
}

pub(super) fn roster_to_proto(roster: Roster) -> pb::Roster {
    let members = roster.members.into_iter().map(|(member, peer_urls)| pb::Address { member: member.0, peer_urls });
    pb::Roster { index: roster.index.0, members: members.collect() }
}

pub(super) fn roster_from_proto(roster: pb::Roster) -> Roster {
    let members = roster.members.into_iter().map(|address| (MemberId(address.member), address.peer_urls));
    Roster { index: LogIndex(roster.index), members: members.collect() }
}

/// Returns whether the message is from the connected peer and addressed to this member.
pub(super) fn is_valid_route(message: &Message, peer: MemberId, local_id: MemberId) -> bool {
    message.to == local_id && message.from == peer
}

/// Converts a snapshot sender's frame to its wire form.
pub(super) fn snapshot_part_to_proto(frame: ToReceiver) -> frame::Kind {
    match frame {
        ToReceiver::Begin { meta, term } => {
            frame::Kind::ArchiveBegin(pb::ArchiveBegin { meta: Some(snapshot_meta_to_proto(meta)), term: term.0 })
        }
        ToReceiver::Chunk(Chunk { number, bytes, last }) => {
            frame::Kind::ArchiveChunk(pb::ArchiveChunk { number, last, data: bytes })
        }
    }
}

/// Returns `None` if the frame is incomplete or not a snapshot frame.
pub(super) fn snapshot_part_from_proto(frame: frame::Kind) -> Option<ToReceiver> {
    match frame {
        frame::Kind::ArchiveBegin(pb::ArchiveBegin { meta, term }) => {
            meta.map(|meta| ToReceiver::Begin { meta: snapshot_meta_from_proto(meta), term: Term(term) })
        }
        frame::Kind::ArchiveChunk(pb::ArchiveChunk { number, last, data: bytes }) => {
            Some(ToReceiver::Chunk(Chunk { number, bytes, last }))
        }
        _ => None,
    }
}

/// Converts a snapshot receiver's response to its wire form.
pub(super) fn snapshot_response_to_proto(response: ToSender) -> frame::Kind {
    let (state, have) = match response {
        ToSender::Have(have) => (State::Have, have),
        ToSender::Staged => (State::Staged, 0),
        ToSender::Rejected(Rejection::Busy) => (State::Busy, 0),
        ToSender::Rejected(Rejection::Unwanted) => (State::Unwanted, 0),
        ToSender::Rejected(Rejection::NoSpace) => (State::NoSpace, 0),
        ToSender::Rejected(Rejection::Broken) => (State::Broken, 0),
    };
    frame::Kind::ArchiveAnswer(pb::ArchiveAnswer { state: state.into(), have })
}

/// Returns `None` for an unknown state.
pub(super) fn snapshot_response_from_proto(response: &pb::ArchiveAnswer) -> Option<ToSender> {
    Some(match State::try_from(response.state).ok()? {
        State::Have => ToSender::Have(response.have),
        State::Staged => ToSender::Staged,
        State::Busy => ToSender::Rejected(Rejection::Busy),
        State::Unwanted => ToSender::Rejected(Rejection::Unwanted),
        State::NoSpace => ToSender::Rejected(Rejection::NoSpace),
        State::Broken => ToSender::Rejected(Rejection::Broken),
    })
}
