//! Consul's side of a move: its HTTP API, its configuration files, and the checks that its agent runs.

mod acl_rules;
mod api;
mod definitions;
pub(crate) mod hcl;
mod json;
mod local_check;

pub(crate) use acl_rules::Rules;
pub(crate) use api::{Api, ApiError, encoded};
pub(crate) use definitions::{Definition, Definitions, Kind};
pub(crate) use local_check::LocalCheck;
use serde_json::Value;

/// Returns a field's string, or an empty one if the field is absent.
pub(crate) fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
