//! The replicated state machine, its tables, watches and snapshots.
//!
//! The same committed entries produce the same state on every member, so this crate uses no async runtime, clock,
//! randomness or thread. Start reading at [`state`].

pub mod alarm;
pub mod auth;
pub mod bump;
pub mod error;
pub mod etcd_file;
pub mod lease;
pub mod members;
pub mod memory;
pub mod mvcc;
pub mod quotas;
pub mod session;
pub mod snapshot;
pub mod state;
pub mod table;
pub mod version;
pub mod watch;
pub mod znode;
