//! What `conclavectl consul agent` shares with the members: their parsers, so that it rejects what they would, and the
//! additions to Consul's API.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use conclave_registry::Check;
use http::{Method, Response};
use ring::digest;
use serde_json::{Map, Value, json};

use crate::{
    IdScope, Options,
    caller::Caller,
    catalog_entry,
    fields::Fields,
    refusals,
    registration::{self, AgentCheck},
    reply, route, session,
};

pub use conclave_api::{Refusal, RefusalCause, RefusalLogLimit, Registration, RegistrationKind};

pub use crate::json::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};

/// Names the node that a request comes from.
pub const NODE_HEADER: &str = "x-conclave-node";
/// In the replies of `status/`, the member's DNS port, or 0 if it has none.
pub const DNS_PORT_HEADER: &str = "x-conclave-dns-port";
/// Marks an error of a member that cannot serve now. Status 500 alone may also report a limit or invalid input.
pub const OUTAGE_HEADER: &str = "x-conclave-outage";

/// The response to `/`. As in Consul, every method gets it: HAProxy's default probe is `OPTIONS /`.
#[must_use]
pub fn root_page(method: &Method) -> Response<Bytes> {
    reply::text(if method == Method::HEAD { "" } else { "Consul Agent API, served by Conclave under /v1/\n" })
}

/// The notes of a liveness check that the holder of `secret` may renew through `agent/alive`, without a token.
#[must_use]
pub fn liveness_notes(secret: &[u8]) -> String {
    format!("sha256:{}", URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, secret)))
}

/// Parses a check for the machine that it runs on, so `localhost` stays as it is.
///
/// # Errors
/// Returns the text with which a member would reject the check, alone or as part of a service.
pub fn parse_check(body: &Value, is_in_service: bool) -> Result<Check, String> {
    let body = body.to_string();
    let parsed = if is_in_service {
        Fields::parse(body.as_bytes()).and_then(|fields| AgentCheck::in_service(fields, "", ""))
    } else {
        registration::agent_check(body.as_bytes()).map(|(_, check)| check)
    };
    parsed.and_then(|check| check.build_with(/* own_node */ "", |_| None)).map_err(|error| error.text)
}

/// # Errors
/// Returns the text with which a member would reject this body of `agent/service/register`.
pub fn validate_service(body: &Value) -> Result<(), String> {
    let options =
        Options { datacenter: String::new(), id_scope: IdScope::Address, advertised_host: None, dns_port: None };
    let instance = registration::agent_service(body.to_string().as_bytes(), &Caller::new(None, &options));
    instance.map_err(|error| error.text)?.check_size().map_err(|error| error.to_string())
}

/// # Errors
/// Returns the text with which a member would reject a node with this metadata.
pub fn validate_node_meta(meta: &Map<String, Value>) -> Result<(), String> {
    let body = json!({ "Node": "localhost", "Address": "localhost", "NodeMeta": meta }).to_string();
    catalog_entry::Registration::parse(body.as_bytes(), /* datacenter */ "").map(drop).map_err(|error| error.text)
}

/// Whether this body of `session/create` asks for a session that only the failure of `own_node` would end.
#[must_use]
pub fn session_relies_on_node(body: &[u8], own_node: &str) -> bool {
    session::settings::parse(body, own_node).is_ok_and(|(session, ttl)| {
        ttl.is_zero() && session.node.eq_ignore_ascii_case(own_node) && session::checks::are_only_liveness(&session)
    })
}

/// Returns the registration that a request makes, if any. Its node is empty unless the body names one.
#[must_use]
pub fn registration_in(method: &Method, path: &str, body: &[u8]) -> Option<Registration> {
    refusals::registration_in(route::find(method, path).ok()?.route, body)
}
