//! The layout of the registry's keys.
//!
//! | Key | Value |
//! |---|---|
//! | `SERVICE/SUFFIX` | The endpoint record, written by the registry or by any client |
//! | `SERVICE/ADDRESS#LEASE` | A spare record of the instance `SERVICE/ADDRESS`, from a further process with that address |
//! | `conclave/registry/SERVICE/SUFFIX` | The registration of a managed instance |
//! | `conclave/registry/_nodes/NAME` | The record of a node, under its name in lower case |
//! | `conclave/heartbeats/SERVICE/SUFFIX/CHECK` | Empty. Attached to the lease of a TTL check |
//! | `conclave/absent/SERVICE/SUFFIX` | A supervised program that has no endpoint record. Attached to its own lease |
//! | `conclave/services/SERVICE` | A further prefix that holds records of the service, and their format if it is a framework's |
//! | `conclave/checks/SERVICE/SUFFIX` | A check that a client defined directly |
//!
//! A *managed* instance was registered through the registry, and its suffix is `ID` or `ID@NODE`, percent-encoded. A
//! *plain* record was written by a client, which chose the suffix. A key under `conclave/services/` *exposes* a prefix.

use std::borrow::Cow;

use bytes::Bytes;
use conclave_state::state::is_endpoint_record;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_decode_str, utf8_percent_encode};

use crate::record;

pub(crate) const REGISTRATIONS: &[u8] = b"conclave/registry/";
const HEARTBEATS: &[u8] = b"conclave/heartbeats/";
pub(crate) const ABSENT: &[u8] = b"conclave/absent/";
pub(crate) const EXPOSED: &[u8] = b"conclave/services/";
/// Each key under this prefix defines a health check. The rest of the key is the key of its record.
pub const CHECKS_PREFIX: &[u8] = b"conclave/checks/";

/// The hidden service whose instances are the records of nodes. Permissions on it govern all nodes.
pub const NODES: &str = "_nodes";

pub(crate) const MAX_SERVICE_BYTES: usize = 128;
/// Fits an ID and a node in which every byte is escaped.
const MAX_SUFFIX_BYTES: usize = 2_048;
/// Client libraries take a slash for a nested service, and `@` separates the ID from the node.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'/').add(b'@');

/// Whether only the root role may write `key` directly, because the server acts on its value.
#[must_use]
pub fn is_reserved(key: &[u8]) -> bool {
    [REGISTRATIONS, HEARTBEATS, ABSENT, EXPOSED, crate::consul_records::RECORDS]
        .iter()
        .any(|prefix| key.starts_with(prefix))
}

/// Returns the service that a stored key registers, exposes or gives an endpoint.
#[must_use]
pub fn service_of(key: &[u8], value: &[u8]) -> Option<Box<str>> {
    if let Some(name) = key.strip_prefix(EXPOSED) {
        return str::from_utf8(name).ok().filter(|name| is_plain_record_name(name)).map(Box::from);
    }
    if let Some(instance) = InstanceKey::from_internal(key) {
        return Some(instance.service).filter(|service| **service != *NODES);
    }

    if !is_endpoint_record(value) {
        return None;
    }
    let instance = InstanceKey::from_endpoint(key)?;
    record::decode(&instance, value).map(|_| instance.service)
}

/// Whether a managed instance can have this service name. Consul allows more than [`is_plain_record_name`].
pub(crate) fn is_managed_name(name: &str) -> bool {
    let is_initial = |first: char| first.is_alphanumeric() || matches!(first, '_' | '@' | '/');
    name.len() <= MAX_SERVICE_BYTES && name.starts_with(is_initial) && !name.contains(char::is_control) && name != NODES
}

/// Whether plain records can have this service name. Such a name needs no escaping.
pub(crate) fn is_plain_record_name(name: &str) -> bool {
    name.len() <= MAX_SERVICE_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// The prefix of a service's endpoint records. Permissions on it govern the service.
#[must_use]
pub fn service_prefix(service: &str) -> Bytes {
    format!("{}/", utf8_percent_encode(service, ESCAPED)).into()
}

/// The inverse of [`service_prefix`].
#[must_use]
pub fn service_with_prefix(prefix: &[u8]) -> Option<Cow<'_, str>> {
    percent_decode(prefix.strip_suffix(b"/")?).decode_utf8().ok()
}

/// Identifies an instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceKey {
    pub service: Box<str>,
    pub(crate) suffix: Box<str>,
}

impl InstanceKey {
    pub(crate) fn new(service: &str, id: &str, node: &str) -> Self {
        let separator = if node.is_empty() { "" } else { "@" };
        let suffix = format!("{}{separator}{}", utf8_percent_encode(id, ESCAPED), utf8_percent_encode(node, ESCAPED));
        Self { service: service.into(), suffix: suffix.into() }
    }

    pub(crate) fn of_node(name: &str) -> Self {
        Self::new(NODES, &name.to_ascii_lowercase(), "")
    }

    pub(crate) fn is_node(&self) -> bool {
        *self.service == *NODES
    }

    pub(crate) fn from_parts(service: &str, suffix: &[u8]) -> Option<Self> {
        let suffix = str::from_utf8(suffix).ok().filter(|suffix| (1..=MAX_SUFFIX_BYTES).contains(&suffix.len()))?;
        is_plain_record_name(service).then(|| Self { service: service.into(), suffix: suffix.into() })
    }

    /// Parses `SERVICE/SUFFIX`.
    pub(crate) fn from_endpoint(key: &[u8]) -> Option<Self> {
        let (service, suffix) = str::from_utf8(key).ok()?.split_once('/')?;
        Self::from_parts(service, suffix.as_bytes())
    }

    /// Parses the key of a registration, a heartbeat or a check definition.
    pub(crate) fn from_internal(key: &[u8]) -> Option<Self> {
        if let Some(rest) = key.strip_prefix(CHECKS_PREFIX) {
            return Self::from_endpoint(rest);
        }
        let rest = match key.strip_prefix(HEARTBEATS) {
            // Drop the final `/CHECK`.
            Some(rest) => &rest[..rest.iter().rposition(|byte| *byte == b'/')?],
            None => key.strip_prefix(REGISTRATIONS)?,
        };

        let (service, suffix) = str::from_utf8(rest).ok()?.split_once('/')?;
        let service = percent_decode_str(service).decode_utf8().ok()?;
        let is_valid =
            (is_managed_name(&service) || service == NODES) && (1..=MAX_SUFFIX_BYTES).contains(&suffix.len());
        is_valid.then(|| Self { service: service.into(), suffix: suffix.into() })
    }

    pub(crate) fn under(&self, prefix: &[u8]) -> Bytes {
        [prefix, &service_prefix(&self.service), self.suffix.as_bytes()].concat().into()
    }

    pub(crate) fn endpoint(&self) -> Bytes {
        self.under(b"")
    }

    pub(crate) fn registration(&self) -> Bytes {
        self.under(REGISTRATIONS)
    }

    pub(crate) fn heartbeat(&self, check: &str) -> Bytes {
        let check = format!("/{}", utf8_percent_encode(check, ESCAPED));
        [&self.under(HEARTBEATS)[..], check.as_bytes()].concat().into()
    }
}

impl std::fmt::Display for InstanceKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.service, self.suffix)
    }
}
