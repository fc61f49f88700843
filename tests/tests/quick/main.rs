//! The tests with real servers that `cargo test` runs: failover, locks, recipes, discovery, the README and its scripts.
//!
//! They need no root, and no program but ours, Bash, coreutils and util-linux. A test that needs more is marked as
//! ignored, and `make verify` runs it.

mod early_grants;
mod failover;
mod guides;
mod handover;
mod interruptions;
mod make_cluster;
mod pre_auth;
mod read_replicas;
mod recipes;
mod registry;
mod retries;
mod rocksdb_download;
mod sessions;
mod withdrawn_access;
mod withdrawn_trust;
