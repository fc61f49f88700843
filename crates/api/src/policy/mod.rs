//! Decides which calls may run: authentication, authorization, rate limits and memory. Also writes the audit log.
//!
//! # Invariants
//!
//! - Permissions are evaluated by the state machine's `authorize`, so the API and apply use the same rules.

pub(crate) mod accepted_passwords;
pub(crate) mod all_services;
pub(crate) mod anonymous;
pub(crate) mod audit;
pub(crate) mod auth_changes;
pub(crate) mod authz;
pub(crate) mod budget;
pub(crate) mod consul_rules;
mod fair_queue;
pub(crate) mod fairness;
pub(crate) mod health_checks;
pub(crate) mod identification;
pub(crate) mod jwt;
pub(crate) mod oidc;
pub(crate) mod passwords;
pub(crate) mod pre_auth;
pub(crate) mod prefix_rates;
pub(crate) mod readers;
pub(crate) mod renewal_history;
pub(crate) mod request_charge;
pub(crate) mod stall;
pub(crate) mod tokens;
pub(crate) mod user_rates;
pub(crate) mod withdrawal;
