//! Carries lease queries to the leader, and its responses back.
//!
//! A *lease query* renews or shortens a lease, or asks for its remaining time. Only the leader tracks deadlines, so:
//!
//! 1. The member that has the client's request sends the query to the leader (`send_lease_queries`).
//! 2. The leader hands the query to the driver's caller, which executes it. The query also waits, like a linearizable
//!    read, for a ReadIndex round that confirms the leadership (`receive_lease_queries`). If the sender and the leader
//!    are a quorum, the sender confirms it instead (`lease::pending_queries` has the safety argument).
//! 3. The caller then gives the response to the driver, which returns it to the first member (`route_lease_responses`).
//!
//! The leader's own queries take the same steps, without messages.

use conclave_storage::{fs::LogIo, types::MemberId};

use super::{Driver, Effects};
use crate::{
    lease::pending_queries::{AddressedResponse, ReceivedQuery},
    raft::{
        core::MAX_LEASE_QUERIES,
        message::{Extension, LeaseQuery, LeaseQueryResponse, Message, MessageKind},
        request::RequestToken,
    },
};

impl<Io: LogIo> Driver<Io> {
    /// Queues a peer's queries, which were sent in this leader's term.
    pub(super) fn receive_lease_queries(&mut self, now_ms: u64, message: &Message, effects: &mut Effects) {
        let tokens = self.start_lease_queries(message.from, message.lease_queries(), effects);

        // `log_term` is the term in which the peer asked. It counts towards the quorum only if that is this leader's.
        let status = self.core.raft_status();
        if message.log_term == status.term && status.term_committed && self.core.is_quorum_with(message.from) {
            effects.confirm_reads(status.commit, tokens);
        } else {
            self.reads.add(now_ms, tokens);
        }
    }

    /// Hands queries to the caller. Returns the tokens under which they wait for a confirmation of the leadership.
    fn start_lease_queries(
        &mut self,
        by: MemberId,
        queries: &[LeaseQuery],
        effects: &mut Effects,
    ) -> Vec<RequestToken> {
        let mut tokens = Vec::with_capacity(queries.len());
        for &query in queries {
            let token = self.next_query_token();
            tokens.push(token);
            effects.lease_queries.push((token, ReceivedQuery { by, query }));
        }
        tokens
    }

    /// Returns a new token under which a lease query or a recovery request waits for its ReadIndex round.
    pub(super) fn next_query_token(&mut self) -> RequestToken {
        self.last_query_token += 1;
        RequestToken::for_lease_query(self.last_query_token)
    }

    /// Sends pending lease queries to the leader.
    pub(super) fn send_lease_queries(&mut self, now_ms: u64, effects: &mut Effects) {
        let status = self.core.raft_status();
        // Before the term's first commit, rounds are not answered and the leader tracks no deadlines.
        let leader = status.leader.filter(|_| status.term_committed).map(|leader| (leader, status.term));
        while let Some((to, queries)) = self.lease_queries.take_due(now_ms, leader) {
            if to == self.member {
                let tokens = self.start_lease_queries(to, &queries, effects);
                self.reads.add(now_ms, tokens);
            } else {
                let mut message = Message::new(MessageKind::LeaseQuery, self.member, to, status.term);
                message.log_term = status.term;
                effects.send.push(message.with(Extension::LeaseQueries(queries)));
            }
        }
    }

    /// Routes lease responses to local handlers or, batched per member, to peers.
    pub(super) fn route_lease_responses(
        &mut self,
        now_ms: u64,
        mut responses: Vec<AddressedResponse>,
        effects: &mut Effects,
    ) {
        responses.sort_by_key(|addressed| addressed.to);
        let term = self.core.raft_status().term;
        for group in responses.chunk_by(|addressed, next| addressed.to == next.to) {
            for batch in group.chunks(MAX_LEASE_QUERIES) {
                let replies: Vec<LeaseQueryResponse> = batch.iter().map(|addressed| addressed.response).collect();
                let to = batch[0].to;
                if to == self.member {
                    self.lease_queries.handle_responses(now_ms, &replies, &mut effects.lease_responses);
                } else {
                    let message = Message::new(MessageKind::LeaseQueryResponse, self.member, to, term);
                    effects.send.push(message.with(Extension::LeaseResponses(replies)));
                }
            }
        }
    }
}
