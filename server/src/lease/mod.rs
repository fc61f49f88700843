//! Leases: keys that go away unless someone says in time that they shall stay.
//!
//! The *table* is replicated: which leases there are, with what time to live, and which keys hang on each. It knows
//! durations only. The *expiry* is the leader's alone: when each lease runs out, on the leader's own monotonic clock.
//! The two meet in the log: the end of a lease that ran out is proposed, and only when that is applied anything is deleted.
//!
//! *Invariants*
//! - A key hangs on at most one lease, the one that its current version names (`state`'s model test compares the two
//!   tables after each entry).
//! - No lease is handed out as expired before its time to live has passed since the last renewal that was answered,
//!   whoever led then (`expiry` model test, `node::tests::leases`, simulator). A new leader goes on from what was *noted* in
//!   the log as left of a lease, and whoever renews a lease of which something is noted is answered once that is taken
//!   back ([`Expiry::is_settled`]).
//! - A lease outlives its time by little, also when leaders change: by half of it, or five minutes where that is less, and
//!   an election timeout (`left_is_remembered`).
//! - Leases that run out together do not hold up writes: few are on their way at a time (`few_are_on_their_way`, `backlog`).
//! - An expiry is of one grant: a lease that was granted later under the same id outlives it (`state` script `leases`,
//!   simulator with ids that are used again).
//! - A lease that ran out is not renewed any more, though it is not revoked yet: a client that was told so must find its
//!   keys deleted.
//! - Nothing here grows with the number of keys in memory: the table lives in the engine, the expiry holds one entry a
//!   lease.
//!
//! *Life of a lease*: granted through the log → the leader's expiry learns of it from the entry's effects → renewals
//! move its deadline, without the log → when half of its time went by without one, the leader notes what is left → it runs
//! out, and the leader proposes its end in its own term, in one command with others that ran out → apply deletes their keys
//! in one revision, sorted, and the leases → the expiry forgets them.
//!
//! *Not here*: proposing (`node`), deleting keys (`state`).
//!
//! References: etcd's `server/lease/lessor.go` for behaviour that clients can see.

mod backlog;
mod expiry;
mod table;
#[cfg(test)]
mod tests;
mod ttl;

pub use expiry::{Expiry, FEW_HANDED_OUT, Note};
pub use table::*;
pub use ttl::{MAX_TTL_SECONDS, clamp_ttl};
