//! Tests Raft steps on a single-threaded cluster, which the tests of other crates also use.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![cfg_attr(not(test), allow(dead_code, unused_imports, reason = "other crates use only the public items"))]

#[cfg(test)]
mod catch_up;
#[cfg(test)]
mod elections;
#[cfg(test)]
mod ended_calls;
#[cfg(test)]
mod failover;
pub mod group;
#[cfg(test)]
mod invalid_messages;
#[cfg(test)]
mod leader;
mod leases;
#[cfg(test)]
mod random;
#[cfg(test)]
mod reads;
#[cfg(test)]
mod reconcile;
#[cfg(test)]
mod recovery;
#[cfg(test)]
mod restarts;
#[cfg(test)]
mod scripts;
#[cfg(test)]
mod sessions;
#[cfg(test)]
mod slow_disks;
