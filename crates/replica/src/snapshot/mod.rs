//! Stores and installs a snapshot from the leader.
//!
//! # Invariants
//!
//! - A snapshot is installed atomically, despite a crash at any point in receiving it, restarting the log or replacing
//!   the state.

pub mod install;
pub mod staging;
