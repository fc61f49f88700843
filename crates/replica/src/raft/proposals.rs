//! Routes local and forwarded proposals.
//!
//! A proposal is in one place at a time: *parked* here until a leader can take it, passed to Raft, or in a message sent
//! once to the leader (see `forward` for why it is appended at most once).
//!
//! A proposal is parked and retried if the leader rejects it, during a local leadership transfer, or if it was lost
//! with its leader (see `outstanding`). It fails instead if its call has ended (`call`), or may have ended unnoticed
//! (`isolation`).
//!
//! Parked proposals are bounded by the in-flight limits and the request timeout.
//!
//! A proposal is *outstanding* from when it is passed to Raft or sent to the leader until it is committed or known to
//! be lost. It is *overtaken* if its client gave up while this member was cut off, and wrote again through another
//! member. Submitting an overtaken proposal could undo that later write.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_state::error::Error;
use conclave_storage::types::{LogIndex, MemberId, Term};
use conclave_wire::conclave::raft::v1 as entry;
use prost::Message as _;

use super::{
    call::Proposal,
    forward::{ForwardAction, Intake, ReplayWindow},
    isolation::Isolation,
    message::{Extension, Forward, Message, MessageKind},
    outstanding::Outstanding,
    request::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_BYTES, RequestToken},
};
use crate::log::{EntryKind, LogEntry};

/// Maximum bytes of proposals per message, as for appends, unless a single proposal is larger.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Delay before retrying with the same leader after a rejection, since a failing transfer lasts an election timeout.
/// Equals the default heartbeat interval.
const BACKOFF_MS: u64 = 100;

#[derive(Debug)]
struct Parked {
    proposal: Proposal,
    /// When it was last parked, for the request timeout. Parking it again restarts this time, but not the proposal's
    /// own `delayed_since_ms`, which decides whether it may have been overtaken.
    since_ms: u64,
}

/// A pause in sending to the leader of `term`, after proposals for it were returned.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    term: Term,
    until_ms: u64,
}

/// This member's parked and outstanding proposals.
#[derive(Debug)]
pub(crate) struct Proposals {
    member: MemberId,
    /// How often this member has started. The leader uses it to drop messages from an earlier process.
    boot_count: u64,
    timeout_ms: u64,
    parked: VecDeque<Parked>,
    parked_bytes: usize,
    /// The last call of `take_ready` found no usable leader or a `backoff`, and marked the parked proposals as delayed.
    was_delayed: bool,
    backoff: Option<Backoff>,
    /// Number of the last proposal message sent in this boot.
    last_number: u64,
    /// Numbers of the messages that came back rejected or unsent, so that a duplicate rejection causes no second retry.
    returned: ReplayWindow,
    /// Deduplicates the messages that other members forward to this one as leader.
    intake: Intake,
    pub(crate) outstanding: Outstanding,
    pub(crate) isolation: Isolation,
}

/// Where proposals can go now.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Route {
    /// No leader can take them now.
    Unavailable,
    /// They wait a moment for the next batch.
    NextBatch,
    /// This member, as leader.
    Local,
    /// The leader of the term.
    To(MemberId, Term),
}

type Rejected = Vec<(RequestToken, Error)>;

impl Proposals {
    /// `boot_id` is the random number in this process's request IDs. Unlike `boot_count`, it has no order.
    pub(crate) fn new(member: MemberId, boot_id: u64, boot_count: u64, timeout_ms: u64, election_ms: u64) -> Self {
        Self {
            member,
            boot_count,
            timeout_ms,
            parked: VecDeque::new(),
            parked_bytes: 0,
            was_delayed: false,
            backoff: None,
            last_number: 0,
            returned: ReplayWindow::default(),
            intake: Intake::default(),
            outstanding: Outstanding::new(member, boot_id, timeout_ms),
            isolation: Isolation::new(election_ms),
        }
    }

    /// Prepares to accept forwarded proposals as the leader of `term`. A new term resets the detection of duplicates.
    pub(crate) fn accept_forwarded_in(&mut self, term: Term) {
        self.intake.lead(term);
    }

