//! Connects the stages with queues, and runs them on threads (`member`) or one step at a time (`stepped`).
//!
//! # Invariants
//!
//! - A thread that cannot continue stops the process (`thread`), without losing an acknowledged write.
//! - Scheduling is the only difference between `member` and `stepped`. Behaviour belongs in the stages.
//! - `shared` and the types of its fields import neither a stage nor `Handle`. They reach the Raft stage through `event`.

pub(crate) mod event;
pub mod identity;
pub mod member;
pub(crate) mod queue;
pub mod readiness;
pub(crate) mod reclaim_signals;
pub mod revocations;
pub(crate) mod shared;
pub mod stats;
pub mod stepped;
pub mod thread;
pub(crate) mod znode_subscriber;
