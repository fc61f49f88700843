//! Tests snapshots, communication between threads, and start-up.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod batching;
mod data_dir;
mod lanes;
mod mailboxes;
mod readiness;
#[cfg(feature = "schedules")]
mod schedules;
mod snapshot_slots;
mod snapshots;
mod threads;
mod timeline_feed;
mod waiting;
