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
    core::MAX_LEASE_QUERIES,
    message::{LeaseQuery, LeaseQueryResponse, LeaseTime},
    request::RequestToken,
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
    query: LeaseQuery,
    since_ms: u64,
    /// When the query was last sent, and to which leader.
    last_sent: Option<(u64, (MemberId, Term))>,
}

/// This member's pending lease queries.
#[derive(Debug)]
pub(crate) struct LeaseQueries {
    timeout_ms: u64,
    fresh_ms: u64,
    waiting: BTreeMap<RequestToken, Waiting>,
    /// No retry is due before this time.
    next_poll_ms: u64,
    leader: Option<(MemberId, Term)>,
}

impl LeaseQueries {
    pub(crate) fn new(timeout_ms: u64, fresh_ms: u64) -> Self {
        Self { timeout_ms, fresh_ms, waiting: BTreeMap::new(), next_poll_ms: 0, leader: None }
    }

    pub(crate) fn add(&mut self, now_ms: u64, queries: Vec<LeaseQuery>) {
        for query in queries {
            self.waiting.insert(query.token, Waiting { query, since_ms: now_ms, last_sent: None });
            self.next_poll_ms = 0;
        }
    }

    /// Returns the leader and the queries to send to it now.
    pub(crate) fn due(&mut self, now_ms: u64, leader: Option<(MemberId, Term)>) -> Option<(MemberId, Vec<LeaseQuery>)> {
        if leader != self.leader {
            self.leader = leader;
            self.next_poll_ms = 0;
        }
        if now_ms < self.next_poll_ms || self.waiting.is_empty() {
            return None;
        }
        let timeout_ms = self.timeout_ms;
        self.waiting.retain(|_, waiting| now_ms < waiting.since_ms + timeout_ms);
        self.next_poll_ms = now_ms + self.fresh_ms;
        let to = leader?;
        let mut due = Vec::new();
        for waiting in self.waiting.values_mut() {
            let again_ms = match waiting.last_sent {
                Some((requested_ms, request)) if request == to => requested_ms + self.fresh_ms,
                _ => now_ms,
            };
            if again_ms > now_ms {
                self.next_poll_ms = self.next_poll_ms.min(again_ms);
            } else if due.len() == MAX_LEASE_QUERIES {
                self.next_poll_ms = now_ms;
                break;
            } else {
                waiting.last_sent = Some((now_ms, to));
                due.push(waiting.query);
            }
        }
        (!due.is_empty()).then_some((to.0, due))
    }

    /// Passes the leader's responses to the handlers that are still waiting.
    pub(crate) fn handle_responses(
        &mut self,
        now_ms: u64,
        responses: &[LeaseQueryResponse],
        out: &mut Vec<(RequestToken, Option<LeaseTime>)>,
    ) {
        for &LeaseQueryResponse { token, lease } in responses {
            let Some(waiting) = self.waiting.get_mut(&token) else { continue };
            let is_fresh = waiting.last_sent.is_some_and(|(requested_ms, _)| now_ms <= requested_ms + self.fresh_ms);
            if is_fresh {
                self.waiting.remove(&token);
                out.push((token, lease));
            } else {
                waiting.last_sent = None;
                self.next_poll_ms = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::LeaseOp;
    use conclave_storage::types::LeaseId;

    fn query(token: u64) -> LeaseQuery {
        LeaseQuery { token: RequestToken(token), id: LeaseId(7), op: LeaseOp::Renew { stream: 0 } }
    }

    fn response(token: u64) -> LeaseQueryResponse {
        LeaseQueryResponse { token: RequestToken(token), lease: Some(LeaseTime { remaining_ms: 5, granted_ms: 6 }) }
    }

    fn tokens(due: Option<(MemberId, Vec<LeaseQuery>)>) -> Vec<(u64, u64)> {
        let Some((to, queries)) = due else { return Vec::new() };
        queries.into_iter().map(|request| (to.0, request.token.0)).collect()
    }

    fn deliver_response(queries: &mut LeaseQueries, now_ms: u64, token: u64) -> usize {
        let mut out = Vec::new();
        queries.handle_responses(now_ms, &[response(token)], &mut out);
        out.len()
    }

    const ONE: Option<(MemberId, Term)> = Some((MemberId(1), Term(1)));

    #[test]
    fn requests_are_resent_after_a_leader_change_or_timeout() {
        let mut queries = LeaseQueries::new(7_000, 500);
        queries.add(0, vec![query(1)]);
        assert_eq!(tokens(queries.due(0, None)), [], "no leader to query");
        assert_eq!(tokens(queries.due(1, ONE)), [(1, 1)]);
        queries.add(2, vec![query(2)]);
        assert_eq!(tokens(queries.due(2, ONE)), [(1, 2)]);
        assert_eq!(tokens(queries.due(500, ONE)), []);
        assert_eq!(tokens(queries.due(501, ONE)), [(1, 1)]);
        assert_eq!(tokens(queries.due(502, ONE)), [(1, 2)]);
        let two = Some((MemberId(2), Term(2)));
        assert_eq!(tokens(queries.due(503, two)), [(2, 1), (2, 2)]);
        assert_eq!(deliver_response(&mut queries, 510, 2), 1);
        assert_eq!(deliver_response(&mut queries, 510, 2), 0, "a duplicate response");
        assert_eq!(tokens(queries.due(7_001, two)), [], "its handler has timed out");
        assert!(queries.waiting.is_empty());
    }

    #[test]
    fn a_stale_response_is_ignored() {
        let mut queries = LeaseQueries::new(7_000, 500);
        queries.add(0, vec![query(1)]);
        assert_eq!(tokens(queries.due(0, ONE)), [(1, 1)]);
        assert_eq!(deliver_response(&mut queries, 501, 1), 0);
        assert_eq!(tokens(queries.due(501, ONE)), [(1, 1)], "resent immediately");
        assert_eq!(deliver_response(&mut queries, 1_001, 1), 1);
    }

    #[test]
    fn excess_requests_go_in_the_next_message() {
        let mut queries = LeaseQueries::new(7_000, 500);
        let count = MAX_LEASE_QUERIES as u64 + 3;
        queries.add(0, (1..=count).map(query).collect());
        assert_eq!(tokens(queries.due(0, ONE)).len(), MAX_LEASE_QUERIES);
        assert_eq!(tokens(queries.due(0, ONE)).len(), 3);
        assert_eq!(tokens(queries.due(0, ONE)).len(), 0);
    }
}
