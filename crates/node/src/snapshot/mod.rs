//! Transfers snapshots between members.
//!
//! # Invariants
//!
//! - History and log entries that an open snapshot needs are kept until its last reader finishes (`sessions`).
//! - The Raft stage handles only a snapshot's metadata (`coordinator`). Other threads read and write the data.

mod coordinator;
pub mod pipe;
pub mod sessions;
pub(crate) mod transfer;
