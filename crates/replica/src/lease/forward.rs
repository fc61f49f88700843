//! Forwards lease queries to the leader, the only member that tracks deadlines.
//!
//! A *query* renews a lease or reads its remaining time, for a request *handler* that waits on this member.
//!
//! Unlike a proposal, a query is safe to repeat, since a renewal only extends a deadline. It is resent after a leader
//! change or a timeout, and each attempt has its own token, so the age of a response is known.
//!
//! An etcd client counts the TTL from when it receives the response. `lease::Expiry` adds an allowed delay
//! ([`fresh_ms`]) to each renewal, and an older response is discarded. If responses stay that slow, the extra delay is
//! deducted from the TTL instead. Either way, no lease expires earlier than its client expects.
//!
//! Each pending query belongs to a waiting handler, which bounds their number, and is dropped when the handler
//! times out.

use std::collections::{BTreeMap, VecDeque};

use conclave_storage::types::{MemberId, Term};

use crate::raft::{
    core::MAX_LEASE_QUERIES,
    message::{LeaseOp, LeaseQuery, LeaseQueryResponse, LeaseTime},
    request::RequestToken,
};

/// Returns how long a response may take without counting as late. This is also the retry interval.
///
/// Half an election timeout is ample on a network that can elect leaders, and a new leader extends every lease by a
/// whole election timeout.
#[must_use]
pub(crate) fn fresh_ms(election_ms: u64) -> u64 {
    election_ms / 2
}

/// Selects the attempt number from a token on the wire, which is `boot << BOOT_SHIFT | query number << 8 | attempt`.
///
/// `boot` is chosen at random on each start, so that responses from before a restart are ignored. The token of attempt
/// 0 is the query's *key*.
const ATTEMPT_MASK: u64 = 0xff;
const BOOT_SHIFT: u32 = 48;
/// The difference between the keys of successive queries.
const KEY_STEP: u64 = ATTEMPT_MASK + 1;

/// A late response to one of the first attempts of a renewal is discarded, since a retry may still get the full TTL.
/// After this many attempts, a late response is accepted with a shorter TTL.
const STRICT_ATTEMPTS: usize = 2;

#[derive(Debug)]
struct Waiting {
    /// The query as the handler submitted it. Its token identifies the handler, and is replaced on the wire.
    query: LeaseQuery,
    added_ms: u64,
    /// When each attempt was sent. Attempts beyond [`ATTEMPT_MASK`] reuse the last token and its time, so their
    /// responses can only seem older than they are.
    sent_times_ms: Vec<u64>,
    /// Earlier attempts went to an earlier leader, which may respond without knowing that it was deposed.
    first_valid_attempt: usize,
}

#[derive(Debug)]
struct Retry {
    at_ms: u64,
    key: u64,
}

/// This member's pending lease queries.
#[derive(Debug)]
pub(crate) struct LeaseQueries {
    timeout_ms: u64,
    fresh_ms: u64,
    /// By key (see [`ATTEMPT_MASK`]), and so oldest first.
    waiting: BTreeMap<u64, Waiting>,
    last_key: u64,
    /// Keys of the queries to send to the leader now.
    unsent: VecDeque<u64>,
    /// One for each sent query, earliest first. A query that is answered by then is not repeated.
    retries: VecDeque<Retry>,
    /// The leader at the last `take_due`. When it changes, all waiting queries become `unsent` again.
    leader: Option<(MemberId, Term)>,
}

impl LeaseQueries {
    pub(crate) fn new(boot: u64, timeout_ms: u64, fresh_ms: u64) -> Self {
        Self {
            timeout_ms,
            fresh_ms,
            waiting: BTreeMap::new(),
            last_key: boot << BOOT_SHIFT,
            unsent: VecDeque::new(),
            retries: VecDeque::new(),
            leader: None,
        }
    }

    pub(crate) fn add(&mut self, now_ms: u64, queries: Vec<LeaseQuery>) {
        for query in queries {
            self.last_key = self.last_key.wrapping_add(KEY_STEP);
            let waiting = Waiting { query, added_ms: now_ms, sent_times_ms: Vec::new(), first_valid_attempt: 0 };
            self.waiting.insert(self.last_key, waiting);
            // Without a leader, `take_due` queues all waiting queries once there is one.
            if self.leader.is_some() {
                self.unsent.push_back(self.last_key);
            }
        }
    }

