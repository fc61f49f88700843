//! An independent strict serializability checker that searches windows of a history and ignores revisions.
//!
//! It guards against mistakes in [`super::check`], which derives the write order from revisions. Using only requests,
//! responses and times, it looks for an order in which every response matches a plain map. That is exponential in the
//! worst case, so windows hold 200 requests ([`search`]).
//!
//! - A request that is not fully inside the window is treated as an unconditional write with unknown outcome. A key's
//!   initial value is set by its first observation, if that value was written earlier. Windows overlap by half, so few
//!   requests are checked only at an edge.
//! - If a transaction is at an edge or has no response, its delete may take effect apart from its puts. Only the other
//!   checker finds that it was not atomic.
//! - A mod revision serves only as a name for a value that a client observed.
//! - Historical and serializable reads can only be checked by revision, so they are omitted.
//!
//! References: Wing and Gong, *Testing and verifying concurrent objects* (1993); Lowe, *Testing for linearizability*
//! (2017).

mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;

use super::{Call, Op, OpResult, Outcome, Time, Txn};
use search::{Cell, Fact, Search, Step};

/// Requests of a window.
const WINDOW: usize = 200;

/// Checks a history and returns the number of windows.
///
/// # Errors
/// Reports a request that no order of its window explains.
pub fn check(ops: &[Op]) -> Result<usize, String> {
    let names = Names::of(ops);
    let steps: Vec<_> = ops.iter().enumerate().map(|(n, op)| names.step(n, op)).collect::<Result<_, _>>()?;
    let mut steps: Vec<_> = steps.into_iter().flatten().collect();
    steps.sort_by_key(|step| step.called);
    let mut windows = 0;
    for first in (0..steps.len()).step_by(WINDOW / 2) {
        let until = steps.get(first + WINDOW).map_or(Time::MAX, |step| step.called);
        let from = steps[first].called;
        let steps = window(&steps, from, until);
        let found = Search { steps, keys: names.keys.len(), from, written: &names.written }.run();
        found.map_err(|n| format!("no linearization explains the responses up to {:?}", ops[n]))?;
        windows += 1;
        if until == Time::MAX {
            break;
        }
    }
    Ok(windows)
}

/// Returns the steps fully inside the window, plus the other writes that they observed.
fn window(all: &[Step], from: Time, until: Time) -> Vec<Step> {
    let called = all.iter().take_while(|step| step.called < until);
    let here = called.filter(|step| step.returned.is_none_or(|returned| returned >= from));
    let is_complete = |step: &&Step| step.called >= from && step.returned.is_some_and(|returned| returned < until);
    let (whole, others): (Vec<_>, Vec<_>) = here.partition(is_complete);
    let mut reported = BTreeMap::<Fact, usize>::new();
    whole.iter().flat_map(|step| &step.needs).for_each(|fact| *reported.entry(*fact).or_default() += 1);
    let others = others.into_iter().flat_map(|step| {
        // Drop unobserved writes, and keep at most one identical write per observation.
        let is_handled = |fact: &&Fact| {
            reported
                .get_mut(fact)
                .is_some_and(|remaining| std::mem::replace(remaining, remaining.saturating_sub(1)) > 0)
        };
        // A delete that is kept may stand for another that is dropped, so it must not be tied to its transaction's puts.
        let (deletes, puts): (Vec<_>, Vec<_>) =
            step.writes.iter().filter(is_handled).partition(|(_, cell)| *cell == Cell::Absent);
        let parts = [puts, deletes].into_iter().filter(|writes| !writes.is_empty());
        parts.map(|writes| Step { returned: None, needs: Vec::new(), writes, ..*step })
    });
    whole.into_iter().cloned().chain(others).collect()
}

/// Interned keys and values.
#[derive(Default)]
struct Names {
    keys: BTreeMap<Bytes, usize>,
    values: BTreeMap<Bytes, usize>,
    /// Call time of each value's write, or `Time::MAX` if there is none.
    written: Vec<Time>,
    /// Observed values by key and mod revision.
    observed: BTreeMap<(Bytes, i64), usize>,
}

impl Names {
    fn of(ops: &[Op]) -> Self {
        let mut names = Self::default();
        for op in ops {
            let called = if matches!(op.outcome, Outcome::Rejected) { Time::MAX } else { op.called };
            let written_at = match &op.outcome {
                Outcome::Done { response: OpResult::Txn { succeeded: false, .. }, .. } => None,
                Outcome::Done { revision, .. } => Some(*revision),
                _ => None,
            };
            match &op.call {
                Call::Put { key, value } => names.write(key, value, called, written_at),
                Call::Delete { key } => names.key(key),
                Call::Txn(Txn { key, puts, delete, .. }) => {
                    delete.iter().chain([key]).for_each(|key| names.key(key));
                    puts.iter().for_each(|(key, value)| names.write(key, value, called, written_at));
                }
                Call::Read { from, to, .. } if to.is_empty() => names.key(from),
                Call::Read { .. } => {}
            }
        }
        for kv in ops.iter().flat_map(returned_kvs) {
            names.key(&kv.key);
            let value = names.value(&kv.value);
            names.observed.insert((kv.key.clone(), kv.mod_revision), value);
        }
        names
    }