    /// Returns the parked proposals followed by `fresh`, or parks `fresh` if none can be proposed now. Every proposal
    /// passes through here before each attempt. There are three cases:
    ///
    /// - No leader can take proposals, or the leader has just returned some (`backoff`). All stay parked and are marked
    ///   as *delayed*. The mark later decides whether a proposal has waited too long to be submitted safely.
    /// - The next batch is not due yet. All stay parked, but this short wait does not mark them.
    /// - Otherwise all are returned, except those that must fail, which go to `rejected`.
    pub(crate) fn take_ready(
        &mut self,
        now_ms: u64,
        route: Route,
        term: Term,
        mut fresh: Vec<Proposal>,
        rejected: &mut Rejected,
    ) -> Vec<Proposal> {
        self.expire_backoff(now_ms, term);
        self.expire_parked(now_ms, rejected);

        let is_delayed = matches!(route, Route::Unavailable) || self.backoff.is_some();
        if is_delayed {
            fresh.iter_mut().for_each(|proposal| proposal.mark_delayed(now_ms));
            // The delay begins now for proposals that were parked only for the next batch.
            if !self.was_delayed {
                self.parked.iter_mut().for_each(|parked| parked.proposal.mark_delayed(now_ms));
            }
        }
        self.was_delayed = is_delayed;
        if is_delayed || matches!(route, Route::NextBatch) {
            self.park(now_ms, fresh, rejected);
            return Vec::new();
        }

        debug_assert_eq!(
            self.parked_bytes,
            self.parked.iter().map(|parked| parked.proposal.data.len()).sum::<usize>(),
            "the parked bytes are those of the parked proposals"
        );
        self.parked_bytes = 0;
        let mut ready = if self.parked.is_empty() {
            fresh
        } else {
            self.parked.drain(..).map(|parked| parked.proposal).chain(fresh).collect()
        };
        ready.retain(|proposal| {
            let Some(error) = self.reason_to_fail(proposal) else { return true };
            rejected.push((proposal.token, error));
            false
        });
        ready
    }

    /// A backoff ends with its term or at its deadline, but outlasts the deadline while the leader is silent.
    /// `isolation` learns that this member was cut off only when the leader's next message arrives, so an earlier
    /// retry could send a proposal that has been overtaken.
    fn expire_backoff(&mut self, now_ms: u64, term: Term) {
        let Some(backoff) = self.backoff else { return };
        let may_retry = now_ms >= backoff.until_ms && !self.isolation.is_out_of_contact(now_ms);
        if backoff.term != term || may_retry {
            self.backoff = None;
        }
    }

    fn reason_to_fail(&self, proposal: &Proposal) -> Option<Error> {
        if !proposal.is_wanted() {
            return Some(Error::Canceled);
        }
        // A proposal that has waited neither for its client's turn (`turns`) nor for a leader cannot have been overtaken.
        let waiting_since_ms = proposal.queued_ms.or(proposal.delayed_since_ms)?;
        self.isolation.may_be_overtaken(waiting_since_ms).then_some(Error::NoLeader)
    }

    /// Rejects the proposals that have been parked for the whole request timeout.
    fn expire_parked(&mut self, now_ms: u64, rejected: &mut Rejected) {
        while let Some(parked) = self.parked.front()
            && now_ms >= parked.since_ms + self.timeout_ms
        {
            self.parked_bytes -= parked.proposal.data.len();
            rejected.push((parked.proposal.token, Error::ContextDeadlineExceeded));
            self.parked.pop_front();
        }
    }

    /// Takes newly committed entries, and returns the outstanding proposals that they show to be lost, for the caller
    /// to park. If a retry is unsafe, the lost proposals go to `rejected` instead.
    pub(crate) fn take_lost_for_retry(
        &mut self,
        now_ms: u64,
        entries: &[LogEntry],
        rejected: &mut Rejected,
    ) -> Vec<Proposal> {
        // If this member did not witness the election, a client may have written through the new leader already.
        // Submitting its lost proposal again could undo that write.
        let is_retry_unsafe = entries.last().is_some_and(|last| !self.isolation.may_resubmit_in(last.term));

        // A leader that hands over returns what it did not append, but its successor's first commit can arrive sooner.
        let await_return_until_ms = if is_retry_unsafe { self.isolation.handover_ends_ms() } else { 0 };
        let lost = self.outstanding.committed(now_ms, entries, await_return_until_ms);
        self.outstanding.expire(now_ms, rejected);

        if is_retry_unsafe {
            rejected.extend(lost.iter().map(|proposal| (proposal.token, Error::LeaderChanged)));
            return Vec::new();
        }
        lost
    }

