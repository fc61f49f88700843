//! Consul's side of a move: its HTTP API, its configuration files, and the work of its agent.

mod acl_rules;
pub(crate) mod agent;
mod api;
mod definitions;
pub(crate) mod dns_relay;
mod error;
pub(crate) mod hcl;
mod interfaces;
mod json;
mod local_check;
mod log;
pub(crate) mod machine;
mod settings;
mod spec;

pub(crate) use acl_rules::Rules;
pub(crate) use api::{Api, ApiError, ClusterAccess, PasswordSource, encoded};
pub(crate) use definitions::{Definition, Definitions, Kind};
pub(crate) use error::Error;
pub(crate) use log::LOG_TARGET;
use serde_json::Value;

/// Returns a field's string, or an empty one if the field is absent.
pub(crate) fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
