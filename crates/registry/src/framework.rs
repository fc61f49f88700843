//! The formats in which frameworks record their instances.
//!
//! The registry only reads these records, and only under a prefix that root has exposed with their format. It never
//! infers a format, because that would publish every setting that looks like an address.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Host, Instance, InstanceKey, change::MAX_TEXT_BYTES, record};

/// The weight that Kitex's clients give to an instance whose own is not positive.
const KITEX_DEFAULT_WEIGHT: u32 = 10;

/// The format of a framework's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordFormat {
    /// A bare `HOST:PORT`, as go-zero writes.
    Address,
    /// The JSON of Kitex's `registry-etcd`.
    Kitex,
}

/// Why a key under an exposed prefix is not an instance. The text completes "skipped, because …".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum SkipReason {
    #[error("the rest of the key is empty, too long or not UTF-8")]
    InvalidId,
    #[error("the rest of the key has a slash, as that of another service would")]
    Nested,
    #[error("the value is larger than {MAX_TEXT_BYTES} bytes")]
    TooLarge,
    #[error("the value is not a service record, which is JSON with HOST:PORT or a URL in \"Addr\"")]
    NotServiceRecord,
    #[error("the value is not a bare HOST:PORT")]
    NotAddress,
    #[error("the value is not Kitex's JSON, with HOST:PORT in \"address\" and tcp in \"network\"")]
    NotKitex,
    #[error("callers cannot connect to a wildcard address or to port 0")]
    Unreachable,
}

#[derive(Deserialize)]
struct KitexRecord {
    network: String,
    address: String,
    weight: Option<i64>,
    tags: Option<BTreeMap<Box<str>, Box<str>>>,
}

impl RecordFormat {
    pub const ALL: [Self; 2] = [Self::Address, Self::Kitex];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Kitex => "kitex",
        }
    }

    /// Returns the instance that `value` describes.
    pub(crate) fn decode(self, key: &InstanceKey, value: &[u8]) -> Result<Instance, SkipReason> {
        // Otherwise a prefix that is too short would mix the instances of all services below it.
        if key.suffix.contains('/') {
            return Err(SkipReason::Nested);
        }
        if value.len() > MAX_TEXT_BYTES {
            return Err(SkipReason::TooLarge);
        }

        let instance = match self {
            Self::Address => decode_address(key, value).ok_or(SkipReason::NotAddress)?,
            Self::Kitex => decode_kitex(key, value).ok_or(SkipReason::NotKitex)?,
        };
        if instance.port == 0 || instance.host.ip().is_some_and(|ip| ip.is_unspecified()) {
            return Err(SkipReason::Unreachable);
        }
        Ok(Instance { record_format: Some(self), ..instance })
    }
}

fn decode_address(key: &InstanceKey, value: &[u8]) -> Option<Instance> {
    let (host, port) = Host::parse_with_port(str::from_utf8(value).ok()?)?;
    Some(record::unmanaged(key, host, port))
}

fn decode_kitex(key: &InstanceKey, value: &[u8]) -> Option<Instance> {
    let KitexRecord { network, address, weight, tags } = serde_json::from_slice(value).ok()?;
    if !matches!(&*network, "tcp" | "tcp4" | "tcp6") {
        return None;
    }

    let (host, port) = Host::parse_with_port(&address)?;
    let weight = match weight {
        Some(weight @ 1..) => u32::try_from(weight).unwrap_or(u32::MAX),
        _ => KITEX_DEFAULT_WEIGHT,
    };
    let meta = tags.unwrap_or_default().into_iter().collect();
    Some(Instance { weight, warning_weight: weight, meta, ..record::unmanaged(key, host, port) })
}