    pub(crate) fn are_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Parks proposals that no leader has accepted, for a later attempt.
    pub(crate) fn park(&mut self, now_ms: u64, proposals: Vec<Proposal>, rejected: &mut Rejected) {
        for proposal in proposals {
            if self.parked.len() < MAX_IN_FLIGHT && self.parked_bytes < MAX_IN_FLIGHT_BYTES {
                self.parked_bytes += proposal.data.len();
                self.parked.push_back(Parked { proposal, since_ms: now_ms });
            } else {
                rejected.push((proposal.token, Error::RequestTooManyRequests));
            }
        }
    }

    /// Packs proposals into messages for the leader of `term`. Each message is sent once.
    pub(crate) fn forward(
        &mut self,
        now_ms: u64,
        to: MemberId,
        term: Term,
        proposals: Vec<Proposal>,
        send: &mut Vec<Message>,
    ) {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for proposal in proposals {
            let data = proposal.data.clone();
            self.outstanding.add(now_ms, term, proposal);
            if bytes + data.len() > MAX_MESSAGE_BYTES && !entries.is_empty() {
                bytes = 0;
                send.push(self.message(to, term, std::mem::take(&mut entries)));
            }
            bytes += data.len();
            entries.push(entry_without_index(data));
        }
        if !entries.is_empty() {
            send.push(self.message(to, term, entries));
        }
    }

    fn message(&mut self, to: MemberId, term: Term, entries: Vec<LogEntry>) -> Message {
        self.last_number += 1;
        let forward = Forward { boot: self.boot_count, number: self.last_number };
        let message = Message::new(MessageKind::Propose, self.member, to, term);
        Message { entries, ..message }.with(Extension::Forward(forward))
    }

    /// Decides the action for forwarded proposals. `leader_term` is the term in which this member leads, if any.
    pub(crate) fn decide_forwarded(&mut self, message: &Message, leader_term: Option<Term>) -> ForwardAction {
        // An undecodable entry would stop every member that applies it.
        let readable = |entry: &LogEntry| {
            entry::Entry::decode(entry.data.clone())
                .is_ok_and(|entry| entry.header.is_some() && entry.command.is_some())
        };
        if !message.entries.iter().all(readable) {
            return ForwardAction::Drop;
        }
        let Some(forward) = message.forward() else { return ForwardAction::Drop };
        self.intake.decide(message.from, message.term, forward, leader_term == Some(message.term))
    }

    /// Handles local proposals that were rejected or never sent. Parks each outstanding one for a retry, or fails it if
    /// the leader was overloaded (`reject`). Ignores duplicates.
    ///
    /// `term` is this member's current term, and `message.term` the one in which the proposals were sent. A backoff
    /// starts only if they are equal, because a later leader has not refused anything yet.
    pub(crate) fn handle_returned(&mut self, now_ms: u64, message: Message, term: Term, rejected: &mut Rejected) {
        let Some(Forward { boot, number }) = message.forward() else { return };
        if boot != self.boot_count || number > self.last_number {
            // This process did not send the message.
            return;
        }
        let is_first_copy = self.returned.mark(number);
        if !is_first_copy {
            return;
        }

        let withdraw = |entry: LogEntry| self.outstanding.withdraw(entry.data, message.term);
        let proposals: Vec<_> = message.entries.into_iter().filter_map(withdraw).collect();
        let was_overloaded = message.reject;
        if was_overloaded {
            rejected.extend(proposals.into_iter().map(|proposal| (proposal.token, Error::RequestTooManyRequests)));
            return;
        }

        if message.term == term {
            self.backoff = Some(Backoff { term, until_ms: now_ms + BACKOFF_MS });
        }
        self.park(now_ms, proposals, rejected);
    }
}

/// Why a member returns forwarded proposals to their sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectionCause {
    /// It does not lead in their term, or is transferring its leadership. The sender retries them.
    Unavailable,
    /// It has too many uncommitted entries. The sender fails them.
    Overloaded,
}

/// Builds the rejection of a proposal message.
pub(crate) fn rejection(message: Message, cause: RejectionCause) -> Message {
    Message {
        entries: message.entries,
        extension: message.extension,
        reject: cause == RejectionCause::Overloaded,
        ..Message::new(MessageKind::ProposeRejected, message.to, message.from, message.term)
    }
}

/// Wraps a proposal as an entry without index or term.
fn entry_without_index(data: Bytes) -> LogEntry {
    LogEntry { index: LogIndex(0), term: Term(0), kind: EntryKind::Normal, data }
}
