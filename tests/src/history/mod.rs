//! Checks client histories of real processes for strict serializability, using revisions.
//!
//! The general problem is exponential. Here every response carries its revision, so the write order is known and only
//! needs checking. The inputs are:
//!
//! - The committed history: all events since revision 1, from one watch. [`CommittedHistory::new`] rejects missing or split
//!   revisions, and inconsistent versions or create revisions.
//! - The client history: each request's call time, return time and response, or an unknown outcome.
//!
//! *Invariants* that [`check`] enforces:
//!
//! - Each response matches the state at its revision; a write's response matches its effect on the previous state
//!   (`responses`).
//! - Exactly one request created each revision, and no request created two. Unique values prove this; a delete with
//!   unknown outcome may explain at most one revision (`authors`).
//! - A rejected request created no revision. A request with unknown outcome created at most one.
//! - A write's revision exceeds that of every response before its call, and a linearizable read's is at least as high.
//!   No revision is observed before its write was called (`clocks`). A serializable read may be stale, but must match
//!   its revision.
//!
//! The check is O(n log n): a million requests take seconds. Tests verify that it accepts a model's histories and
//! rejects about three dozen mutations. [`windows`] is an independent checker that ignores revisions.
//!
//! [`crate::chaos`] produces the histories. The simulator instead checks against the log itself, in
//! [`conclave_sim::invariants`].

mod authors;
mod clocks;
mod committed;
pub mod holds;
mod responses;
pub mod windows;

#[cfg(test)]
mod model;
#[cfg(test)]
mod mutations;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;

pub use committed::{CommittedHistory, FRESH};

/// Only keys with this prefix may be attached to leases.
pub const LEASED: &str = "l/";

/// Nanoseconds of one monotonic clock that all clients share.
pub type Time = u64;

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Op {
    pub client: usize,
    /// The contacted member, for error messages only.
    pub member: usize,
    pub called: Time,
    pub call: Call,
    pub outcome: Outcome,
}

#[derive(Clone, Debug)]
pub enum Call {
    /// Asks for the previous key-value.
    Put {
        key: Bytes,
        value: Bytes,
    },
    /// Deletes one key and requests the previous key-value.
    Delete {
        key: Bytes,
    },
    Txn(Txn),
    /// Reads `from..to`, or one key if `to` is empty. A non-zero `at` selects a past revision.
    Read {
        from: Bytes,
        to: Bytes,
        linearizable: bool,
        at: i64,
    },
}

/// If `key` has this mod revision (0: it does not exist), puts and then deletes; if not, reads `key`.
#[derive(Clone, Debug)]
pub struct Txn {
    pub key: Bytes,
    pub mod_revision: i64,
    /// At least one put. Values are globally unique; keys differ from each other and from `delete`.
    pub puts: Vec<(Bytes, Bytes)>,
    pub delete: Option<Bytes>,
}

#[derive(Clone, Debug)]
pub enum Outcome {
    Done {
        returned: Time,
        /// The header's revision.
        revision: i64,
        response: OpResult,
    },
    /// The request is known to have had no effect.
    Rejected,
    /// The request may take effect at most once, at any later time.
    Unknown,
}

#[derive(Clone, Debug)]
pub enum OpResult {
    Put {
        prev: Option<KeyValue>,
    },
    Delete {
        prev: Option<KeyValue>,
    },
    /// `found` is the result of the failure branch's read.
    Txn {
        succeeded: bool,
        found: Option<KeyValue>,
    },
    Read {
        kvs: Vec<KeyValue>,
    },
}

/// Coverage counters, so that an empty history does not pass unnoticed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub done: usize,
    pub rejected: usize,
    pub unknown: usize,
    /// Requests with unknown outcome that took effect.
    pub unknown_effective: usize,
    pub writes: usize,
    pub txns_failed: usize,
    pub reads: usize,
    /// Stale serializable reads.
    pub stale_reads: usize,
}

impl Summary {
    pub fn add(&mut self, other: Self) {
        self.done += other.done;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.unknown_effective += other.unknown_effective;
        self.writes += other.writes;
        self.txns_failed += other.txns_failed;
        self.reads += other.reads;
        self.stale_reads += other.stale_reads;
    }
}

/// Checks a client history against the committed history.
///
/// # Errors
/// Describes the first violation.
pub fn check(ops: &[Op], committed: &CommittedHistory) -> Result<Summary, String> {
    let mut authors = authors::Authors::new(committed);
    for (n, op) in ops.iter().enumerate() {
        responses::check(n, op, committed, &mut authors).map_err(|reason| format!("{reason}\n  in {op:?}"))?;
    }
    authors.attribute_lost_deletes(ops, committed)?;
    let authors = authors.finish(committed)?;
    let stale_reads = clocks::check(ops, committed.base, &authors)?;
    let count = |of: &dyn Fn(&Op) -> bool| ops.iter().filter(|op| of(op)).count();
    let unknown = |op: &Op| matches!(op.outcome, Outcome::Unknown);
    Ok(Summary {
        done: count(&|op| matches!(op.outcome, Outcome::Done { .. })),
        rejected: count(&|op| matches!(op.outcome, Outcome::Rejected)),
        unknown: count(&unknown),
        unknown_effective: authors.iter().filter(|&&n| unknown(&ops[n])).count(),
        writes: authors.len(),
        txns_failed: count(&|op| {
            matches!(op.outcome, Outcome::Done { response: OpResult::Txn { succeeded: false, .. }, .. })
        }),
        reads: count(&|op| matches!(op.outcome, Outcome::Done { response: OpResult::Read { .. }, .. })),
        stale_reads,
    })
}
