//! The part of peer communication that needs no socket: the handshake, admission, trusted addresses and message queues.
//!
//! # Invariants
//!
//! - A peer is validated and recorded on disk before its messages are accepted (`admission`).
//! - With authentication, a caller without a peer certificate must prove that it is a member (`guard`).
//! - The queue to each peer is bounded (`transport`).

pub mod admission;
pub mod bootstrap;
pub mod guard;
pub mod handshake;
mod handshake_status;
pub mod membership;
pub mod pass;
pub mod seeds;
pub mod transport;
pub mod trust;
