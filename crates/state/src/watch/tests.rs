//! Tests of the whole module: scripts, a model and the wire format.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod model;
mod queues;
#[cfg(feature = "schedules")]
mod schedules;
mod scripts;
mod store;
mod turns;
mod wide;
mod wire;
mod world;
