//! Checks that revision order is consistent with real time.

use super::{Call, Op, Outcome, Time, authors::index_of};

/// Checks real-time order and returns the number of stale serializable reads.
pub(super) fn check(ops: &[Op], base: i64, authors: &[usize]) -> Result<usize, String> {
    let floors = floors(ops);
    for (n, revision) in authors.iter().zip(base + 1..) {
        let (op, floor) = (&ops[*n], floors[*n]);
        if revision <= floor {
            return Err(format!("revision {floor} was returned before this call, which created {revision}: {op:?}"));
        }
    }
    let known = known_from(ops, authors);
    let mut behind = 0;
    for (n, op) in ops.iter().enumerate() {
        let Outcome::Done { returned, revision, .. } = op.outcome else { continue };
        if revision < floors[n] {
            if is_strong(op) {
                return Err(format!("stale read: revision {} was returned before this call: {op:?}", floors[n]));
            }
            behind += 1;
        }
        let index = index_of(base, revision);
        if index.is_some_and(|index| known[index] > returned) {
            return Err(format!("it returned before all requests up to revision {revision} were sent: {op:?}"));
        }
    }
    Ok(behind)
}

/// All requests except serializable reads are linearizable.
fn is_strong(op: &Op) -> bool {
    !matches!(op.call, Call::Read { linearizable: false, .. })
}

/// For each request the highest revision that was answered before it was called. Events in the same nanosecond count as
/// concurrent: calls go first.
fn floors(ops: &[Op]) -> Vec<i64> {
    let mut moments = Vec::with_capacity(2 * ops.len());
    for (n, op) in ops.iter().enumerate() {
        moments.push((op.called, None, n));
        if let Outcome::Done { returned, revision, .. } = op.outcome
            && is_strong(op)
        {
            moments.push((returned, Some(revision), n));
        }
    }
    moments.sort_unstable();
    let (mut floors, mut responded) = (vec![0; ops.len()], 0);
    for (_, revision, n) in moments {
        match revision {
            None => floors[n] = responded,
            Some(revision) => responded = responded.max(revision),
        }
    }
    floors
}

/// For each revision after the base, the time when it and all before it had been called.
fn known_from(ops: &[Op], authors: &[usize]) -> Vec<Time> {
    let mut latest = 0;
    let called = |n: &usize| {
        latest = ops[*n].called.max(latest);
        latest
    };
    authors.iter().map(called).collect()
}
