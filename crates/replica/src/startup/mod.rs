//! Decides how a member resumes from its disk, or recovers lost data from its peers.
//!
//! # Invariants
//!
//! - Raft starts only from a log and a state that are consistent with each other (`reconcile`).
//! - A member that lost synced data does not start Raft before it has recovered that data (`recovery`).

pub mod reconcile;
pub mod recovery;
