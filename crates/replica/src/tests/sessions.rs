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
        lessor::Keeper,
        pending_queries::{Asked, LeaseDesk},
    },
    raft::{
        message::{LeaseAsk, LeaseWish},
        request::Ticket,
    },
};

const SESSION: LeaseId = LeaseId(1);
const OWN: Term = Term(2);
const TTL_MS: i64 = 5_000;
const GRACE_MS: u64 = 300;

/// A leader whose clock stays at 0.
struct Leader {
    keeper: Keeper,
    desk: LeaseDesk,
}

impl Leader {
    fn new() -> Self {
        let keeper = Keeper::new(1_000);
        keeper.promote(OWN, &State::open(Engine::memory()).read_view(), 0);
        Self { keeper, desk: LeaseDesk::default() }
    }

    fn applies_grant_of(&self, term: Term) {
        let grant = Grant { ttl_ms: TTL_MS, index: LogIndex(1) };
        self.keeper.follow(std::iter::once(LeaseEffect::Granted { id: SESSION, grant, term }), 0);
    }

    fn takes(&self, ticket: Ticket, wish: LeaseWish) {
        let asked = Asked { by: MemberId(4), ask: LeaseAsk { ticket, id: SESSION, wish } };
        self.desk.take(&self.keeper, OWN, 0, vec![(ticket, asked)]);
    }

    fn hears_that_it_broke(&self, stream: u64) {
        self.takes(Ticket(8), LeaseWish::Renew { stream });
        self.takes(Ticket(9), LeaseWish::Hasten { stream, left_ms: GRACE_MS });
    }

    fn left_ms(&self) -> i64 {
        self.keeper.with(OWN, |expiry| expiry.remaining(SESSION, 0)).unwrap().unwrap().0
    }
}

/// Seed 1798282467684 of the simulator.
#[test]
fn a_stream_opened_before_the_grant_is_tracked() {
    for before_the_answer in [false, true] {
        let leader = Leader::new();
        leader.takes(Ticket(1), LeaseWish::Renew { stream: 2 });
        leader.applies_grant_of(OWN);
        if before_the_answer {
            leader.hears_that_it_broke(1);
        }
        let told = leader.desk.confirmed(&leader.keeper, 0, [Ticket(1)]);
        assert_eq!(told[0].answer.lease.unwrap().remaining_ms, TTL_MS);
        leader.hears_that_it_broke(1);
        assert_eq!(leader.left_ms(), TTL_MS, "the second stream was told so");
        leader.hears_that_it_broke(2);
        assert_eq!(leader.left_ms(), GRACE_MS as i64);
    }
}

#[test]
fn an_earlier_leaders_grant_keeps_its_full_ttl() {
    for (term, left_ms) in [(Term(1), TTL_MS), (OWN, GRACE_MS as i64)] {
        let leader = Leader::new();
        leader.applies_grant_of(term);
        leader.hears_that_it_broke(1);
        assert_eq!(leader.left_ms(), left_ms, "granted in term {term}");
    }
}
