//! Tracks lease deadlines on the leader, and routes lease queries to it.
//!
//! # Invariants
//!
//! - A leader acknowledges a renewal only after extending the deadline and then confirming its leadership
//!   (`pending_queries`, `tests::leases`).
//! - A renewal waits for apply only if an unapplied entry concerns its lease (`unapplied`).

pub mod deferred;
pub(crate) mod forward;
pub mod lessor;
pub mod pending_queries;
mod unapplied;
mod zookeeper;
