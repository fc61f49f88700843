//! Transfers snapshots between members.
//!
//! # Invariants
//!
//! - History and log entries that an open snapshot needs are kept until its last reader finishes (`sessions`).
//! - A voter's snapshot never waits for that of a member without a vote (`priority`).
//! - The Raft stage handles only a snapshot's metadata (`coordinator`). Other threads read and write the data.

mod coordinator;
pub mod endpoint;
pub mod pipe;
mod priority;
pub mod sessions;
pub(crate) mod transfer;
