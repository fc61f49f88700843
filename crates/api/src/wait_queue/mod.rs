//! The wait queues of locks and elections.
//!
//! A call writes a [`waiter_key`] and waits for its turn ([`acquire`]). The [`registry`] follows each queue with one
//! [`watcher`] and wakes the next waiter.
//!
//! # Invariants
//!
//! - The queue consists of the same keys that etcd's client library writes, so both kinds of client exclude each other.

pub(crate) mod acquire;
pub(crate) mod attempt;
pub(crate) mod registry;
pub(crate) mod waiter_key;
pub(crate) mod watcher;
