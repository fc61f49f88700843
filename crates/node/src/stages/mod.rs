//! The six stages of a member's event loop.
//!
//! # Invariants
//!
//! - A stage's `step` never waits for input, and reads time and randomness only through `Host`.
//! - Acknowledged writes are readable: apply publishes its view before it responds (assertion in `publish_results`).
//! - The Raft stage never reads the disk for a follower. `catch_up` does.

pub mod apply;
pub(crate) mod apply_stats;
pub(crate) mod catch_up;
mod leader_link;
pub(crate) mod log;
mod log_retention;
pub(crate) mod poison;
pub(crate) mod prefetch;
pub(crate) mod raft;
pub mod reclaim;
mod rest;
mod tick_clock;
pub(crate) mod watch;
mod write_turns;
mod znode_feed;
