//! State machine tests: golden scripts, random commands against a simple model, and crashes between any two writes.

#![cfg_attr(not(test), allow(dead_code, unused_imports, reason = "other crates use only the public items"))]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[cfg(test)]
mod costs;
#[cfg(test)]
mod endings;
#[cfg(test)]
mod guards;
#[cfg(test)]
mod idempotency;
pub mod install;
mod language;
#[cfg(test)]
mod large_values;
mod model;
#[cfg(test)]
mod nesting;
#[cfg(test)]
mod overlaps;
#[cfg(test)]
mod quotas;
#[cfg(test)]
mod read_costs;
#[cfg(test)]
mod replies;
#[cfg(test)]
mod scripts;
#[cfg(test)]
mod split_entries;
#[cfg(test)]
mod totals;
mod values;
mod world;
#[cfg(test)]
mod znodes;