    /// Returns the leader and the queries to send to it now, and schedules their retries. Also drops the queries that
    /// have timed out.
    pub(crate) fn take_due(
        &mut self,
        now_ms: u64,
        leader: Option<(MemberId, Term)>,
    ) -> Option<(MemberId, Vec<LeaseQuery>)> {
        while let Some(oldest) = self.waiting.first_entry()
            && now_ms >= oldest.get().added_ms + self.timeout_ms
        {
            oldest.remove();
        }
        if leader != self.leader {
            self.leader = leader;
            self.unsent = self.waiting.keys().copied().collect();
            self.retries.clear();
            for waiting in self.waiting.values_mut() {
                waiting.first_valid_attempt = waiting.sent_times_ms.len();
            }
        }
        let (to, _) = leader?;

        let overdue = self.retries.partition_point(|retry| retry.at_ms <= now_ms);
        self.unsent.extend(self.retries.drain(..overdue).map(|retry| retry.key));

        let mut due = Vec::new();
        while due.len() < MAX_LEASE_QUERIES
            && let Some(key) = self.unsent.pop_front()
        {
            // The query may have been answered or timed out since it was queued.
            let Some(waiting) = self.waiting.get_mut(&key) else { continue };
            // The leader deducts the wait from the TTL, so it counts towards the age of the response. The limit leaves
            // time for that response, and a retry has its full time.
            let waited_ms = std::mem::take(&mut waiting.query.waited_ms).min(self.fresh_ms / 4);
            if waiting.sent_times_ms.len() as u64 <= ATTEMPT_MASK {
                waiting.sent_times_ms.push(now_ms.saturating_sub(waited_ms));
            }
            let attempt = waiting.sent_times_ms.len() as u64 - 1;
            due.push(LeaseQuery { token: RequestToken(key + attempt), waited_ms, ..waiting.query });
            self.retries.push_back(Retry { at_ms: now_ms + self.fresh_ms.max(1), key });
        }
        (!due.is_empty()).then_some((to, due))
    }

