//! The leader's side of the recovery of a member that lost synced data. `startup::recovery` has the member's side.
//!
//! The member no longer knows which entries it acknowledged. It must not run Raft until its state reaches a *target*
//! index that covers them all. It repeats a `RecoverRequest` until then, and the leader answers each copy:
//!
//! 1. At the first request, the leader takes its own last log index as the target, and starts a ReadIndex round.
//! 2. Until that round has confirmed its leadership, it answers `Confirms`. If the round times out, step 1 is repeated.
//! 3. Afterwards it answers with the target. If the member's state is older, the leader also sends a snapshot, once it
//!    has applied the target itself. If it is deposed before that, the member asks the next leader.
//! 4. The member reports `Recovered`, and the leader resumes replication.
//!
//! The leader keeps one record per member, for the current term only. Only a request triggers a snapshot, so none is
//! sent to a member that has died.

use std::collections::BTreeMap;

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId, Term},
};

use super::{Driver, Effects};
use crate::raft::{
    message::{Extension, Message, MessageKind, Recover, RecoverState},
    request::RequestToken,
};

/// A recovering member and the minimum index of the snapshot that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryTarget {
    pub to: MemberId,
    pub min_index: LogIndex,
}

#[derive(Debug)]
struct RecoveryRequest {
    /// Chosen at random on each boot of the requester. It distinguishes a repeated request from a new one.
    nonce: u64,
    /// The last log index when the request arrived.
    target: LogIndex,
    /// `None` once the round has confirmed this leadership.
    round: Option<PendingRound>,
}

/// A ReadIndex round that has not been answered yet.
#[derive(Clone, Copy, Debug)]
struct PendingRound {
    token: RequestToken,
    deadline_ms: u64,
}

/// Recovery requests, at most one per member.
#[derive(Debug)]
pub(super) struct RecoveryRequests {
    /// An unanswered round is restarted after this long, since its read has timed out.
    timeout_ms: u64,
    term: Term,
    requests: BTreeMap<MemberId, RecoveryRequest>,
}

/// The status of a recovery request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestStatus {
    /// A round must be started with the given token.
    NeedsRound,
    /// The round is in progress.
    Confirming,
    /// Leadership is confirmed, and the member must reach this index.
    Target(LogIndex),
}

impl RecoveryRequests {
    pub(super) fn new(timeout_ms: u64) -> Self {
        Self { timeout_ms, term: Term(0), requests: BTreeMap::new() }
    }

    /// Handles a request received by the leader of `term`, whose log ends at `last`.
    fn handle_request(
        &mut self,
        now_ms: u64,
        (from, nonce): (MemberId, u64),
        (term, last): (Term, LogIndex),
        token: RequestToken,
    ) -> RequestStatus {
        if term != self.term {
            // Results from an earlier term are invalid in this one.
            self.term = term;
            self.requests.clear();
        }

        match self.requests.get(&from).filter(|request| request.nonce == nonce) {
            Some(RecoveryRequest { target, round: None, .. }) => RequestStatus::Target(*target),
            Some(RecoveryRequest { round: Some(round), .. }) if now_ms < round.deadline_ms => RequestStatus::Confirming,
            _ => {
                // The request is new, or its round has timed out.
                let round = Some(PendingRound { token, deadline_ms: now_ms + self.timeout_ms });
                self.requests.insert(from, RecoveryRequest { nonce, target: last, round });
                RequestStatus::NeedsRound
            }
        }
    }

    /// Removes the tokens of recovery rounds from `tokens`, and marks those rounds as confirmed if the term is
    /// unchanged.
    pub(super) fn confirmed(&mut self, term: Term, tokens: &mut Vec<RequestToken>) {
        if self.requests.is_empty() {
            return;
        }
        for request in self.requests.values_mut() {
            let Some(PendingRound { token, .. }) = request.round else { continue };
            if let Some(index) = tokens.iter().position(|confirmed| *confirmed == token) {
                tokens.remove(index);
                if term == self.term {
                    request.round = None;
                }
            }
        }
    }

    /// Forgets the request of a member that has caught up.
    fn finish(&mut self, member: MemberId) {
        self.requests.remove(&member);
    }
}

