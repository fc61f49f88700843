//! One member of a Conclave cluster. See `ARCHITECTURE.md` for an overview, and each module's `mod.rs` for its
//! interface.

pub mod alarm;
pub mod api;
pub mod auth;
pub mod config;
pub mod discovery;
pub mod engine;
pub mod error;
pub mod etcd_file;
pub mod failure;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod gateway;
mod handover;
pub mod http;
pub mod inspect;
pub mod lease;
pub mod members;
pub mod memory;
pub mod metrics;
pub mod mutants;
pub mod mvcc;
pub mod node;
pub mod peer;
pub mod places;
pub mod proxy;
pub mod quotas;
pub mod removal;
pub mod restore;
pub mod server;
pub mod session;
pub mod snapshot;
pub mod state;
pub mod tls;
pub mod traces;
pub mod transport;
pub mod types;
pub mod unary;
pub mod version;
pub mod watch;