    /// Matches the leader's responses to the waiting queries, and appends each handler's token and result to `out`.
    ///
    /// A response that took longer than `fresh_ms` is *late*, and the excess is deducted from the remaining time. For
    /// the renewal of an etcd lease, it is also deducted from the TTL. With a `fresh_ms` of 500, a TTL of 3,000 ms that
    /// arrives after 700 ms becomes 2,800 ms.
    pub(crate) fn handle_responses(
        &mut self,
        now_ms: u64,
        responses: &[LeaseQueryResponse],
        out: &mut Vec<(RequestToken, Option<LeaseTime>)>,
    ) {
        for &LeaseQueryResponse { token, mut lease } in responses {
            let key = token.0 & !ATTEMPT_MASK;
            let attempt = (token.0 & ATTEMPT_MASK) as usize;
            let Some(waiting) = self.waiting.get(&key) else { continue };
            let Some(sent_ms) = waiting.sent_times_ms.get(attempt) else { continue };
            if attempt < waiting.first_valid_attempt {
                continue;
            }

            let late_ms = now_ms.saturating_sub(sent_ms + self.fresh_ms);
            if late_ms > 0
                && let Some(lease) = lease.as_mut()
            {
                if lease.remaining_ms > 0 {
                    lease.remaining_ms = lease.remaining_ms.saturating_sub_unsigned(late_ms).max(0);
                }

                // Stream 0 marks an etcd lease. The holder of a Conclave session counts its TTL from when it sent the
                // request, so a delay cannot mislead it.
                if matches!(waiting.query.op, LeaseOp::Renew { stream: 0 }) {
                    lease.granted_ms = lease.granted_ms.saturating_sub_unsigned(late_ms);
                    // etcd's clients get whole seconds, and take a TTL of 0 to mean that the lease does not exist.
                    let rounds_to_zero = lease.granted_ms < 1_000;
                    if attempt < STRICT_ATTEMPTS || rounds_to_zero {
                        // The query stays in `waiting`, so `take_due` sends it again.
                        continue;
                    }
                }
            }
            out.push((waiting.query.token, lease));
            self.waiting.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use conclave_storage::types::LeaseId;

    fn query(token: u64) -> LeaseQuery {
        LeaseQuery { token: RequestToken(token), id: LeaseId(7), op: LeaseOp::Renew { stream: 0 }, waited_ms: 0 }
    }

    /// Returns the recipient and the token of each query. The token 0x201 is attempt 1 of query 2.
    fn tokens(due: Option<(MemberId, Vec<LeaseQuery>)>) -> Vec<(u64, u64)> {
        let Some((to, queries)) = due else { return Vec::new() };
        queries.into_iter().map(|request| (to.0, request.token.0)).collect()
    }

    /// Responds to an attempt with a TTL of 3 s. Returns the TTL that the handler gets.
    fn respond(queries: &mut LeaseQueries, now_ms: u64, token: u64) -> Option<i64> {
        let lease = Some(LeaseTime { remaining_ms: 3_000, granted_ms: 3_000 });
        let mut out = Vec::new();
        queries.handle_responses(now_ms, &[LeaseQueryResponse { token: RequestToken(token), lease }], &mut out);
        let (_token, delivered) = out.pop()?;
        Some(delivered?.granted_ms)
    }

    const TIMEOUT_MS: u64 = 7_000;
    const FRESH_MS: u64 = 500;
    const LEADER: Option<(MemberId, Term)> = Some((MemberId(1), Term(1)));

    #[test]
    fn requests_are_resent_after_a_leader_change_or_timeout() {
        let mut queries = LeaseQueries::new(0, TIMEOUT_MS, FRESH_MS);
        queries.add(0, vec![query(1)]);
        assert_eq!(tokens(queries.take_due(0, None)), [], "no leader to query");
        assert_eq!(tokens(queries.take_due(1, LEADER)), [(1, 0x100)]);
        queries.add(2, vec![query(2)]);
        assert_eq!(tokens(queries.take_due(2, LEADER)), [(1, 0x200)]);
        assert_eq!(tokens(queries.take_due(500, LEADER)), []);
        assert_eq!(tokens(queries.take_due(501, LEADER)), [(1, 0x101)]);
        assert_eq!(tokens(queries.take_due(502, LEADER)), [(1, 0x201)]);
        let new_leader = Some((MemberId(2), Term(2)));
        assert_eq!(tokens(queries.take_due(503, new_leader)), [(2, 0x102), (2, 0x202)]);
        assert_eq!(respond(&mut queries, 510, 0x201), None, "from the earlier leader");
        assert_eq!(respond(&mut queries, 510, 0x202), Some(3_000));
        assert_eq!(respond(&mut queries, 510, 0x202), None, "a duplicate response");
        assert_eq!(tokens(queries.take_due(7_001, new_leader)), [], "its handler has timed out");
        assert!(queries.waiting.is_empty());
    }

    #[test]
    fn a_response_from_an_earlier_leader_is_ignored() {
        for next_leader in [None, Some((MemberId(2), Term(2))), Some((MemberId(1), Term(3)))] {
            let mut queries = LeaseQueries::new(0, TIMEOUT_MS, FRESH_MS);
            queries.add(0, vec![query(1)]);
            assert_eq!(tokens(queries.take_due(0, LEADER)), [(1, 0x100)]);
            queries.take_due(1, next_leader);
            assert_eq!(respond(&mut queries, 2, 0x100), None, "{next_leader:?}");
        }
    }

    #[test]
    fn a_resend_does_not_make_a_late_response_fresh() {
        let mut queries = LeaseQueries::new(0, TIMEOUT_MS, FRESH_MS);
        queries.add(0, vec![query(1)]);
        assert_eq!(tokens(queries.take_due(0, LEADER)), [(1, 0x100)]);
        assert_eq!(tokens(queries.take_due(500, LEADER)), [(1, 0x101)]);
        assert_eq!(respond(&mut queries, 501, 0x100), None);
        assert_eq!(respond(&mut queries, 1_000, 0x101), Some(3_000));
    }

    #[test]
    fn the_wait_for_a_batch_counts_towards_the_age_of_the_response() {
        for (now_ms, ttl_ms) in [(500, Some(3_000)), (501, None)] {
            let mut queries = LeaseQueries::new(0, TIMEOUT_MS, FRESH_MS);
            queries.add(100, vec![LeaseQuery { waited_ms: 100, ..query(1) }]);
            assert_eq!(queries.take_due(100, LEADER).map(|(_, sent)| sent[0].waited_ms), Some(100));
            assert_eq!(respond(&mut queries, now_ms, 0x100), ttl_ms);
        }
    }

    #[test]
    fn a_lasting_delay_is_deducted_from_the_ttl() {
        for (now_ms, ttl_ms) in [(1_700, Some(2_800)), (3_501, None)] {
            let mut queries = LeaseQueries::new(0, TIMEOUT_MS, FRESH_MS);
            queries.add(0, vec![query(1)]);
            for attempt in 0..3 {
                assert_eq!(tokens(queries.take_due(attempt * FRESH_MS, LEADER)), [(1, 0x100 + attempt)]);
            }
            assert_eq!(respond(&mut queries, now_ms, 0x102), ttl_ms);
        }
    }

    #[test]
    fn a_response_from_before_a_restart_is_ignored() {
        let mut queries = LeaseQueries::new(1, TIMEOUT_MS, FRESH_MS);
        queries.add(0, vec![query(1)]);
        assert_eq!(tokens(queries.take_due(0, LEADER)).len(), 1);
        assert_eq!(respond(&mut queries, 1, 0x100), None);
    }

    #[test]
    fn excess_requests_go_in_the_next_message() {
        let mut queries = LeaseQueries::new(0, TIMEOUT_MS, FRESH_MS);
        let count = MAX_LEASE_QUERIES as u64 + 3;
        queries.add(0, (1..=count).map(query).collect());
        assert_eq!(tokens(queries.take_due(0, LEADER)).len(), MAX_LEASE_QUERIES);
        assert_eq!(tokens(queries.take_due(0, LEADER)).len(), 3);
        assert_eq!(tokens(queries.take_due(0, LEADER)).len(), 0);
    }
}
