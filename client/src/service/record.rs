//! The stored record of an instance.
//!
//! `{"Op":0,"Addr":"10.0.0.7:8080","Metadata":{"weight":3,"zone":"a","healthy":false,"labels":{"version":"2"}}}`
//! follows etcd's Go `naming` package. Missing fields default as in [`Record::new`].

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Error;

/// The longest record that is read.
const MAX_BYTES: usize = 64 << 10;
/// The longest service name that DNS and the list of services show.
const MAX_SERVICE_NAME_BYTES: usize = 128;

/// The description that a service instance publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The address, as `host:port` or with a scheme.
    pub address: String,
    /// Relative share of calls. At 0 the instance finishes current calls and gets no new ones.
    pub weight: u32,
    /// The instance's zone, or empty.
    pub zone: String,
    /// Whether the instance accepts calls. An unhealthy instance keeps its position in balancers.
    pub healthy: bool,
    /// Arbitrary metadata.
    pub labels: BTreeMap<String, String>,
}

/// Why a record is ignored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRecord {
    #[error("the record has {0} bytes; the limit is {MAX_BYTES}")]
    TooLong(usize),
    #[error("invalid instance JSON: {0}")]
    Json(String),
    #[error("the record has no address")]
    NoAddress,
}

/// The stored JSON, named as in etcd's Go package.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Update<M> {
    /// Always 0 (add). Removal deletes the key instead.
    #[serde(default)]
    op: u8,
    #[serde(default)]
    addr: String,
    #[serde(default)]
    metadata: M,
}

#[derive(Serialize)]
struct Metadata {
    weight: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    zone: String,
    healthy: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

impl Record {
    /// A healthy instance of weight 1 in no zone.
    pub fn new(address: impl Into<String>) -> Self {
        Self { address: address.into(), weight: 1, zone: String::new(), healthy: true, labels: BTreeMap::new() }
    }

    /// Serializes the record as JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Self { address, weight, zone, healthy, labels } = self.clone();
        // The gRPC resolver of some etcd clients panics on an object, so defaults are written as null.
        let metadata = (*self != Self::new(&address)).then_some(Metadata { weight, zone, healthy, labels });
        serde_json::to_vec(&Update { op: 0, addr: address, metadata }).expect("all map keys are strings")
    }

    /// Parses a record written by any client.
    ///
    /// # Errors
    /// Fails if the record is too long, is malformed or has no address.
    pub fn decode(value: &[u8]) -> Result<Self, BadRecord> {
        if value.len() > MAX_BYTES {
            return Err(BadRecord::TooLong(value.len()));
        }
        let update: Update<Value> =
            serde_json::from_slice(value).map_err(|error| BadRecord::Json(error.to_string()))?;
        if update.addr.is_empty() {
            return Err(BadRecord::NoAddress);
        }

        // Each field is read on its own, because other clients may store any JSON.
        let json = update.metadata;
        // Parsing the number's text accepts 3.0, and rejects a fraction or a value out of range.
        let weight = json["weight"].as_f64().and_then(|weight| weight.to_string().parse().ok());
        let labels = json["labels"].as_object().into_iter().flatten();
        Ok(Self {
            address: update.addr,
            weight: weight.unwrap_or(1),
            zone: json["zone"].as_str().unwrap_or_default().into(),
            healthy: json["healthy"].is_null() || matches!(text(&json["healthy"]).as_deref(), Some("true" | "1")),
            labels: labels.filter_map(|(name, value)| Some((name.clone(), text(value)?))).collect(),
        })
    }

    /// Checks that readers will accept this as an instance of `service`. Returns a warning if only client libraries will
    /// find it.
    ///
    /// # Errors
    /// [`Error::BadArgument`] if the service name is empty, the address has no host or port or is a wildcard, or the
    /// record is too long.
    pub fn validate(&self, service: &str) -> Result<Option<String>, Error> {
        if service.is_empty() {
            return Err(Error::BadArgument("a registration needs a service name".to_owned()));
        }
        if !is_address(&self.address) {
            return Err(Error::BadArgument(format!(
                "the address {:?} must be HOST:PORT, with an IPv6 address in brackets, or a URL",
                self.address
            )));
        }
        if let Some(host) = wildcard_host(&self.address) {
            return Err(Error::BadArgument(format!(
                "clients cannot connect to {host}; give the instance's own address"
            )));
        }
        let bytes = self.encode().len();
        if bytes > MAX_BYTES {
            return Err(Error::BadArgument(BadRecord::TooLong(bytes).to_string()));
        }

        let is_service_name = service.len() <= MAX_SERVICE_NAME_BYTES
            && service.starts_with(|first: char| first.is_ascii_alphanumeric())
            && service.split('.').all(is_word);
        Ok((!is_service_name).then(|| {
            format!(
                "DNS and the list of services omit {service:?}, which is not a service name, until \
                 `conclavectl service expose` gives its prefix a name"
            )
        }))
    }

