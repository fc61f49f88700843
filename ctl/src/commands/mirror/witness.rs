//! Tells the source from another cluster that has the same ID and has reached the same revision.
//!
//! A cluster that is created again with the same flags, or restored by `etcdutl`, keeps its ID. The checkpoint
//! therefore names one put of the source, the *witness*. A cluster whose history lacks that put is not the source.

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use conclave_client::{Client, Error};
use conclave_wire::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use serde::{Deserialize, Serialize};

use super::CURRENT_REVISION;

/// A put in the source's history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Witness {
    /// In base64.
    key: String,
    pub(super) revision: i64,
    /// The Adler-32 checksum of the value.
    checksum: u32,
}

impl Witness {
    /// Every transaction carries the checkpoint twice, so a longer key does not become the witness.
    pub(super) const MAX_KEY_BYTES: usize = 1024;

    pub(super) fn of(put: &KeyValue) -> Self {
        Self { key: BASE64.encode(&put.key), revision: put.mod_revision, checksum: adler2::adler32_slice(&put.value) }
    }

    /// Whether `source`, which has reached `source_revision`, is proven not to have this put in its history.
    pub(super) async fn is_refuted_by(&self, source: &Client, source_revision: i64) -> Result<bool, Error> {
        let Ok(key) = BASE64.decode(&self.key) else { return Ok(true) };
        if source_revision < self.revision {
            return Ok(true);
        }

        let read_at = |revision| source.range(RangeRequest { key: key.clone().into(), revision, ..Default::default() });
        match read_at(self.revision).await {
            Ok(then) => Ok(then.kvs.first().is_none_or(|found| Self::of(found) != *self)),
            // Only a key that has not changed since then can still tell. One that is newer or gone proves nothing.
            Err(Error::Compacted) => {
                let now = read_at(CURRENT_REVISION).await?;
                Ok(now.kvs.first().is_some_and(|found| found.mod_revision <= self.revision && Self::of(found) != *self))
            }
            Err(error) => Err(error),
        }
    }
}
