//! The operator's tests, in one binary so that the Kubernetes types are linked once.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod adoption;
mod api_client;
mod auth_guard;
mod backups;
mod certificates;
mod ended_pods;
mod failure_modes;
mod front_ends;
mod full_nodes;
mod lease;
mod logins;
mod manifests;
mod model;
mod model_checker;
mod observing;
mod placement;
mod platforms;
mod read_replicas;
mod readiness;
mod rejected_pods;
mod reporting;
mod requests;
mod resources;
mod restores;
mod restores_in_place;
mod rollbacks;
mod rollouts;
mod situations;
