//! Tests of `node`: Raft steps, communication between threads, and start-up.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![cfg_attr(not(test), allow(dead_code, unused_imports, reason = "the package `fuzz/` needs a group and no more"))]

pub(crate) mod fuzzing;
pub(super) mod group;
mod leases;

#[cfg(test)]
mod archives;
#[cfg(test)]
mod crafted;
#[cfg(test)]
mod early;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod feeding;
#[cfg(test)]
mod folder;
#[cfg(test)]
mod lanes;
#[cfg(test)]
mod leading;
#[cfg(test)]
mod mailboxes;
#[cfg(test)]
mod random;
#[cfg(test)]
mod recoveries;
#[cfg(test)]
mod rescues;
#[cfg(test)]
mod restarts;
#[cfg(all(test, feature = "schedules"))]
mod schedules;
#[cfg(test)]
mod scripts;
#[cfg(test)]
mod sessions;
#[cfg(test)]
mod threads;
#[cfg(test)]
mod waiting;
