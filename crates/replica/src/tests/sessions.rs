//! Tests a leader that applies a session's grant late, after the holder has moved to another stream. Messages from the
//! first stream also arrive late.

use conclave_state::{
    lease::Grant,
    state::{LeaseEffect, State},
};
use conclave_storage::{
    engine::Engine,
    types::{LeaseId, LogIndex, MemberId, Term},
};

use crate::{
    lease::{
        lessor::Lessor,
        pending_queries::{PendingLeaseQueries, ReceivedQuery},
    },
    raft::{
        message::{LeaseOp, LeaseQuery},
        request::RequestToken,
    },
};

const SESSION: LeaseId = LeaseId(1);
const OWN: Term = Term(2);
const TTL_MS: i64 = 5_000;
const GRACE_MS: u64 = 300;

/// A leader whose clock stays at 0.
struct Leader {
    lessor: Lessor,
    pending_queries: PendingLeaseQueries,
}

impl Leader {
    fn new() -> Self {
        let lessor = Lessor::new(1_000);
        lessor.promote(OWN, &State::open(Engine::memory()).read_view(), 0);
        Self { lessor, pending_queries: PendingLeaseQueries::default() }
    }

    fn applies_grant_of(&self, term: Term) {
        let grant = Grant { ttl_ms: TTL_MS, index: LogIndex(1) };
        self.lessor.follow(std::iter::once(LeaseEffect::Granted { id: SESSION, grant, term }), 0);
    }

    fn handle_query(&self, token: RequestToken, op: LeaseOp) {
        let request = ReceivedQuery { by: MemberId(4), query: LeaseQuery { token, id: SESSION, op, waited_ms: 0 } };
        self.pending_queries.start(&self.lessor, OWN, 0, vec![(token, request)]);
    }

    fn stream_broke(&self, stream: u64) {
        self.handle_query(RequestToken(8), LeaseOp::Renew { stream });
        self.handle_query(RequestToken(9), LeaseOp::Shorten { stream, remaining_ms: GRACE_MS, silent: Some(false) });
    }

    fn remaining_ms(&self) -> i64 {
        self.lessor.with(OWN, |expiry| expiry.remaining(SESSION, 0)).unwrap().unwrap().0
    }
}

/// Seed 1798282467684 of the simulator.
#[test]
fn a_stream_opened_before_the_grant_is_tracked() {
    for before_the_response in [false, true] {
        let leader = Leader::new();
        leader.handle_query(RequestToken(1), LeaseOp::Renew { stream: 2 });
        leader.applies_grant_of(OWN);
        if before_the_response {
            leader.stream_broke(1);
        }
        let responses = leader.pending_queries.confirmed(&leader.lessor, 0, [RequestToken(1)]);
        assert_eq!(responses[0].response.lease.unwrap().remaining_ms, TTL_MS);
        leader.stream_broke(1);
        assert_eq!(leader.remaining_ms(), TTL_MS, "the second stream was notified");
        leader.stream_broke(2);
        assert_eq!(leader.remaining_ms(), GRACE_MS as i64);
    }
}

#[test]
fn an_earlier_leaders_grant_keeps_its_full_ttl() {
    for (term, remaining_ms) in [(Term(1), TTL_MS), (OWN, GRACE_MS as i64)] {
        let leader = Leader::new();
        leader.applies_grant_of(term);
        leader.stream_broke(1);
        assert_eq!(leader.remaining_ms(), remaining_ms, "granted in term {term}");
    }
}
