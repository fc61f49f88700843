//! Consul's side of a move: its HTTP API, its configuration files, and the work of its agent.
//!
//! The agent is not a crate of its own, because it is built on the rest of `conclavectl`. Its script checks run under
//! `supervisor`, which starts this executable again as a watchdog. It also shares the password files of `client`, the
//! warnings of `print`, and the exit codes and hints of `failure`.

mod acl_rules;
pub(crate) mod agent;
mod api;
mod definitions;
pub(crate) mod dns_relay;
pub(crate) mod hcl;
mod interfaces;
mod json;
mod local_check;
pub(crate) mod machine;
mod settings;
mod spec;

pub(crate) use acl_rules::Rules;
pub(crate) use api::{Api, ApiError, encoded};
pub(crate) use definitions::{Definition, Definitions, Kind};
use serde_json::Value;

/// Returns a field's string, or an empty one if the field is absent.
pub(crate) fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
