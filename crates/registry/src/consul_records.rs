//! The keys in which the Consul API stores its keys and sessions. `conclave-consul` writes them.
//!
//! A value is stored unchanged, so etcd clients can read, watch and write it. Everything else is a *record* below
//! [`RECORDS`], whose value starts with a tag. A key there without the tag belongs to another application and is ignored.

use bytes::Bytes;
use conclave_state::{
    mvcc::{self, KeyRange, ReadView},
    state::prefix_end,
};
use conclave_wire::mvccpb::KeyValue;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use crate::{catalog::Topic, keys::service_with_prefix};

pub const ROOT: &[u8] = b"/consul/";
/// Sorts after the values, so that a copy in key order creates each key before its records.
pub const RECORDS: &[u8] = b"/consul/~state/";
const TAG: &[u8] = b"consul1 ";

/// A kind of stored key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    /// By key: the value. Its revisions are `CreateIndex` and `ModifyIndex`.
    Values,
    /// By key: [`Meta`], unless it is zero. Changes only together with the value.
    Meta,
    /// By key: the ID of the session that holds it. Changes only together with the value.
    Holders,
    /// By key: exists, on a lease, during a lock delay.
    Delays,
    /// By key: a tombstone. A query's `X-Consul-Index` is the latest revision among its keys, and would otherwise fall
    /// when the newest key is deleted.
    DeletedKeys,
    /// By prefix: the tombstone of a recursive deletion.
    DeletedTrees,
    /// By session ID: the [`Session`]. Deleted after its keys are released.
    Sessions,
    /// By session ID: exists while the session is valid. It is on a lease if the session has a TTL.
    Alive,
    /// By session ID: exists if the session depends on health checks.
    Checked,
    /// By session ID, a slash and a key: exists for each key that the session holds, and possibly for former ones.
    Held,
    /// One record with an empty name, which is written whenever a session is deleted. It raises the index of session
    /// queries, because sessions have no tombstones.
    SessionEnded,
}

impl Table {
    #[must_use]
    pub const fn prefix(self) -> &'static [u8] {
        match self {
            Self::Values => b"/consul/kv/",
            Self::Meta => b"/consul/~state/meta/",
            Self::Holders => b"/consul/~state/holders/",
            Self::Delays => b"/consul/~state/delays/",
            Self::DeletedKeys => b"/consul/~state/deleted-keys/",
            Self::DeletedTrees => b"/consul/~state/deleted-trees/",
            Self::Sessions => b"/consul/~state/sessions/",
            Self::Alive => b"/consul/~state/alive/",
            Self::Checked => b"/consul/~state/checked/",
            Self::Held => b"/consul/~state/held/",
            Self::SessionEnded => b"/consul/~state/session-ended",
        }
    }

    #[must_use]
    pub fn key(self, name: impl AsRef<[u8]>) -> Bytes {
        [self.prefix(), name.as_ref()].concat().into()
    }

    /// The inverse of [`Self::key`].
    #[must_use]
    pub fn name(self, key: &[u8]) -> &[u8] {
        &key[self.prefix().len()..]
    }

    /// The stored keys whose names start with `prefix`.
    #[must_use]
    pub fn range(self, prefix: impl AsRef<[u8]>) -> KeyRange {
        let from = self.key(prefix);
        KeyRange::Between { to: prefix_end(&from), from }
    }

    #[must_use]
    pub fn get(self, view: &ReadView, name: impl AsRef<[u8]>) -> Option<KeyValue> {
        mvcc::get(&view.view, &self.key(name))
    }

    /// Reads the record of a key that was created at `create_index`. An older record is left from a key that an etcd client deleted.
    fn record_since<T: DeserializeOwned>(self, view: &ReadView, key: &[u8], create_index: i64) -> Option<T> {
        decode(&self.get(view, key).filter(|record| record.mod_revision >= create_index)?.value)
    }
}

/// Encodes a record. One whose existence is its only content is `()`.
#[must_use]
pub fn encode(record: &impl Serialize) -> Bytes {
    let mut value = TAG.to_vec();
    serde_json::to_writer(&mut value, record).expect("a record contains no maps");
    value.into()
}

#[must_use]
pub fn decode<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(value.strip_prefix(TAG)?).ok()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub flags: u64,
    pub lock_index: u64,
}

/// A key as Consul's clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    pub meta: Meta,
    pub session: Option<String>,
    pub create_index: i64,
    pub modify_index: i64,
}

impl Entry {
    #[must_use]
    pub fn read(view: &ReadView, key: &[u8]) -> Option<Self> {
        let stored = Table::Values.get(view, key)?;
        let entry = Self {
            key: stored.key.slice(Table::Values.prefix().len()..),
            value: stored.value,
            create_index: stored.create_revision,
            modify_index: stored.mod_revision,
            ..Self::default()
        };
        Some(entry.with_records(view))
    }

    /// Adds what is stored beside the value: the flags and the lock.
    #[must_use]
    pub fn with_records(self, view: &ReadView) -> Self {
        Self {
            meta: Table::Meta.record_since(view, &self.key, self.create_index).unwrap_or_default(),
            session: Table::Holders.record_since(view, &self.key, self.create_index),
            ..self
        }
    }
}

/// What happens to a session's keys when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Behavior {
    Release,
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    #[serde(skip)]
    pub id: String,
    #[serde(skip)]
    pub create_index: i64,
    pub name: String,
    pub node: String,
    /// The user that created the session. Empty if authentication was off.
    pub owner: String,
    pub behavior: Behavior,
    pub lock_delay_ns: u64,
    /// As the client wrote it.
    pub ttl: String,
    /// The node under which the registry keeps the checks.
    pub check_node: String,
    /// The checks from the field `Checks`, which older clients send and expect back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<String>,
    pub node_checks: Vec<String>,
    pub service_checks: Option<Vec<String>>,
}

impl Session {
    #[must_use]
    pub fn read(view: &ReadView, id: &str) -> Option<Self> {
        let stored = Table::Sessions.get(view, id)?;
        Some(Self { id: id.to_owned(), create_index: stored.create_revision, ..decode(&stored.value)? })
    }
}
