//! Creates Conclave clusters on Kubernetes and reconciles them with their resources.
//!
//! The operator keeps no essential state in memory. It observes a cluster, gets one step from [`plan`], executes it,
//! and repeats. It can therefore crash between any two writes, and its successor continues from there.
//!
//! Every decision that can lose data is made in [`plan`], which is pure; `tests/model_checker.rs` explores it
//! exhaustively for small clusters. [`observe`] builds the planner's input, [`manifest`] builds objects,
//! [`certificates`] issues and rotates certificates, [`access`] manages permissions, [`control`] runs the loop, and
//! [`report`] builds the status.
//!
//! [`sync`] is a separate process, which copies between Kubernetes' Services and Conclave's catalog.
#![forbid(unsafe_code)]

pub mod access;
pub mod api_client;
pub mod backup;
pub mod certificates;
pub mod control;
mod delivery;
pub mod manifest;
pub mod members;
pub mod metrics;
pub mod observe;
pub mod plan;
pub mod report;
pub mod resource;
pub mod sync;
