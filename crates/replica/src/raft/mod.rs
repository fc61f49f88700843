//! Drives raft-rs, turning proposals, reads and peer messages into effects.
//!
//! # Example: one write on three members
//!
//! A leads B and C, and all logs end at index 7. A client sends a put to A.
//!
//! 1. A's driver appends the put as entry 8. It returns a write for its own log and an append for each follower. These
//!    proceed in parallel: a leader need not sync an entry before it sends it.
//! 2. B's driver returns a log write too, but holds its acknowledgement. If B sent it now and then lost power, A would
//!    count a copy that does not exist.
//! 3. B's log reports the sync, which releases the acknowledgement.
//! 4. With its own sync and B's acknowledgement, A has a quorum. Entry 8 is committed, and A's driver returns it for
//!    apply, which answers the client. C may still be at index 7.
//! 5. Another client reads from C. C asks A for its commit index. A confirms with a quorum that it still leads, and
//!    answers 8. C applies entry 8 before it reads, and so sees the put.
//!
//! If A fails after step 4, C cannot win the election without entry 8, because B refuses to vote for a shorter log.
//!
//! # Invariants
//!
//! - All calls to Raft are in [`driver::Driver::drive`], which uses no thread, clock or disk, and draws election timeouts
//!   from a seed (`the_same_seed_gives_the_same_run`). Only `core` names the types of raft-rs.
//! - Votes and acknowledgements are [`driver::Held`] until synced. Releasing them takes a [`crate::log::Persisted`],
//!   which only the log creates (script `three_voters`).
//! - Only locally persisted entries are applied (`tests::group`, over random schedules).
//! - A proposal is appended at most once, even if forwarded, rejected, resent or duplicated (`forward`; `tests::random`).
//! - No write is submitted for a call that has ended (`call`), or that may have ended while this member was cut
//!   off (`isolation`; `tests::ended_calls`).
//! - No peer message can stop this member (`core::admit`, `tests::invalid_messages`).
//! - Raft's membership equals the state's. Apply computes and stores it, and Raft must reach the same result before its
//!   applied index passes the entry. Changes run one at a time, and not before the term's first commit (`conf_changes`).
//! - A member reveals a membership change only once its commit is durable (`driver::deferred_commits`).
//!
//! References: Ongaro's thesis, sections 3 (Raft), 6.4 (ReadIndex), 9.6 (PreVote) and 10.2.1 (parallel writes); raft-rs
//! 0.7.0 for the `Ready` contract.

mod batching;
pub mod call;
pub mod catch_up;
pub mod conf_changes;
pub mod core;
pub mod driver;
mod forward;
mod isolation;
pub mod leader_clock;
mod links;
pub mod message;
pub(crate) mod outstanding;
mod proposals;
pub mod quorum_check;
pub mod reads;
pub mod request;
pub mod turns;
