//! Forwards lease queries to the leader, the only member that tracks deadlines.
//!
//! Unlike a proposal, a query is safe to repeat, since a renewal only extends a deadline. It is resent after a leader
//! change or a timeout. A late response is discarded, because the client counts the TTL from when it receives the
//! response. `lease::Expiry` adds the allowed delay ([`fresh_ms`]) to each renewal, so no lease expires earlier than
//! its client expects.
//!
//! Each pending query occupies a mailbox slot, and is dropped when its request times out.

use std::collections::BTreeMap;

use conclave_storage::types::{MemberId, Term};

use crate::raft::{
    core::MAX_ASKS,
    message::{LeaseAnswer, LeaseAsk, LeaseTime},
    request::Ticket,
};

/// Returns the maximum age of a response, which is also the retry interval.
///
/// Half an election timeout is ample on a network that can elect leaders, and a new leader extends every lease by twice
/// as much.
#[must_use]
pub(crate) fn fresh_ms(election_ms: u64) -> u64 {
    election_ms / 2
}

#[derive(Debug)]
struct Waiting {
    ask: LeaseAsk,
    since_ms: u64,
    /// When the query was last sent, and to which leader.
    asked: Option<(u64, (MemberId, Term))>,
}

/// This member's pending lease queries.
#[derive(Debug)]
pub(crate) struct Asks {
    timeout_ms: u64,
    fresh_ms: u64,
    waiting: BTreeMap<Ticket, Waiting>,
    /// No retry is due before this time.
    look_ms: u64,
    leader: Option<(MemberId, Term)>,
}

impl Asks {
    pub(crate) fn new(timeout_ms: u64, fresh_ms: u64) -> Self {
        Self { timeout_ms, fresh_ms, waiting: BTreeMap::new(), look_ms: 0, leader: None }
    }

    pub(crate) fn add(&mut self, now_ms: u64, asks: Vec<LeaseAsk>) {
        for ask in asks {
            self.waiting.insert(ask.ticket, Waiting { ask, since_ms: now_ms, asked: None });
            self.look_ms = 0;
        }
    }

    /// Returns the leader and the queries to send to it now.
    pub(crate) fn due(&mut self, now_ms: u64, leader: Option<(MemberId, Term)>) -> Option<(MemberId, Vec<LeaseAsk>)> {
        if leader != self.leader {
            self.leader = leader;
            self.look_ms = 0;
        }
        if now_ms < self.look_ms || self.waiting.is_empty() {
            return None;
        }
        let timeout_ms = self.timeout_ms;
        self.waiting.retain(|_, waiting| now_ms < waiting.since_ms + timeout_ms);
        self.look_ms = now_ms + self.fresh_ms;
        let to = leader?;
        let mut due = Vec::new();
        for waiting in self.waiting.values_mut() {
            let again_ms = match waiting.asked {
                Some((asked_ms, asked)) if asked == to => asked_ms + self.fresh_ms,
                _ => now_ms,
            };
            if again_ms > now_ms {
                self.look_ms = self.look_ms.min(again_ms);
            } else if due.len() == MAX_ASKS {
                self.look_ms = now_ms;
                break;
            } else {
                waiting.asked = Some((now_ms, to));
                due.push(waiting.ask);
            }
        }
        (!due.is_empty()).then_some((to.0, due))
    }

    /// Passes the leader's responses to the handlers that are still waiting.
    pub(crate) fn answered(
        &mut self,
        now_ms: u64,
        answers: &[LeaseAnswer],
        out: &mut Vec<(Ticket, Option<LeaseTime>)>,
    ) {
        for &LeaseAnswer { ticket, lease } in answers {
            let Some(waiting) = self.waiting.get_mut(&ticket) else { continue };
            let is_fresh = waiting.asked.is_some_and(|(asked_ms, _)| now_ms <= asked_ms + self.fresh_ms);
            if is_fresh {
                self.waiting.remove(&ticket);
                out.push((ticket, lease));
            } else {
                waiting.asked = None;
                self.look_ms = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::LeaseWish;
    use conclave_storage::types::LeaseId;

    fn ask(ticket: u64) -> LeaseAsk {
        LeaseAsk { ticket: Ticket(ticket), id: LeaseId(7), wish: LeaseWish::Renew { stream: 0 } }
    }

    fn answer(ticket: u64) -> LeaseAnswer {
        LeaseAnswer { ticket: Ticket(ticket), lease: Some(LeaseTime { remaining_ms: 5, granted_ms: 6 }) }
    }

    fn tickets(due: Option<(MemberId, Vec<LeaseAsk>)>) -> Vec<(u64, u64)> {
        let Some((to, asks)) = due else { return Vec::new() };
        asks.into_iter().map(|ask| (to.0, ask.ticket.0)).collect()
    }

    fn answered(asks: &mut Asks, now_ms: u64, ticket: u64) -> usize {
        let mut out = Vec::new();
        asks.answered(now_ms, &[answer(ticket)], &mut out);
        out.len()
    }

    const ONE: Option<(MemberId, Term)> = Some((MemberId(1), Term(1)));

    #[test]
    fn requests_are_resent_after_a_leader_change_or_timeout() {
        let mut asks = Asks::new(7_000, 500);
        asks.add(0, vec![ask(1)]);
        assert_eq!(tickets(asks.due(0, None)), [], "nobody to ask");
        assert_eq!(tickets(asks.due(1, ONE)), [(1, 1)]);
        asks.add(2, vec![ask(2)]);
        assert_eq!(tickets(asks.due(2, ONE)), [(1, 2)]);
        assert_eq!(tickets(asks.due(500, ONE)), []);
        assert_eq!(tickets(asks.due(501, ONE)), [(1, 1)]);
        assert_eq!(tickets(asks.due(502, ONE)), [(1, 2)]);
        let two = Some((MemberId(2), Term(2)));
        assert_eq!(tickets(asks.due(503, two)), [(2, 1), (2, 2)]);
        assert_eq!(answered(&mut asks, 510, 2), 1);
        assert_eq!(answered(&mut asks, 510, 2), 0, "a repeat of the answer");
        assert_eq!(tickets(asks.due(7_001, two)), [], "its handler was told that its time is over");
        assert!(asks.waiting.is_empty());
    }

    #[test]
    fn a_stale_response_is_ignored() {
        let mut asks = Asks::new(7_000, 500);
        asks.add(0, vec![ask(1)]);
        assert_eq!(tickets(asks.due(0, ONE)), [(1, 1)]);
        assert_eq!(answered(&mut asks, 501, 1), 0);
        assert_eq!(tickets(asks.due(501, ONE)), [(1, 1)], "asked again at once");
        assert_eq!(answered(&mut asks, 1_001, 1), 1);
    }

    #[test]
    fn excess_requests_go_in_the_next_message() {
        let mut asks = Asks::new(7_000, 500);
        let count = MAX_ASKS as u64 + 3;
        asks.add(0, (1..=count).map(ask).collect());
        assert_eq!(tickets(asks.due(0, ONE)).len(), MAX_ASKS);
        assert_eq!(tickets(asks.due(0, ONE)).len(), 3);
        assert_eq!(tickets(asks.due(0, ONE)).len(), 0);
    }
}
