//! The handlers of the gRPC methods.
//!
//! # Invariants
//!
//! - A handler changes the replicated state only by proposing a command through the node's `Handle`.

pub(crate) mod admin;
pub(crate) mod alarm;
pub(crate) mod auth;
mod chunk_pool;
pub(crate) mod cluster;
pub(crate) mod departures;
pub(crate) mod downgrade;
mod downloads;
pub(crate) mod election;
pub(crate) mod fenced_lock;
pub(crate) mod handover;
pub(crate) mod health;
pub(crate) mod inline_reads;
pub(crate) mod keep_alive;
pub(crate) mod kv;
pub(crate) mod last_heartbeat;
pub(crate) mod lease;
pub(crate) mod lineage;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod quotas;
pub(crate) mod range;
mod range_cursor;
pub(crate) mod range_encoder;
pub(crate) mod range_stream;
pub(crate) mod reflection;
pub(crate) mod registry;
pub(crate) mod session;
mod session_renewal;
pub(crate) mod session_streams;
mod slices;
pub(crate) mod snapshot;
pub(crate) mod upgrade;
pub(crate) mod watch;
pub(crate) mod znode_edit;
pub(crate) mod znodes;
