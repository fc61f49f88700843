//! Implements leases, whose keys are deleted unless the lease is renewed in time.
//!
//! The *table* is replicated and holds each lease's TTL and attached keys. It stores durations only. The *expiry*
//! exists only on the leader and holds deadlines on its monotonic clock.
//!
//! A lease is granted through the log, and the leader starts tracking it from the entry's effects. Renewals move its
//! deadline without using the log. After half the TTL without a renewal, the leader checkpoints the remaining time.
//! When leases expire, the leader proposes their removal in one command, in its own term. Nothing is deleted until that
//! is applied: apply deletes the keys in sorted order in one revision, then the leases, and the leader stops tracking
//! them.
//!
//! `node` proposes, and `state` deletes the keys. Client-visible behaviour follows etcd's `server/lease/lessor.go`.
//!
//! # Invariants
//!
//! - A key is attached to at most one lease, the one in its current version (`state`'s model test compares the two
//!   tables after each entry).
//! - No lease expires before its TTL has passed since the last renewal acknowledged by any leader (`expiry` model test,
//!   `replica::tests::leases`, simulator). A new leader resumes from the checkpoint, so a renewal is acknowledged only
//!   once the checkpoint is cleared ([`Expiry::is_settled`]).
//! - Even across leader changes, a lease overruns by at most half its TTL or five minutes, whichever is less, plus an
//!   election timeout (`remaining_ttl_is_checkpointed`).
//! - Mass expiry does not stall writes, because few expiries are in flight at a time (`in_flight_expiries_are_bounded`).
//! - An expiry applies to one grant, not to a later lease with the same ID (`state` script `leases`, simulator with
//!   reused IDs).
//! - An expired lease cannot be renewed, even before it is revoked: a client that learns of the expiry must find its
//!   keys deleted.
//! - Memory does not grow with the number of keys. The table is in the engine, and the expiry holds one entry per
//!   lease.

mod expiry;
mod pace;
mod table;
#[cfg(test)]
mod tests;
mod ttl;

pub use expiry::{EXPIRY_BATCH, Expiry, Lapse, TtlCheckpoint};
pub use pace::{MAX_RENEWAL_WAIT_MS, Pace};
pub use table::*;
pub use ttl::{MAX_TTL_SECONDS, clamp_ttl};
