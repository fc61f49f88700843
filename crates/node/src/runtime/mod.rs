//! Connects the stages with queues, and runs them on threads (`member`) or one step at a time (`stepped`).
//!
//! # Invariants
//!
//! - A thread that cannot continue stops the process (`thread`), without losing an acknowledged write.
//! - Scheduling is the only difference between `member` and `stepped`. Behaviour belongs in the stages.

pub mod member;
pub(crate) mod queue;
pub mod readiness;
pub mod shared;
pub mod stats;
pub mod stepped;
pub mod thread;
