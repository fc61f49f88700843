//! The stored record of an instance.
//!
//! `{"Op":0,"Addr":"10.0.0.7:8080","Metadata":{"weight":3,"zone":"a","healthy":false,"labels":{"version":"2"}}}`
//! follows etcd's Go `naming` package, whose readers ignore `Metadata`. Missing fields default as in [`Record::new`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The longest record that is read.
const MAX_BYTES: usize = 64 << 10;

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

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Update {
    /// Always 0 (add). Removal deletes the key instead.
    #[serde(default)]
    op: u8,
    #[serde(default)]
    addr: String,
    #[serde(default)]
    metadata: Option<Metadata>,
}

/// Other clients may store any JSON here.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Metadata {
    Ours(Details),
    Other(serde_json::Value),
}

#[derive(Serialize, Deserialize)]
struct Details {
    #[serde(default = "one")]
    weight: u32,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    zone: String,
    #[serde(default = "yes")]
    healthy: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

fn one() -> u32 {
    1
}

fn yes() -> bool {
    true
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
        let metadata = Some(Metadata::Ours(Details { weight, zone, healthy, labels }));
        serde_json::to_vec(&Update { op: 0, addr: address, metadata }).expect("names are strings")
    }

    /// Parses a record written by any client.
    ///
    /// # Errors
    /// Fails if the record is too long, is malformed or has no address.
    pub fn decode(value: &[u8]) -> Result<Self, BadRecord> {
        if value.len() > MAX_BYTES {
            return Err(BadRecord::TooLong(value.len()));
        }
        let update: Update = serde_json::from_slice(value).map_err(|error| BadRecord::Json(error.to_string()))?;
        if update.addr.is_empty() {
            return Err(BadRecord::NoAddress);
        }
        let record = Self::new(update.addr);
        Ok(match update.metadata {
            Some(Metadata::Ours(Details { weight, zone, healthy, labels })) => {
                Self { weight, zone, healthy, labels, ..record }
            }
            Some(Metadata::Other(_)) | None => record,
        })
    }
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
