//! The buckets and keys of etcd's bbolt database. Integers are big-endian.
//!
//! A *bucket* is a named map. "A to B" in a bucket's comment means that its keys are A and its values are B.

use conclave_storage::types::{Revision, Sub};
use serde::{Deserialize, Serialize};

use crate::mvcc::{Kind, put_position};

/// [`encode_position`] to `mvccpb.KeyValue`.
pub(super) const KEY: &[u8] = b"key";
pub(super) const META: &[u8] = b"meta";
/// Id to [`Lease`].
pub(super) const LEASE: &[u8] = b"lease";
/// `etcdserverpb.AlarmMember` to nothing.
pub(super) const ALARM: &[u8] = b"alarm";
pub(super) const CLUSTER: &[u8] = b"cluster";
/// Id in hexadecimal to [`Member`].
pub(super) const MEMBERS: &[u8] = b"members";
pub(super) const REMOVED: &[u8] = b"members_removed";
pub(super) const AUTH: &[u8] = b"auth";
/// Name to `authpb.User`, and to `authpb.Role`.
pub(super) const USERS: &[u8] = b"authUsers";
pub(super) const ROLES: &[u8] = b"authRoles";
/// Conclave's own bucket: a name to nothing.
pub(super) const DELETED_USERS: &[u8] = b"conclaveDeletedUsers";
/// Conclave's own bucket: a sequence number to `conclave.raft.v1.QuotaSet`.
pub(super) const QUOTAS: &[u8] = b"conclaveQuotas";
/// Conclave's own bucket: at most one `conclave.raft.v1.StorageQuotaSet`.
pub(super) const STORAGE_QUOTA: &[u8] = b"conclaveStorageQuota";
/// Conclave's own bucket: see `znodes`.
pub(super) const ZNODES: &[u8] = b"conclaveZnodes";

// Keys in `META`.
pub(super) const INDEX: &[u8] = b"consistent_index";
pub(super) const TERM: &[u8] = b"term";
pub(super) const COMPACTED: &[u8] = b"finishedCompactRev";
pub(super) const COMPACTING: &[u8] = b"scheduledCompactRev";
pub(super) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// The key in `CLUSTER` for the version that etcd's members have agreed on, such as `3.5.0`.
pub(super) const CLUSTER_VERSION: &[u8] = b"clusterVersion";
/// Conclave's own key in `CLUSTER`. Absent at level 1.
pub(super) const FEATURE_LEVEL: &[u8] = b"conclaveLevel";

// Keys in `AUTH`.
pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";

/// Upper bound for stored numbers. No real cluster approaches it, and it prevents overflow in sums.
pub(super) const LARGEST: i64 = 1 << 61;

/// A lease record. The TTL is in seconds.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl: i64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    #[serde(rename = "peerURLs", deserialize_with = "list_or_null")]
    pub(super) peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub(super) client_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    pub(super) learner: bool,
}

/// Go writes an empty list as `null`.
fn list_or_null<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

/// The length of [`encode_position`] for a put.
pub(super) const PUT_POSITION_BYTES: usize = 17;

/// Revision, `_`, sub, and `t` on a deletion.
pub(super) fn encode_position(revision: Revision, sub: Sub, kind: Kind) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(PUT_POSITION_BYTES + 1);
    put_position(revision, sub, kind, &mut bytes);
    bytes
}

pub(super) fn decode_position(bytes: &[u8]) -> Option<(Revision, Sub, Kind)> {
    let (revision, rest) = bytes.split_first_chunk::<8>()?;
    let (sub, kind) = match rest.strip_prefix(b"_")?.split_first_chunk()? {
        (sub, []) => (sub, Kind::Put),
        (sub, b"t") => (sub, Kind::Delete),
        _ => return None,
    };
    let sub = Sub(u32::try_from(u64::from_be_bytes(*sub)).ok().filter(|sub| *sub < u32::MAX)?);
    Some((Revision(i64::try_from(decode_number(revision)?).ok()?), sub, kind))
}

pub(super) fn decode_number(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?)).filter(|number| *number < LARGEST.unsigned_abs())
}