    fn key(&mut self, key: &Bytes) {
        let next = self.keys.len();
        self.keys.entry(key.clone()).or_insert(next);
    }

    fn value(&mut self, value: &Bytes) -> usize {
        let next = self.values.len();
        self.written.resize(next + 1, Time::MAX);
        *self.values.entry(value.clone()).or_insert(next)
    }

    fn write(&mut self, key: &Bytes, value: &Bytes, called: Time, revision: Option<i64>) {
        self.key(key);
        let value = self.value(value);
        self.written[value] = called;
        self.observed.extend(revision.map(|revision| ((key.clone(), revision), value)));
    }

    fn holds(&self, key: &Bytes, kv: Option<&KeyValue>) -> Fact {
        (self.keys[key], kv.map_or(Cell::Absent, |kv| Cell::Holds(self.values[&kv.value])))
    }

    fn puts(&self, key: &Bytes, value: &Bytes) -> Fact {
        (self.keys[key], Cell::Holds(self.values[value]))
    }

    /// Returns the transaction's condition, or `None` if its mod revision was never observed.
    fn compared(&self, txn: &Txn) -> Option<Fact> {
        let cell = match txn.mod_revision {
            0 => Cell::Absent,
            known => Cell::Holds(*self.observed.get(&(txn.key.clone(), known))?),
        };
        Some((self.keys[&txn.key], cell))
    }

    /// Converts a request to a step, or `None` if it neither changes nor observes the current state.
    fn step(&self, n: usize, op: &Op) -> Result<Option<Step>, String> {
        let (returned, response) = match &op.outcome {
            Outcome::Rejected => return Ok(None),
            Outcome::Unknown => (None, None),
            Outcome::Done { returned, response, .. } => (Some(*returned), Some(response)),
        };
        let (needs, writes) = match (&op.call, response) {
            (Call::Put { key, value }, Some(OpResult::Put { prev })) => {
                (vec![self.holds(key, prev.as_ref())], vec![self.puts(key, value)])
            }
            (Call::Put { key, value }, _) => (Vec::new(), vec![self.puts(key, value)]),
            (Call::Delete { key }, Some(OpResult::Delete { prev: None })) => (vec![self.holds(key, None)], Vec::new()),
            (Call::Delete { key }, Some(OpResult::Delete { prev })) => {
                (vec![self.holds(key, prev.as_ref())], vec![self.holds(key, None)])
            }
            (Call::Delete { key }, _) => (Vec::new(), vec![self.holds(key, None)]),
            (Call::Txn(txn), Some(OpResult::Txn { succeeded: false, found })) => {
                let found = self.holds(&txn.key, found.as_ref());
                if self.compared(txn) == Some(found) {
                    return Err(format!("it failed although its compare held: {op:?}"));
                }
                (vec![found], Vec::new())
            }
            (Call::Txn(txn), _) => {
                let puts = txn.puts.iter().map(|(key, value)| self.puts(key, value));
                let writes = puts.chain(txn.delete.iter().map(|key| self.holds(key, None))).collect();
                (self.compared(txn).into_iter().collect(), writes)
            }
            (Call::Read { from, to, linearizable: true, at: 0 }, Some(OpResult::Read { kvs })) => {
                let inside = |key: &&Bytes| if to.is_empty() { *key == from } else { *key >= from && *key < to };
                let kv = |key: &Bytes| kvs.iter().find(|kv| kv.key == *key);
                (self.keys.keys().filter(inside).map(|key| self.holds(key, kv(key))).collect(), Vec::new())
            }
            (Call::Read { .. }, _) => return Ok(None),
        };
        Ok(Some(Step { op: n, called: op.called, returned, needs, writes }))
    }
}

/// Returns the key-values in a response.
fn returned_kvs(op: &Op) -> &[KeyValue] {
    let Outcome::Done { response, .. } = &op.outcome else { return &[] };
    match response {
        OpResult::Read { kvs } => kvs,
        OpResult::Put { prev: kv } | OpResult::Delete { prev: kv } | OpResult::Txn { found: kv, .. } => kv.as_slice(),
    }
}
