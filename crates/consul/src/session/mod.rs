//! Consul's sessions.
//!
//! `settings` parses a new session, and `routes` creates, renews and destroys it. A session is valid while it has a row in
//! `Table::Alive`. Once that is gone, `ending` releases its keys. On the leader, `reaper` does so for sessions that expired or
//! failed one of their `checks`.
//!
//! # Invariants
//!
//! - A session lasts for twice its TTL after each acknowledged renewal, as in Consul. Programs rely on that margin.
//! - No renewal is acknowledged after a key of the session was released, because the lease is revoked first.
//! - The session's record is deleted last, so any leader can finish an interrupted ending. A late one only delays the next holder.

pub(crate) mod checks;
mod ending;
pub(crate) mod id;
pub(crate) mod json;
pub(crate) mod reaper;
pub(crate) mod renewers;
mod routes;
pub(crate) mod settings;
