//! Provides Prometheus metrics under etcd's names, so that etcd's dashboards and alerts work unchanged.
//!
//! To keep counting cheap, each runtime updates its own [`Calls`] without contention, and a scrape sums them.
//! `server::http::metrics` defines the exported metrics. Tracing is separate.
//!
//! # Invariants
//!
//! - A [`Counter`] has one writer, so an add is a load and a store and loses no update. Only rare events, such as audit
//!   log lines, are counted from any thread.
//! - The output is valid Prometheus text: one HELP and one TYPE per family, followed by its samples
//!   (`tests::output_uses_the_prometheus_text_format`).
//! - Label values come from fixed sets, so the number of series is bounded.

mod audit;
mod calls;
mod checked;
mod local;
mod process;
mod text;
pub mod work;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use audit::{AuditCounters, DropReason};
pub use calls::{API_VERSIONS, Calls, HANDLING_MS, MethodCounts};
pub use checked::{CheckCounters, CheckGuard};
pub use local::{Counter, Durations};
pub use process::{file_limit, open_files, process};
pub use text::{Kind, Text};
