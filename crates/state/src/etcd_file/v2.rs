//! Reads etcd's v2 store, which exists only as a `.snap` file and the WAL entries after it.
//!
//! Conclave does not import v2 keys, so a migration asks [`V2Snapshot::may_have_keys`] whether it would lose any.
//! Before 3.6, the store is also etcd's authoritative list of members.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_storage::types::MemberId;
use prost::Message;
use serde::{Deserialize, de::IgnoredAny};

use super::{Wal, wal::ConfState};
use crate::members::Member;

/// The directory of the clients' keys. etcd keeps its members in `0`.
const KEYS: &str = "1";

/// A v2 request. In an `InternalRaftRequest`, field 2 holds such a request instead of a method.
#[derive(Message)]
struct Request {
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
}

#[derive(Message)]
struct SnapFile {
    #[prost(message, optional, tag = "2")]
    snapshot: Option<Snapshot>,
}

#[derive(Message)]
struct Snapshot {
    /// The store in JSON.
    #[prost(bytes = "bytes", tag = "1")]
    store: Bytes,
    #[prost(message, optional, tag = "2")]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(message, optional, tag = "1")]
    conf_state: Option<ConfState>,
    #[prost(uint64, tag = "2")]
    index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Store {
    root: Directory<Directory<IgnoredAny>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Directory<Child> {
    children: Option<BTreeMap<String, Child>>,
}

/// The store without the clients' keys, which may be many.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ClusterStore {
    root: ClusterRoot,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ClusterRoot {
    children: ClusterDirectory,
}

#[derive(Deserialize)]
struct ClusterDirectory {
    #[serde(rename = "0")]
    cluster: serde_json::Value,
}

/// Reads each member's ID and peer URLs from the JSON in `/0/members/ID/raftAttributes`.
fn read_members(store: &[u8]) -> Option<Vec<Member>> {
    let store: ClusterStore = serde_json::from_slice(store).ok()?;
    let mut members = Vec::new();
    for (id, node) in store.root.children.cluster.pointer("/Children/members/Children")?.as_object()? {
        let id = MemberId(u64::from_str_radix(id, 16).ok()?);
        let json = node.pointer("/Children/raftAttributes/Value")?.as_str()?;
        let attributes: serde_json::Value = serde_json::from_str(json).ok()?;
        let peer_urls: Vec<String> = serde_json::from_value(attributes.get("peerURLs")?.clone()).ok()?;
        members.push(Member::initial(id, peer_urls));
    }
    Some(members)
}

/// Whether a WAL entry's data sets a client's key in the v2 store.
pub(super) fn is_write(entry: &Bytes) -> bool {
    let sets_key = |request: &Request| {
        matches!(&request.method[..], b"PUT" | b"POST")
            && request.path.split(|byte| *byte == b'/').nth(1) == Some(KEYS.as_bytes())
    };

    // The entry is either a v2 request itself, or an `InternalRaftRequest` that wraps one in the field of the method.
    let Ok(outer) = Request::decode(entry.clone()) else { return false };
    sets_key(&outer) || Request::decode(outer.method).is_ok_and(|inner| sets_key(&inner))
}

/// What a `.snap` file says about the v2 store. The default describes a member that has no such file.
#[derive(Default)]
pub struct V2Snapshot {
    index: u64,
    has_keys: bool,
    /// Raft's voters and learners at `index`.
    pub(super) conf_state: Option<ConfState>,
    pub(super) members: Vec<Member>,
}

impl V2Snapshot {
    /// Returns `None` for a broken file, which etcd skips too.
    #[must_use]
    pub fn decode(file: Bytes) -> Option<Self> {
        let snapshot = SnapFile::decode(file).ok()?.snapshot?;
        let store: Store = serde_json::from_slice(&snapshot.store).ok()?;
        let keys = store.root.children?.remove(KEYS).and_then(|keys| keys.children);
        let has_keys = keys.is_some_and(|keys| !keys.is_empty());
        let members = read_members(&snapshot.store).unwrap_or_default();
        let Metadata { conf_state, index } = snapshot.metadata?;
        Some(Self { index, has_keys, conf_state, members })
    }

    /// Whether this is the newest snapshot that `wal` records and the database covers.
    #[must_use]
    pub fn is_base_of(&self, wal: &Wal) -> bool {
        wal.snapshot.as_ref().is_some_and(|snapshot| snapshot.index == self.index)
    }

    /// Whether the snapshot holds keys, or a later entry sets one. Later deletions are not considered.
    #[must_use]
    pub fn may_have_keys(&self, wal: &Wal) -> bool {
        self.has_keys || wal.last_v2_write > self.index
    }
}
