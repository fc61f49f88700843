//! Tests the order in which writes reach the log.

use bytes::Bytes;

use super::*;
use crate::raft::call::{CallState, Interest};

const PUT: Cost = Cost::Micros(10);
const SORT: Cost = Cost::Scan;

#[derive(Default)]
struct Member {
    turns: Turns,
    /// Proposed and not yet applied.
    log: VecDeque<Proposal>,
    calls: Vec<(RequestToken, CallState)>,
    is_ordered: bool,
    now_ms: u64,
}

impl Member {
    fn send(&mut self, count: usize, client: u64, cost: Cost) {
        for _ in 0..count {
            let token = RequestToken::new(self.calls.len() as u64 + 1, 0, 0);
            let call = CallState::default();
            call.set(token, Interest::Waiting);
            self.calls.push((token, call.clone()));

            let mut proposals = vec![Proposal::for_call(token, Bytes::new(), call)];
            proposals[0].demand = Some(Demand { client, cost, is_ordered: self.is_ordered });
            self.turns.hold_expensive(self.now_ms, &mut proposals);
            self.log.extend(proposals.into_iter().chain(self.turns.release(self.now_ms, false)));
        }
    }

    fn apply_next(&mut self) -> Demand {
        let proposal = self.log.pop_front().expect("a write is in the log");
        self.turns.finish(self.now_ms, &[proposal.token]);
        self.log.extend(self.turns.release(self.now_ms, false).into_iter().filter(Proposal::is_wanted));
        proposal.demand.expect("every write here has one")
    }

    /// Applies all writes, and checks that they leave nothing behind.
    fn drain(&mut self) -> Vec<Demand> {
        let applied = std::iter::from_fn(|| (!self.log.is_empty()).then(|| self.apply_next())).collect();
        let Turns { accounts, order, in_window, in_allowance, window_used_us, waiting, .. } = &self.turns;
        assert_eq!([accounts.len(), order.len(), in_window.len(), in_allowance.len(), *waiting], [0; 5]);
        assert_eq!(*window_used_us, 0);
        applied
    }
}

#[test]
fn another_clients_write_waits_for_one_of_sixty_scans() {
    for cost in [PUT, Cost::Micros(500), Cost::Micros(5_000), SORT] {
        let mut member = Member::default();
        member.send(60, 1, SORT);
        member.apply_next();
        member.send(1, 99, cost);
        assert_eq!(member.drain().iter().position(|write| write.client == 99), Some(1), "{cost:?}");
    }
}

#[test]
fn a_write_waits_for_four_scans_of_sixty_connections() {
    let mut member = Member::default();
    (0..60).for_each(|client| member.send(1, client, SORT));
    member.apply_next();
    member.send(1, 99, Cost::Micros(500));
    assert_eq!(member.drain().iter().position(|write| write.client == 99), Some(4));
}

#[test]
fn writes_wait_for_a_slow_commit_only_while_apply_is_busy() {
    for (cost, is_apply_idle, commit_ms, expected) in
        [(SORT, false, 80, 1), (SORT, true, 80, 9), (Cost::Micros(5_000), true, 80, 18), (SORT, true, 3_000, 17)]
    {
        let mut member = Member::default();
        member.send(60, 1, cost);
        while member.now_ms < commit_ms {
            member.now_ms += 1;
            member.log.extend(member.turns.release(member.now_ms, is_apply_idle));
        }

        assert_eq!(member.log.len(), expected, "{cost:?}");
        assert_eq!(member.drain().len(), 60);
    }
}

#[test]
fn clients_get_equal_time_even_if_they_send_one_write_at_a_time() {
    let costs_us = [80_000, 8_000, 20_000, 20_000];
    let mut member = Member::default();
    for (client, count) in [5, 5, 1, 1].into_iter().enumerate() {
        member.send(count, client as u64, Cost::Micros(costs_us[client]));
    }

    let mut used_us = [0; 4];
    for _ in 0..2_000 {
        let Demand { client, cost, .. } = member.apply_next();
        used_us[client as usize] += costs_us[client as usize];
        member.send(1, client, cost);
    }
    assert!(used_us.iter().all(|one| one.abs_diff(used_us[0]) < used_us[0] / 10), "{used_us:?}");
}

#[test]
fn slow_scans_leave_half_of_the_time_to_a_bulk_writer() {
    let mut member = Member::default();
    member.send(5, 0, SORT);
    member.send(5, 1, Cost::Micros(5_000));

    let mut scanning_ms = 0;
    while member.now_ms < 30_000 {
        let is_scan = member.log[0].demand.is_some_and(|demand| demand.cost == SORT);
        member.now_ms += if is_scan { 300 } else { 5 };
        scanning_ms += if is_scan { 300 } else { 0 };
        let Demand { client, cost, .. } = member.apply_next();
        member.send(1, client, cost);
    }
    assert!((13_000..17_000).contains(&scanning_ms), "{scanning_ms}");
}

#[test]
fn only_ordered_writes_wait_for_their_own_client() {
    for (is_ordered, position) in [(false, 1), (true, 3)] {
        let mut member = Member { is_ordered, ..Member::default() };
        member.send(3, 1, Cost::Micros(20_000));
        member.send(1, 1, PUT);
        assert_eq!(member.drain().iter().position(|write| write.cost == PUT), Some(position));
    }
}

#[test]
fn overdue_and_abandoned_writes_give_up_their_turns() {
    let mut member = Member::default();
    member.send(3, 1, SORT);
    member.now_ms = 10;
    member.send(3, 1, SORT);
    let end = |(token, call): &(RequestToken, CallState)| call.set(*token, Interest::Ended);

    end(&member.calls[5]);
    let expired: Vec<_> = member.turns.expire(10).iter().map(|proposal| proposal.token.generation()).collect();
    assert_eq!(expired, [2, 3, 6]);

    end(&member.calls[3]);
    member.turns.finish(member.now_ms, &[member.calls[3].0]);
    assert_eq!(member.drain().len(), 2);
}

#[test]
fn time_that_a_light_client_left_unused_is_no_debt() {
    const HEAVY: Cost = Cost::Micros(100_000);
    let mut member = Member::default();
    member.send(10, 1, HEAVY);
    member.send(1, 2, Cost::Micros(100));
    for _ in 0..1_000 {
        let Demand { client, cost, .. } = member.apply_next();
        member.send(1, client, cost);
    }

    member.send(100, 3, HEAVY);
    assert!(member.drain()[..20].iter().filter(|write| write.client == 1).count() >= 7);
}
