//! Endpoint records: the JSON of etcd's gRPC naming package, with the metadata that Conclave's clients add.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_state::state::is_endpoint_record;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::{Check, CheckKind, Host, Instance, InstanceKey};

#[derive(PartialEq, Serialize)]
struct Metadata {
    weight: u32,
    #[serde(skip_serializing_if = "str::is_empty")]
    zone: Box<str>,
    healthy: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<Box<str>, Box<str>>,
}

impl Metadata {
    /// Reads each field on its own, because other clients may store any JSON.
    fn read(json: &Value) -> Self {
        // Going through text accepts `2.0`, and rejects fractions and numbers that do not fit.
        let weight = json["weight"].as_f64().and_then(|weight| weight.to_string().parse().ok());
        let labels = json["labels"].as_object().into_iter().flatten();
        Self {
            weight: weight.unwrap_or(1),
            zone: json["zone"].as_str().unwrap_or_default().into(),
            healthy: json["healthy"].is_null() || matches!(text(&json["healthy"]).as_deref(), Some("true" | "1")),
            labels: labels.filter_map(|(name, value)| Some((name.as_str().into(), text(value)?.into()))).collect(),
        }
    }
}

/// Returns a string, number or boolean as text.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Returns the endpoint record that is embedded in `definition`, the JSON of a health check, if there is one. The
/// leader publishes that record while the check passes.
#[must_use]
pub fn checked_record(definition: &[u8]) -> Option<Bytes> {
    let definition: Value = serde_json::from_slice(definition).ok()?;
    definition.get("record").map(|record| record.to_string().into())
}

/// Returns the instance that `value` describes, or `None` if it is not an endpoint record.
pub(crate) fn decode(key: &InstanceKey, value: &[u8]) -> Option<Instance> {
    if !is_endpoint_record(value) {
        return None;
    }
    let mut fields: Map<String, Value> = serde_json::from_slice(value).ok()?;
    let metadata = Metadata::read(&fields.remove("Metadata").unwrap_or_default());
    let address = fields.remove("Addr")?;
    let address = address.as_str()?;

    // An application's settings may have an `Addr` field too, and must not be published. A record has `Op` 0, which
    // means "add", or no further fields.
    let is_record = fields.get("Op").map_or(fields.is_empty(), |op| *op == 0);
    // The key is `SERVICE/SUFFIX`. A slash in the suffix means that the key belongs to a nested service, such as
    // `api/v2` below `api`, unless the suffix is the address itself.
    let is_nested = key.suffix.contains('/') && *key.suffix != *address;
    if !is_record || is_nested {
        return None;
    }

    let (host, port) = parse_address(address)?;
    let labels = metadata.labels;
    let tags = labels.get("tags").into_iter().flat_map(|tags| tags.split(',')).map(str::trim);
    Some(Instance {
        zone: metadata.zone,
        tags: tags.filter(|tag| !tag.is_empty()).map(Box::from).collect(),
        meta: labels.into_iter().collect(),
        weight: metadata.weight,
        warning_weight: metadata.weight,
        checks: if metadata.healthy { Box::default() } else { failing("the instance reports that it is unhealthy") },
        ..unmanaged(key, host, port)
    })
}

/// Returns the instance of a record that has only an address.
pub(crate) fn unmanaged(key: &InstanceKey, host: Host, port: u16) -> Instance {
    Instance {
        service: key.service.clone(),
        suffix: key.suffix.clone(),
        id: key.suffix.clone(),
        node: Box::default(),
        host,
        port,
        zone: Box::default(),
        tags: Box::default(),
        meta: Box::default(),
        weight: 1,
        warning_weight: 1,
        checks: Box::default(),
        maintenance: None,
        consul: None,
        absence: None,
        node_record: None,
        published_node_health: None,
        withdrawn: false,
        lacks_record: false,
        managed: false,
        record_format: None,
        create_revision: 0,
        mod_revision: 0,
    }
}

/// Returns the instance to which the record at `key` belongs. That differs from `key` only for a spare record.
pub(crate) fn owner(mut key: InstanceKey, value: &[u8]) -> InstanceKey {
    if let Some(address) = address_of_spare(&key.suffix, value) {
        key.suffix = address.into();
    }
    key
}

/// Returns the address if `suffix` has the form `ADDRESS#LEASE` and `value` is a record of that address. A client writes
/// such a *spare* record while another client has the key `SERVICE/ADDRESS`.
pub(crate) fn address_of_spare<'s>(suffix: &'s str, value: &[u8]) -> Option<&'s str> {
    let is_lease = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (address, _) = suffix.rsplit_once('#').filter(|(address, lease)| !address.is_empty() && is_lease(lease))?;
    let record: Value = serde_json::from_slice(value).ok()?;
    (record["Addr"] == address).then_some(address)
}

/// The checks of an unhealthy record.
fn failing(reason: &str) -> Box<[Check]> {
    [Check { output: reason.into(), ..Check::new(CheckKind::Record) }].into()
}

/// Parses `HOST:PORT` or a URL.
fn parse_address(address: &str) -> Option<(Host, u16)> {
    let Some((scheme, rest)) = address.split_once("://") else { return Host::parse_with_port(address) };
    let authority = rest.split('/').next()?;
    match (Host::parse_with_port(authority), scheme) {
        (_, "unix" | "unixs") => None,
        (None, "http") => Some((Host::parse(authority)?, 80)),
        (None, "https") => Some((Host::parse(authority)?, 443)),
        (parsed, _) => parsed,
    }
}

/// Returns the record of a healthy instance.
pub(crate) fn encode(instance: &Instance) -> Bytes {
    let labels = instance.meta.iter().cloned().collect();
    let metadata = Metadata { weight: instance.effective_weight(), zone: instance.zone.clone(), healthy: true, labels };
    // The gRPC resolver of some etcd clients panics on an object, so defaults are written as null.
    let metadata = (metadata != Metadata::read(&Value::Null)).then_some(metadata);
    json!({ "Op": 0, "Addr": instance.address(), "Metadata": metadata }).to_string().into()
}
