//! The part of peer communication that needs no socket: the handshake, admission, trusted addresses and message queues.
//!
//! # Invariants
//!
//! - A peer is validated and recorded on disk before its messages are accepted (`admission`).
//! - The queue to each peer is bounded (`transport`).

pub mod admission;
pub mod bootstrap;
pub mod handshake;
mod handshake_status;
pub mod membership;
pub mod transport;
pub mod trust;
