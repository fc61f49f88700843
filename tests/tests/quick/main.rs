//! The tests with real servers that `cargo test` runs: failover, locks, recipes, discovery and the README.
//!
//! They need no root, and no program but ours, Bash and coreutils. A test that needs more is marked as ignored, and
//! `make verify` runs it.

mod failover;
mod guides;
mod interruptions;
mod pre_auth;
mod read_replicas;
mod recipes;
mod registry;
mod retries;
mod sessions;
