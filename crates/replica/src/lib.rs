//! The replication protocol of one member: Raft, its log, and the decisions built on them.
//!
//! The caller supplies the clock ([`host`]) and the file system, and carries out the returned effects. This crate opens
//! no socket. Start reading at [`raft::driver`].

pub mod host;
pub mod housekeeping;
pub mod lease;
pub mod log;
pub mod raft;
pub mod snapshot;
pub mod startup;
#[cfg(any(test, feature = "testing"))]
pub mod tests;
pub mod throttle;
