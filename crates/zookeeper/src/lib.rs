//! Serves ZooKeeper 3.9's client protocol on top of a member's [`conclave_node::handle::Handle`].
//!
//! A member has one [`Frontend`], each of its threads a [`Worker`], and each client a [`Connection`]. A connection turns
//! request bytes into reply bytes. It has no socket, clock or source of randomness, so the server and the simulator run
//! the same code. The tree and its rules are in [`conclave_state::znode`].
//!
//! # Invariants
//!
//! - A session's requests take effect and are answered in order. Writes are pipelined, also across reads
//!   (`connection::session`).
//! - A reply with a given zxid follows every watch event up to that zxid, and precedes every later one. If an event
//!   is lost, the connection closes before its next reply (`watches`).
//! - A reply is sent only while the session is certain to outlive the client's read timeout (`connection::liveness`).
//! - While the cluster's authentication is on, a client without verified credentials sees and changes no znode (`auth`).
//! - A request whose outcome is unknown closes the connection, which clients report as `ConnectionLoss`.

mod admission;
mod audit;
mod auth;
mod children;
mod close;
pub mod codec;
mod commands;
mod connection;
mod frontend;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod memory;
mod metrics;
mod monitoring;
mod options;
mod watches;

pub use admission::{Admission, Permit, Record};
pub use auth::{Peer, Users, UsersError, certificate_subject};
pub use close::Close;
pub use commands::COMMANDS;
pub use connection::Connection;
pub use frontend::{Frontend, ReaderPool, Services, Worker};
pub use options::{BeforeAuth, Options};

/// Ignores poisoning, because a panic stops the process.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
