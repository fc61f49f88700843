//! An independent strict serializability checker that searches windows of a history and ignores revisions.
//!
//! It guards against mistakes in [`super::check`], which derives the write order from revisions. Using only requests,
//! responses and times, it looks for an order in which every response matches a plain map. That is exponential in the
//! worst case, so windows hold 200 requests ([`search`]).
//!
//! - A request that is not fully inside the window is treated as an unconditional write with unknown outcome. A key's
//!   initial value is set by its first observation, if that value was written earlier. Windows overlap by half, so few
//!   requests are checked only at an edge.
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
use conclave_proto::mvccpb::KeyValue;

use super::{Answer, Call, Op, Outcome, Time, Txn};
use search::{Cell, Fact, Search, Step};

/// Requests of a window.
const WINDOW: usize = 200;

/// Checks a history and returns the number of windows.
///
/// # Errors
/// Reports a request that no order of its window explains.
pub fn judge(ops: &[Op]) -> Result<usize, String> {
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
    let is_whole = |step: &&Step| step.called >= from && step.returned.is_some_and(|returned| returned < until);
    let (whole, others): (Vec<_>, Vec<_>) = here.partition(is_whole);
    let mut told = BTreeMap::<Fact, usize>::new();
    whole.iter().flat_map(|step| &step.needs).for_each(|fact| *told.entry(*fact).or_default() += 1);
    let others = others.into_iter().filter_map(|step| {
        // Drop unobserved writes, and keep at most one identical write per observation.
        let is_told =
            |fact: &&Fact| told.get_mut(fact).is_some_and(|left| std::mem::replace(left, left.saturating_sub(1)) > 0);
        let writes: Vec<_> = step.writes.iter().filter(is_told).copied().collect();
        (!writes.is_empty()).then_some(Step { returned: None, needs: Vec::new(), writes, ..*step })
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
    told: BTreeMap<(Bytes, i64), usize>,
}

impl Names {
    fn of(ops: &[Op]) -> Self {
        let mut names = Self::default();
        for op in ops {
            let called = if matches!(op.outcome, Outcome::Refused) { Time::MAX } else { op.called };
            let made = match &op.outcome {
                Outcome::Done { answer: Answer::Txn { succeeded: false, .. }, .. } => None,
                Outcome::Done { revision, .. } => Some(*revision),
                _ => None,
            };
            match &op.call {
                Call::Put { key, value } => names.write(key, value, called, made),
                Call::Delete { key } => names.key(key),
                Call::Txn(Txn { key, puts, delete, .. }) => {
                    delete.iter().chain([key]).for_each(|key| names.key(key));
                    puts.iter().for_each(|(key, value)| names.write(key, value, called, made));
                }
                Call::Read { from, to, .. } if to.is_empty() => names.key(from),
                Call::Read { .. } => {}
            }
        }
        for kv in ops.iter().flat_map(told) {
            names.key(&kv.key);
            let value = names.value(&kv.value);
            names.told.insert((kv.key.clone(), kv.mod_revision), value);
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

    fn write(&mut self, key: &Bytes, value: &Bytes, called: Time, made: Option<i64>) {
        self.key(key);
        let value = self.value(value);
        self.written[value] = called;
        self.told.extend(made.map(|made| ((key.clone(), made), value)));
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
            known => Cell::Holds(*self.told.get(&(txn.key.clone(), known))?),
        };
        Some((self.keys[&txn.key], cell))
    }

    /// Converts a request to a step, or `None` if it neither changes nor observes the current state.
    fn step(&self, n: usize, op: &Op) -> Result<Option<Step>, String> {
        let (returned, answer) = match &op.outcome {
            Outcome::Refused => return Ok(None),
            Outcome::Unknown => (None, None),
            Outcome::Done { returned, answer, .. } => (Some(*returned), Some(answer)),
        };
        let (needs, writes) = match (&op.call, answer) {
            (Call::Put { key, value }, Some(Answer::Put { prev })) => {
                (vec![self.holds(key, prev.as_ref())], vec![self.puts(key, value)])
            }
            (Call::Put { key, value }, _) => (Vec::new(), vec![self.puts(key, value)]),
            (Call::Delete { key }, Some(Answer::Delete { prev: None })) => (vec![self.holds(key, None)], Vec::new()),
            (Call::Delete { key }, Some(Answer::Delete { prev })) => {
                (vec![self.holds(key, prev.as_ref())], vec![self.holds(key, None)])
            }
            (Call::Delete { key }, _) => (Vec::new(), vec![self.holds(key, None)]),
            (Call::Txn(txn), Some(Answer::Txn { succeeded: false, found })) => {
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
            (Call::Read { from, to, linearizable: true, at: 0 }, Some(Answer::Read { kvs })) => {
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
fn told(op: &Op) -> &[KeyValue] {
    let Outcome::Done { answer, .. } = &op.outcome else { return &[] };
    match answer {
        Answer::Read { kvs } => kvs,
        Answer::Put { prev: kv } | Answer::Delete { prev: kv } | Answer::Txn { found: kv, .. } => kv.as_slice(),
    }
}