    /// Like [`Record::validate`], and logs the warning.
    pub(super) fn validate_and_warn(&self, service: &str) -> Result<(), Error> {
        if let Some(advice) = self.validate(service)? {
            tracing::warn!(advice, "service is not listed");
        }
        Ok(())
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

/// Accepts `unix:PATH`, `unixs:PATH` and `[SCHEME://]HOST:PORT`. With `http` or `https`, the port is optional.
fn is_address(address: &str) -> bool {
    if let Some(("unix" | "unixs", path)) = address.split_once(':') {
        return !path.is_empty();
    }
    let (scheme, authority) = scheme_and_authority(address);
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok_and(|port| port != 0);
    authority.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port))
        || (matches!(scheme, "http" | "https") && is_host(authority))
}

fn scheme_and_authority(address: &str) -> (&str, &str) {
    match address.split_once("://") {
        Some((scheme, rest)) => (scheme, rest.split('/').next().unwrap_or_default()),
        None => ("", address),
    }
}

/// Returns the host if it is one that a server listens on to accept connections on all its addresses.
fn wildcard_host(address: &str) -> Option<IpAddr> {
    let (_, authority) = scheme_and_authority(address);
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => authority.split(':').next(),
    };
    Some(host?.parse::<IpAddr>().ok()?.to_canonical()).filter(IpAddr::is_unspecified)
}

fn is_host(host: &str) -> bool {
    if let Some(ip) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return ip.parse::<Ipv6Addr>().is_ok();
    }
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return host.parse::<Ipv4Addr>().is_ok();
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    // These are the limits of DNS on the length of a name and of a label.
    name.len() <= 253 && name.split('.').all(|label| (1..=63).contains(&label.len()) && is_word(label))
}

fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_format_is_stable() {
        let labels = BTreeMap::from([("version".to_owned(), "2".to_owned())]);
        let record = Record { weight: 3, zone: "a".into(), healthy: false, labels, ..Record::new("10.0.0.7:8080") };
        let json = r#"{"Op":0,"Addr":"10.0.0.7:8080","Metadata":{"weight":3,"zone":"a","healthy":false,"labels":{"version":"2"}}}"#;
        assert_eq!(String::from_utf8_lossy(&record.encode()), json);
        assert_eq!(Record::decode(json.as_bytes()), Ok(record));
        assert_eq!(Record::new("a:1").encode(), br#"{"Op":0,"Addr":"a:1","Metadata":null}"#);
    }

    #[test]
    fn records_from_other_clients_are_parsed_or_rejected() {
        let plain = Record::new("a:1");
        for json in [
            r#"{"Op":0,"Addr":"a:1","Metadata":null}"#,
            r#"{"Addr":"a:1"}"#,
            r#"{"Op":0,"Addr":"a:1","Metadata":"of somebody else"}"#,
            r#"{"Op":0,"Addr":"a:1","Metadata":{"weight":"heavy"}}"#,
            r#"{"Op":0,"Addr":"a:1","Metadata":{},"New":1}"#,
        ] {
            assert_eq!(Record::decode(json.as_bytes()).as_ref(), Ok(&plain), "{json}");
        }
        assert_eq!(Record::decode(br#"{"Op":0}"#), Err(BadRecord::NoAddress));
        for json in ["", "{", "null", "a:1", r#"{"Addr":7}"#] {
            assert!(matches!(Record::decode(json.as_bytes()), Err(BadRecord::Json(_))), "{json}");
        }
        assert_eq!(Record::decode(&[b' '; MAX_BYTES + 1]), Err(BadRecord::TooLong(MAX_BYTES + 1)));
    }
}
