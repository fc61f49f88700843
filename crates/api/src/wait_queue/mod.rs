//! The wait queues of locks and elections.
//!
//! A call writes a [`waiter_key`] ([`entry`]) and waits for its turn ([`acquire`]). The [`registry`] loads each queue
//! ([`reads`]), follows it with one [`watcher`] and wakes the next waiter.
//!
//! # Invariants
//!
//! - The queue consists of the same keys that etcd's client library writes, so both kinds of client exclude each other.

pub(crate) mod acquire;
pub(crate) mod attempt;
pub(crate) mod entry;
pub(crate) mod errors;
pub(crate) mod foreign;
pub(crate) mod options;
pub(crate) mod reads;
pub(crate) mod registry;
pub(crate) mod waiter_key;
pub(crate) mod watcher;
