//! An *exposed* prefix: a key prefix that root has named as a further source of one service's instances.

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_state::error::Error;
use conclave_wire::etcdserverpb::{PutRequest, TxnRequest, request_op::Request};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    Instance, InstanceKey, RecordFormat, SkipReason,
    keys::{EXPOSED, is_plain_record_name},
    record,
};

/// The [feature level](conclave_state::version) of a prefix with a format. An older member ignores the format, and would
/// serve other instances than the rest of its cluster.
pub const FORMATS_LEVEL: u32 = 7;

/// The value of the key `conclave/services/SERVICE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    pub prefix: String,
    /// Without a format, the prefix holds endpoint records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<RecordFormat>,
}

impl Exposure {
    /// Returns the key of a service's exposure, or `None` if the name cannot have one.
    #[must_use]
    pub fn key(service: &str) -> Option<Bytes> {
        is_plain_record_name(service).then(|| [EXPOSED, service.as_bytes()].concat().into())
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("an exposure contains only text").into()
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let exposure: Self = serde_json::from_slice(value).ok()?;
        // A framework's record is found by its key up to the last slash.
        let is_valid = !exposure.prefix.is_empty() && (exposure.format.is_none() || exposure.prefix.ends_with('/'));
        is_valid.then_some(exposure)
    }

    /// Returns the instance of `service` that a key under the prefix describes. `suffix` is the rest of that key.
    ///
    /// # Errors
    /// Fails with the reason for which the catalog skips the key.
    pub fn instance(&self, service: &str, suffix: &[u8], value: &[u8]) -> Result<Instance, SkipReason> {
        let key = InstanceKey::from_parts(service, suffix).ok_or(SkipReason::InvalidId)?;
        let as_endpoint_record = || record::decode(&record::owner(key.clone(), value), value);
        let Some(format) = self.format else {
            let reason = if key.suffix.contains('/') { SkipReason::Nested } else { SkipReason::NotServiceRecord };
            return as_endpoint_record().ok_or(reason);
        };

        // Endpoint records under `SERVICE/` are served whatever is exposed.
        let is_own_prefix = self.prefix.strip_suffix('/') == Some(service);
        format.decode(&key, value).or_else(|reason| as_endpoint_record().filter(|_| is_own_prefix).ok_or(reason))
    }
}

/// Whether the put exposes a prefix with a format.
#[must_use]
pub fn put_names_format(put: &PutRequest) -> bool {
    put.key.starts_with(EXPOSED)
        && serde_json::from_slice::<Value>(&put.value).is_ok_and(|exposure| !exposure["format"].is_null())
}

/// Whether any put of the transaction does, in either branch.
#[must_use]
pub fn txn_names_format(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(put)) => put_names_format(put),
        Some(Request::RequestTxn(txn)) => txn_names_format(txn),
        _ => false,
    })
}

/// Checks that every member knows formats.
///
/// # Errors
/// Fails below [`FORMATS_LEVEL`].
pub async fn require_formats_level(handle: &Handle) -> Result<(), Error> {
    if !handle.has_level(FORMATS_LEVEL).await {
        // The upgrade may just have been finalized through another member.
        handle.linearizable().await?;
        if !handle.has_level(FORMATS_LEVEL).await {
            return Err(Error::UpgradeNotFinalized);
        }
    }
    Ok(())
}
