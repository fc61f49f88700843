//! Numbers for Prometheus, under etcd's names, so that etcd's dashboards and alerts work unchanged.
//!
//! Counting must cost nothing where it happens: each runtime counts its calls in a [`Calls`] of its own, by plain adds
//! that no other thread contends for; the sums are made when somebody scrapes.
//!
//! *Invariants*
//! - A counter has one writer, so an add is a load and a store and loses nothing ([`Counter`]); only what
//!   is rare, as a line of the audit log, is counted by whichever thread.
//! - What is written can be read by Prometheus: one HELP and one TYPE per family, samples right after them
//!   (`tests::text_format`).
//! - Label values come from fixed sets, so the number of series is bounded.
//!
//! *Not here*: which numbers there are (`http::metrics`); tracing.

mod audit;
mod calls;
mod checked;
mod local;
mod process;
mod text;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use audit::{Audited, Missing};
pub use calls::{API_VERSIONS, Calls, HANDLING_MS, MethodCounts};
pub use checked::{Checked, Counted};
pub use local::{Counter, Durations};
pub use process::process;
pub use text::{Kind, Text};
