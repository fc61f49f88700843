//! The leader's side of the recovery of a member that lost synced data. `startup::recovery` has the member's side.
//!
//! The member no longer knows which entries it acknowledged. It must not run Raft until its state reaches a *target*
//! index that covers them all. It repeats a `RecoverRequest` until then, and the leader answers each copy:
//!
//! 1. At the first request, the leader takes its own last log index as the target, and starts a ReadIndex round.
//! 2. Until that round has confirmed its leadership, it answers `Confirms`. If the round times out, step 1 is repeated.
//! 3. Afterwards it answers with the target. If the member's state is older, the leader also sends a snapshot, once it
//!    has applied the target itself. If the leader is deposed first, the member asks the next leader.
//! 4. The member reports `Recovered`, and the leader resumes replication.
//!
//! A member that is not the leader answers `Follows`.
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

/// The index in a response that names no target.
const NO_TARGET: LogIndex = LogIndex(0);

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
    /// The caller must start a round, with the token that it passed to `handle_request`.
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

    /// Handles a request received by the leader of `term`, whose log ends at `last`. `token` is used only if the
    /// request needs a new round, and then identifies that round.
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

    /// Takes the recovery rounds out of `tokens`, the reads that Raft has confirmed in `term`. The other reads remain
    /// for the caller. A round counts as confirmed only if it also began in `term`.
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
            // For example, a late response to this member's own recovery request.
            _ => {}
        }
    }

    /// Returns the state to report to the recovering member, and its target index or [`NO_TARGET`].
    fn answer_recovery_request(
        &mut self,
        now_ms: u64,
        request: &Message,
        nonce: u64,
        effects: &mut Effects,
    ) -> (RecoverState, LogIndex) {
        let status = self.core.raft_status();
        if !status.leading {
            return (RecoverState::Follows, NO_TARGET);
        }
        if request.term > status.term {
            // The member has a later term and would not trust this leader, so step down.
            self.core.defer_to(request.from, request.term);
            return (RecoverState::Follows, NO_TARGET);
        }

        let token = self.next_query_token();
        let term_and_last_index = (status.term, self.core.last_index());
        match self.recoveries.handle_request(now_ms, (request.from, nonce), term_and_last_index, token) {
            RequestStatus::NeedsRound => {
                self.reads.add(now_ms, vec![token]);
                (RecoverState::Confirms, NO_TARGET)
            }
            RequestStatus::Confirming => (RecoverState::Confirms, NO_TARGET),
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

    const MEMBER: MemberId = MemberId(7);
    const TIMEOUT_MS: u64 = 1_000;

    /// The leader's records, and the circumstances of the next request.
    struct Leader {
        recoveries: RecoveryRequests,
        now_ms: u64,
        nonce: u64,
        term: Term,
    }

    impl Leader {
        fn receive(&mut self, last: LogIndex, token: RequestToken) -> RequestStatus {
            self.recoveries.handle_request(self.now_ms, (MEMBER, self.nonce), (self.term, last), token)
        }

        /// Returns the tokens that belong to no recovery round.
        fn confirm(&mut self, mut tokens: Vec<RequestToken>) -> Vec<RequestToken> {
            self.recoveries.confirmed(self.term, &mut tokens);
            tokens
        }
    }

    #[test]
    fn a_recovery_target_needs_a_read_round_in_the_current_term() {
        let mut leader = Leader { recoveries: RecoveryRequests::new(TIMEOUT_MS), now_ms: 0, nonce: 1, term: Term(5) };
        let client_read = RequestToken(9);
        assert_eq!(leader.receive(LogIndex(100), RequestToken(1)), RequestStatus::NeedsRound);

        // A repeated request starts no round, so its token is unused.
        leader.now_ms = TIMEOUT_MS - 1;
        assert_eq!(leader.receive(LogIndex(120), RequestToken(2)), RequestStatus::Confirming);
        assert_eq!(leader.confirm(vec![client_read, RequestToken(2)]), [client_read, RequestToken(2)]);

        // The first round times out. The second is confirmed, and its target stays although the log grows.
        leader.now_ms = TIMEOUT_MS;
        assert_eq!(leader.receive(LogIndex(130), RequestToken(3)), RequestStatus::NeedsRound);
        assert_eq!(leader.confirm(vec![RequestToken(3), client_read]), [client_read]);
        leader.now_ms = 5 * TIMEOUT_MS;
        assert_eq!(leader.receive(LogIndex(200), RequestToken(4)), RequestStatus::Target(LogIndex(130)));

        // The member restarts.
        leader.nonce = 2;
        assert_eq!(leader.receive(LogIndex(200), RequestToken(5)), RequestStatus::NeedsRound);

        // In a new term, the round of the earlier term proves nothing.
        leader.term = Term(6);
        assert_eq!(leader.receive(LogIndex(210), RequestToken(6)), RequestStatus::NeedsRound);
        leader.confirm(vec![RequestToken(5)]);
        assert_eq!(leader.receive(LogIndex(220), RequestToken(7)), RequestStatus::Confirming);

        leader.recoveries.finish(MEMBER);
        assert_eq!(leader.receive(LogIndex(230), RequestToken(8)), RequestStatus::NeedsRound);
    }
}
