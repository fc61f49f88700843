//! Tells the source from another cluster that has the same ID and has reached the same revision.
//!
//! A cluster that is created again with the same flags, or restored by `etcdutl`, keeps its ID. The checkpoint
//! therefore names one put of the source, the *witness*. A cluster whose history lacks that put is not the source.

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use conclave_client::{Client, Error};
use conclave_wire::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use serde::{Deserialize, Serialize};

use super::CURRENT_REVISION;

/// etcd's manual has a restore raise the revision by a billion, and compact all history. A source that cannot show the
/// witness is taken for restored if it has advanced this far since the mirror last saw it. At 1,000 writes per second,
/// that would take over a day.
const RESTORE_LEAP: i64 = 100_000_000;

/// A put in the source's history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Witness {
    /// In base64.
    key: String,
    pub(super) revision: i64,
    /// The Adler-32 checksum of the value.
    checksum: u32,
    /// The newest revision at which the source was known to have this history. The put itself may be far older.
    #[serde(default)]
    pub(super) confirmed_at: i64,
}

impl Witness {
    /// Every transaction carries the checkpoint twice, so a longer key does not become the witness.
    pub(super) const MAX_KEY_BYTES: usize = 1024;

    pub(super) fn of(put: &KeyValue) -> Self {
        Self {
            key: BASE64.encode(&put.key),
            revision: put.mod_revision,
            checksum: adler2::adler32_slice(&put.value),
            confirmed_at: put.mod_revision,
        }
    }

    /// Whether `found`, a version of the witness's key, was written by this put.
    fn matches(&self, found: &KeyValue) -> bool {
        found.mod_revision == self.revision && adler2::adler32_slice(&found.value) == self.checksum
    }

    /// Whether `source`, which has reached `source_revision`, shows that this put is not in its history.
    pub(super) async fn is_refuted_by(&self, source: &Client, source_revision: i64) -> Result<bool, Error> {
        let Ok(key) = BASE64.decode(&self.key) else { return Ok(true) };
        if source_revision < self.revision {
            return Ok(true);
        }

        let read_at = |revision| source.range(RangeRequest { key: key.clone().into(), revision, ..Default::default() });
        match read_at(self.revision).await {
            Ok(then) => Ok(then.kvs.first().is_none_or(|found| !self.matches(found))),
            Err(Error::Compacted) => match read_at(CURRENT_REVISION).await?.kvs.first() {
                Some(found) if found.mod_revision <= self.revision => Ok(!self.matches(found)),
                // The key is newer or gone, which later writes of the same history can explain.
                _ => Ok(source_revision.saturating_sub(self.confirmed_at.max(self.revision)) >= RESTORE_LEAP),
            },
            Err(error) => Err(error),
        }
    }
}