impl<Io: LogIo> Driver<Io> {
    /// Handles a message from a recovering or just recovered member. These bypass Raft and do not make the sender
    /// eligible to lead.
    pub(super) fn handle_recovery(&mut self, now_ms: u64, message: &Message, effects: &mut Effects) {
        match (message.kind, message.recover()) {
            (MessageKind::RecoverRequest, Some(recover)) => {
                let (state, index) = self.answer_recovery_request(now_ms, message, recover.nonce, effects);
                let reply = Message::new(MessageKind::RecoverResponse, self.member, message.from, self.core.term());
                effects.send.push(Message { index, ..reply }.with(Extension::Recover(Recover { state, ..recover })));
            }
            (MessageKind::Recovered, _) => {
                self.recoveries.finish(message.from);
                self.core.peer_resumes(message.from, message.index);
            }
            // A response to a request from an earlier boot.
            _ => {}
        }
    }

    /// Returns the state to report to the recovering member, and its target index, which is 0 until it is confirmed.
    fn answer_recovery_request(
        &mut self,
        now_ms: u64,
        request: &Message,
        nonce: u64,
        effects: &mut Effects,
    ) -> (RecoverState, LogIndex) {
        let status = self.core.raft_status();
        if !status.leading {
            return (RecoverState::Follows, LogIndex(0));
        }
        if request.term > status.term {
            // The member has a later term and would not trust this leader, so step down.
            self.core.defer_to(request.from, request.term);
            return (RecoverState::Follows, LogIndex(0));
        }

        let token = self.next_query_token();
        let term_and_last_index = (status.term, self.core.last_index());
        match self.recoveries.handle_request(now_ms, (request.from, nonce), term_and_last_index, token) {
            RequestStatus::NeedsRound => {
                self.reads.add(now_ms, vec![token]);
                (RecoverState::Confirms, LogIndex(0))
            }
            RequestStatus::Confirming => (RecoverState::Confirms, LogIndex(0)),
            RequestStatus::Target(min_index) => {
                // The member needs a snapshot only if its own state is older than the target.
                if min_index > request.index {
                    effects.recoveries.push(RecoveryTarget { to: request.from, min_index });
                }
                (RecoverState::Target, min_index)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const M: MemberId = MemberId(7);

    #[test]
    fn a_recovery_target_needs_a_read_round_in_the_current_term() {
        let mut recoveries = RecoveryRequests::new(1_000);
        let send = |recoveries: &mut RecoveryRequests, now_ms, nonce, term, last, token| {
            recoveries.handle_request(now_ms, (M, nonce), (Term(term), LogIndex(last)), RequestToken(token))
        };
        assert_eq!(send(&mut recoveries, 0, 1, 5, 100, 1), RequestStatus::NeedsRound);
        assert_eq!(send(&mut recoveries, 999, 1, 5, 120, 2), RequestStatus::Confirming);
        let mut tokens = vec![RequestToken(9), RequestToken(2)];
        recoveries.confirmed(Term(5), &mut tokens);
        assert_eq!(tokens.len(), 2, "not of a round of ours");
        assert_eq!(send(&mut recoveries, 1_000, 1, 5, 130, 3), RequestStatus::NeedsRound, "the first round was lost");
        tokens = vec![RequestToken(3), RequestToken(9)];
        recoveries.confirmed(Term(5), &mut tokens);
        assert_eq!(tokens, [RequestToken(9)]);
        assert_eq!(send(&mut recoveries, 5_000, 1, 5, 200, 4), RequestStatus::Target(LogIndex(130)));
        assert_eq!(send(&mut recoveries, 5_000, 2, 5, 200, 5), RequestStatus::NeedsRound, "another life asks");
        assert_eq!(send(&mut recoveries, 5_000, 2, 6, 210, 6), RequestStatus::NeedsRound, "another leadership");
        tokens = vec![RequestToken(5)];
        recoveries.confirmed(Term(6), &mut tokens);
        assert_eq!(
            send(&mut recoveries, 5_001, 2, 6, 220, 7),
            RequestStatus::Confirming,
            "a round of the earlier one proves nothing"
        );
        recoveries.finish(M);
        assert_eq!(send(&mut recoveries, 5_002, 2, 6, 230, 8), RequestStatus::NeedsRound);
    }
}
