//! Consul's keys, locks and transactions, stored in ordinary keys (`conclave_registry::consul_records`).
//!
//! `routes` and `txn` turn a request into `operation`s. `plan` evaluates them on a view of the store, and yields a `batch`: one
//! etcd transaction that compares what the outcome depends on. `commit` proposes it, and starts again after a conflict.
//! `selection` reads keys and sessions, and `query` blocks until `changes` reports that they differ.
//!
//! # Invariants
//!
//! - Every outcome is linearizable: either its transaction committed, or it was computed from a linearizable view.
//! - A key gains a holder only in a transaction that finds no other holder, no lock delay, and the session alive.
//! - A plain put or delete compares nothing, so other writers cannot starve it.
//! - An index derives from replicated state, and never from the client's index.

pub(crate) mod batch;
pub(crate) mod changes;
pub(crate) mod commit;
mod json;
mod operation;
pub(crate) mod permissions;
mod plan;
mod query;
pub(crate) mod routes;
pub(crate) mod selection;
pub(crate) mod txn;
