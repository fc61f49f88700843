//! Gives each waiter a *turn*: a time at which no other waiter plans to ask for permits.
//!
//! A turn is only a hint, so a waiter that is cancelled or killed uses up nothing. The last waiter in line checks for
//! permits that lie unused. If it finds one, it ends the line, and the others wake and form a new one.
//!
//! Taking a turn cannot conflict, because the key's version counts the turns.

use conclave_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request, response_op::Response};
use serde::{Deserialize, Serialize};

use super::rate::NS_PER_MS;
use crate::{
    Error, KeyValue,
    store::{KeyPrefix, decode, encode},
};

pub(super) const KEY: &str = "later";
/// This key is written when a line ends.
pub(super) const END_KEY: &str = "forget";
/// If a permit lies unused for this long, the waiter whose turn it was has gone.
pub(super) const ABSENCE_NS: u128 = 500 * NS_PER_MS;

/// The turn after version `after_version` of the key is at `from_ns`, and each later one follows by `step_ns`.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Timetable {
    after_version: i64,
    from_ns: u128,
    step_ns: u128,
}

impl Timetable {
    fn turn_after(self, version: i64) -> u128 {
        let taken = u128::try_from(version.saturating_sub(self.after_version)).unwrap_or(0);
        self.from_ns.saturating_add(self.step_ns.saturating_mul(taken))
    }
}

/// The state of the key. All of it is 0 if the key is absent.
#[derive(Clone, Copy, Default)]
pub(super) struct Line {
    version: i64,
    next_turn_ns: u128,
}

impl Line {
    pub(super) fn decode(kv: Option<&KeyValue>) -> Result<Self, Error> {
        let Some(kv) = kv else { return Ok(Self::default()) };
        Ok(Self { version: kv.version, next_turn_ns: decode::<Timetable>(kv)?.turn_after(kv.version) })
    }

    pub(super) fn has_turns_after(self, time_ns: u128) -> bool {
        self.next_turn_ns > time_ns
    }
}

/// The state at an attempt that got no permit.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) line: Line,
    pub(super) now_ns: u128,
    /// When the bucket has the permits. It is after `now_ns`, unless the waiter left them to an earlier turn.
    pub(super) available_ns: u128,
    /// The time in which they are replenished.
    pub(super) cost_ns: u128,
}

pub(super) struct Turn {
    due_ns: u128,
    /// The key's version after this turn was taken.
    version: i64,
}

impl Turn {
    /// Joins the end of the line. Returns the turn, and the time of the next attempt.
    pub(super) async fn take(prefix: &KeyPrefix, wait: Wait) -> Result<(Self, u128), Error> {
        let Wait { line, available_ns, cost_ns, .. } = wait;
        let timetable =
            Timetable { after_version: line.version, from_ns: line.next_turn_ns.max(available_ns), step_ns: cost_ns };
        let put = PutRequest { key: prefix.key(KEY), value: encode(&timetable), prev_kv: true, ..Default::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let response = prefix.store.write(TxnRequest { success, ..Default::default() }).await?;

        // Others may have joined since the read. The response to a repeated write does not tell, so two may share a turn.
        let previous = response.responses.into_iter().find_map(|operation| match operation.response {
            Some(Response::ResponsePut(put)) => put.prev_kv,
            _ => None,
        });
        let previous_version = previous.map_or(line.version, |kv| kv.version);
        let turn = Self { due_ns: timetable.turn_after(previous_version), version: previous_version + 1 };
        let check_ns = turn.check_ns(available_ns);
        Ok((turn, check_ns))
    }

    /// Returns whether waiters with earlier turns may still come.
    pub(super) fn is_early(&self, line: Line, now_ns: u128) -> bool {
        self.is_in(line) && now_ns < self.due_ns
    }

    /// Returns the time of the next attempt, or `None` if the waiter needs a new turn.
    pub(super) fn next_attempt_ns(&self, wait: Wait) -> Option<u128> {
        let Wait { line, now_ns, available_ns, cost_ns } = wait;
        if self.is_early(line, now_ns) {
            let is_last = self.version == line.version;
            return Some(if is_last { self.check_ns(available_ns) } else { self.due_ns });
        }

        // Each grant takes a moment, which delays the later turns. After a long delay, several waiters would ask at once.
        (self.is_in(line) && available_ns.saturating_sub(self.due_ns) < cost_ns / 2).then_some(available_ns)
    }

    fn is_in(&self, line: Line) -> bool {
        self.version <= line.version && self.due_ns < line.next_turn_ns
    }

    fn check_ns(&self, available_ns: u128) -> u128 {
        self.due_ns.min(available_ns.saturating_add(ABSENCE_NS))
    }
}
