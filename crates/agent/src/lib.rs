//! Does the work of Consul's agent on one machine, for `conclavectl consul agent` and `consul register`.
//!
//! | Module | Job |
//! |---|---|
//! | `definitions`, `settings`, `spec` | Read and validate Consul's configuration files, with the parsers `hcl` and `json` |
//! | [`machine`] | Keeps the node, services and checks registered. `local_check` runs a check |
//! | [`http_port`], [`dns_relay`] | Serve the machine's programs through a member that works |
//! | `api`, `acl_rules` | A client for Consul's HTTP API, and Consul's policies. `consul import` and `consul token` use them too |
//!
//! Everything runs on one thread, in a `LocalSet`. The caller prints the events of [`LOG_TARGET`]. Script checks run
//! under `conclave_supervisor`, so the executable must be able to act as its watchdog.

mod acl_rules;
mod api;
mod definitions;
pub mod dns_relay;
mod error;
mod hcl;
pub mod http_port;
mod interfaces;
mod json;
mod local_check;
mod log;
pub mod machine;
mod settings;
mod spec;

pub use acl_rules::Rules;
pub use api::{Api, ApiError, ClusterAccess, HttpBuilder, PasswordSource, encoded};
pub use definitions::{Definition, Definitions, Kind};
pub use error::Error;
pub use log::LOG_TARGET;
use serde_json::Value;

/// Returns a field's string, or an empty one if the field is absent.
pub fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
