//! The leader's side of `startup::recovery`: confirms leadership, then gives a member that lost synced data the index it must
//! reach.
//!
//! There is one record per requesting member in the current term. A new request replaces it, and a repeated one reuses
//! its result. Snapshots are triggered only by requests, so a dead member causes none, and the only timer is the round
//! timeout.
//!
//! A snapshot is sent once the leader has applied the target. A confirmed leader either commits its log or is deposed,
//! in which case the member asks the next one.

use std::collections::BTreeMap;

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId, Term},
};

use super::{Driver, Effects};
use crate::raft::{
    message::{Aside, Message, MessageKind, Recover, RecoverState},
    request::Ticket,
};

/// A recovering member and the minimum index of the snapshot that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rescue {
    pub to: MemberId,
    pub least: LogIndex,
}

#[derive(Debug)]
struct Asked {
    question: u64,
    /// The last log index when the request arrived.
    target: LogIndex,
    /// Token and deadline of the confirming ReadIndex round, while it is pending.
    round: Option<(Ticket, u64)>,
}

/// Recovery requests, at most one per member.
#[derive(Debug)]
pub(super) struct Rescues {
    /// An unanswered round is restarted after this long, since its read has timed out.
    timeout_ms: u64,
    term: Term,
    asked: BTreeMap<MemberId, Asked>,
}

/// The status of a recovery request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// A round must be started with the given token.
    Begin,
    /// The round is in progress.
    Waits,
    Target(LogIndex),
}

impl Rescues {
    pub(super) fn new(timeout_ms: u64) -> Self {
        Self { timeout_ms, term: Term(0), asked: BTreeMap::new() }
    }

    /// Handles a request received by the leader of `term`, whose log ends at `last`.
    fn ask(
        &mut self,
        now_ms: u64,
        (from, question): (MemberId, u64),
        (term, last): (Term, LogIndex),
        ticket: Ticket,
    ) -> Found {
        if term != self.term {
            // Results from an earlier term are invalid in this one.
            self.term = term;
            self.asked.clear();
        }
        match self.asked.get(&from).filter(|asked| asked.question == question) {
            Some(Asked { target, round: None, .. }) => Found::Target(*target),
            Some(Asked { round: Some((_, until_ms)), .. }) if now_ms < *until_ms => Found::Waits,
            _ => {
                let round = Some((ticket, now_ms + self.timeout_ms));
                self.asked.insert(from, Asked { question, target: last, round });
                Found::Begin
            }
        }
    }

    /// Removes the tokens of recovery rounds from `tickets`, and marks those rounds as confirmed if the term is
    /// unchanged.
    pub(super) fn confirmed(&mut self, term: Term, tickets: &mut Vec<Ticket>) {
        if self.asked.is_empty() {
            return;
        }
        for asked in self.asked.values_mut() {
            let Some((ticket, _)) = asked.round else { continue };
            if let Some(place) = tickets.iter().position(|one| *one == ticket) {
                tickets.remove(place);
                if term == self.term {
                    asked.round = None;
                }
            }
        }
    }

    /// The member has caught up.
    fn over(&mut self, member: MemberId) {
        self.asked.remove(&member);
    }
}

impl<Io: LogIo> Driver<Io> {
    /// Handles a message from a recovering or just recovered member. These bypass Raft and do not make the sender
    /// eligible to lead.
    pub(super) fn rescue(&mut self, now_ms: u64, message: &Message, effects: &mut Effects) {
        let standing = self.core.standing();
        match (message.kind, message.recover()) {
            (MessageKind::RecoverAsk, Some(recover)) => {
                let (from, mut found) = (message.from, None);
                if standing.leading && message.term > standing.term {
                    // The member has a later term and would not trust this leader, so step down.
                    self.core.defer_to(from, message.term);
                } else if standing.leading {
                    let ticket = self.next_desk_ticket();
                    let question = (from, recover.question);
                    let asked = self.rescues.ask(now_ms, question, (standing.term, self.core.last_index()), ticket);
                    match asked {
                        Found::Begin => self.reads.add(now_ms, vec![ticket]),
                        Found::Target(least) if least > message.index => {
                            effects.rescues.push(Rescue { to: from, least });
                        }
                        Found::Waits | Found::Target(_) => {}
                    }
                    found = Some(asked);
                }
                let (recover, index) = answer(recover, found);
                let answer = Message::new(MessageKind::RecoverAnswer, self.member, from, self.core.standing().term);
                effects.send.push(Message { index, ..answer }.with(Aside::Recover(recover)));
            }
            (MessageKind::Recovered, _) => {
                self.rescues.over(message.from);
                self.core.peer_resumes(message.from, message.index);
            }
            // A response to a request from an earlier boot.
            _ => {}
        }
    }
}

/// Builds the response to a recovery request.
fn answer(recover: Recover, found: Option<Found>) -> (Recover, LogIndex) {
    let (state, index) = match found {
        None => (RecoverState::Follows, LogIndex(0)),
        Some(Found::Begin | Found::Waits) => (RecoverState::Confirms, LogIndex(0)),
        Some(Found::Target(index)) => (RecoverState::Target, index),
    };
    (Recover { state, ..recover }, index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const M: MemberId = MemberId(7);

    #[test]
    fn a_recovery_target_needs_a_read_round_in_the_current_term() {
        let mut rescues = Rescues::new(1_000);
        let ask = |rescues: &mut Rescues, now_ms, question, term, last, ticket| {
            rescues.ask(now_ms, (M, question), (Term(term), LogIndex(last)), Ticket(ticket))
        };
        assert_eq!(ask(&mut rescues, 0, 1, 5, 100, 1), Found::Begin);
        assert_eq!(ask(&mut rescues, 999, 1, 5, 120, 2), Found::Waits);
        let mut tickets = vec![Ticket(9), Ticket(2)];
        rescues.confirmed(Term(5), &mut tickets);
        assert_eq!(tickets.len(), 2, "not of a round of ours");
        assert_eq!(ask(&mut rescues, 1_000, 1, 5, 130, 3), Found::Begin, "the first round was lost");
        tickets = vec![Ticket(3), Ticket(9)];
        rescues.confirmed(Term(5), &mut tickets);
        assert_eq!(tickets, [Ticket(9)]);
        assert_eq!(ask(&mut rescues, 5_000, 1, 5, 200, 4), Found::Target(LogIndex(130)));
        assert_eq!(ask(&mut rescues, 5_000, 2, 5, 200, 5), Found::Begin, "another life asks");
        assert_eq!(ask(&mut rescues, 5_000, 2, 6, 210, 6), Found::Begin, "another leadership");
        tickets = vec![Ticket(5)];
        rescues.confirmed(Term(6), &mut tickets);
        assert_eq!(ask(&mut rescues, 5_001, 2, 6, 220, 7), Found::Waits, "a round of the earlier one proves nothing");
        rescues.over(M);
        assert_eq!(ask(&mut rescues, 5_002, 2, 6, 230, 8), Found::Begin);
    }
}
