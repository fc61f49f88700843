//! Validates peer messages before Raft sees them.
//!
//! raft-rs assumes correct peers and panics on impossible messages. But bits flip, versions differ and certificates get
//! stolen, and no message may stop this member. Every assertion in raft-rs or the log that a message could trigger
//! therefore has a check here (`tests::invalid_messages`).
//!
//! One case is repaired instead of rejected: `Core::step` clears a heartbeat's commit index if it is beyond the log.
//!
//! This is no defence against Byzantine members: Raft trusts plausible claims about a peer's log.

use conclave_storage::types::{LogIndex, MAX_ENTRY_BYTES, MemberId, Term};

use crate::{
    log::{EntryKind, LogEntry},
    raft::message::{Message, MessageKind},
};

/// Upper bound on indexes and terms. Real values never approach it, and the sum of two cannot overflow.
const NUMBER_END: u64 = 1 << 62;
/// A ReadIndex context has 24 bytes. The limit lets later versions extend it.
const MAX_CONTEXT: usize = 64;
/// Maximum pending ReadIndex rounds on a leader. Each member has one and starts another after 0.5 s without a response.
/// A leader without a quorum steps down within an election timeout.
const MAX_ROUNDS: usize = 1_024;
/// Maximum lease queries or responses per message.
pub(crate) const MAX_LEASE_QUERIES: usize = 1_024;

/// The Raft state against which messages are validated.
#[derive(Clone, Copy, Debug)]
pub(super) struct RaftContext {
    pub(super) local_id: MemberId,
    pub(super) term: Term,
    pub(super) leader: Option<MemberId>,
    pub(super) leading: bool,
    pub(super) last: LogIndex,
    /// The sender is in the configuration that is applied here.
    pub(super) known: bool,
    /// The number of pending ReadIndex rounds.
    pub(super) rounds: usize,
}

/// Returns the reason to reject a message, or `None` if it is valid.
pub(super) fn rejection_reason(raft: RaftContext, message: &Message) -> Option<&'static str> {
    use MessageKind as Kind;
    if message.to != raft.local_id || message.from == raft.local_id || message.from == MemberId(0) {
        return Some("wrong sender or recipient");
    }
    // A follower that has missed a membership change must follow, and vote for, a leader that it does not know yet.
    // Other requests and responses always come from known members.
    let may_be_new = matches!(
        message.kind,
        Kind::Append | Kind::Heartbeat | Kind::RequestVote | Kind::RequestPreVote | Kind::Snapshot
    );
    if !raft.known && !may_be_new {
        return Some("the sender is not a member");
    }

    let Message { term, log_term, index, commit, commit_term, reject_hint, request_snapshot, .. } = *message;
    let numbers = [term.0, log_term.0, index.0, commit.0, commit_term.0, reject_hint.0, request_snapshot.0];
    if numbers.into_iter().any(|number| number >= NUMBER_END)
        || message.forward().is_some_and(|forward| forward.number >= NUMBER_END)
    {
        return Some("a numeric field is out of range");
    }
    // raft-rs treats any message with term 0 as local. Only `ReadIndex`, which any leader may answer, must have it.
    if (term == Term(0)) != (message.kind == Kind::ReadIndex) {
        return Some("the term is invalid for this message type");
    }
    if message.priority != 0 || message.context.len() > MAX_CONTEXT {
        return Some("an unexpected field is set");
    }

    match message.kind {
        Kind::Append => check_entries(message),
        Kind::RequestVote | Kind::RequestPreVote => check_log_position(message),
        Kind::Snapshot => check_snapshot(message),
        Kind::AppendResponse if raft.leading && term == raft.term && index > raft.last => {
            Some("the acknowledged entry does not exist")
        }
        Kind::TimeoutNow if term != raft.term || raft.leader != Some(message.from) => {
            Some("only the leader may trigger an election")
        }
        // No need to forward it: the requester finds the leader and retries.
        Kind::ReadIndex if !raft.leading => Some("this member is not the leader"),
        Kind::ReadIndex if raft.rounds >= MAX_ROUNDS => Some("too many pending read rounds"),
        Kind::ReadIndex | Kind::ReadIndexResponse => check_read_context(&message.entries),
        Kind::Propose | Kind::ProposeRejected => check_proposals(&message.entries),
        Kind::LeaseQuery | Kind::LeaseQueryResponse
            if message.lease_queries().len().max(message.lease_responses().len()) > MAX_LEASE_QUERIES =>
        {
            Some("too many requests or responses in one message")
        }
        Kind::RecoverRequest | Kind::RecoverResponse if message.recover().is_none() => {
            Some("the request payload is missing")
        }
        _ => None,
    }
}

/// Checks that the log term is 0 exactly at index 0, which precedes the first entry.
fn check_log_position(message: &Message) -> Option<&'static str> {
    ((message.index == LogIndex(0)) != (message.log_term == Term(0))).then_some("an entry cannot have term 0")
}

/// Checks that the entries follow the previous index consecutively.
fn check_entries(message: &Message) -> Option<&'static str> {
    let mut last = message.index;
    let mut last_term = message.log_term;
    for entry in &message.entries {
        if entry.index != last.next() {
            return Some("the entries are not consecutive");
        }
        if entry.term < last_term || entry.term == Term(0) || entry.term > message.term {
            return Some("the entries' terms are out of order");
        }
        if entry.data.len() > MAX_ENTRY_BYTES {
            return Some("an entry is too large for the log");
        }
        last = entry.index;
        last_term = entry.term;
    }
    check_log_position(message)
}

fn check_snapshot(message: &Message) -> Option<&'static str> {
    let is_valid = message.snapshot.as_ref().is_some_and(|snapshot| {
        (1..NUMBER_END).contains(&snapshot.index.0) && snapshot.term > Term(0) && snapshot.term <= message.term
    });
    (!is_valid).then_some("the snapshot metadata is invalid for this cluster")
}

/// Checks the context that identifies a ReadIndex round. It travels as the data of the message's only entry.
fn check_read_context(entries: &[LogEntry]) -> Option<&'static str> {
    let fits = |data: &[u8]| (1..=MAX_CONTEXT).contains(&data.len());
    (!matches!(entries, [one] if fits(&one.data))).then_some("the read context is missing or invalid")
}

/// Checks forwarded proposals. Only the leader creates configuration changes and empty entries.
fn check_proposals(entries: &[LogEntry]) -> Option<&'static str> {
    let fits = |entry: &LogEntry| {
        entry.kind == EntryKind::Normal && !entry.data.is_empty() && entry.data.len() <= MAX_ENTRY_BYTES
    };
    (entries.is_empty() || !entries.iter().all(fits)).then_some("the proposal is not a command")
}
