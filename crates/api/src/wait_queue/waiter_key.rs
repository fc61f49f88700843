//! A waiter's key in a wait queue: its name, and the writes that update and release it.
//!
//! The layout is that of etcd's `client/v3/concurrency`: a key `NAME/LEASE` for each waiter, oldest first. Callers of
//! the services therefore share a queue with users of that library. Conclave's own lock services append a number, so
//! that one session can have several keys in a queue.
//!
//! A client may send the same acquisition more than once, and these *attempts* share one key.
//!
//! A release is `answered` if the holder has a response to every write that it made under the lock. No such write can
//! then arrive late, so the release is *announced* to this member's waiters, and the next can run before it commits.

use std::slice;

use bytes::Bytes;
use conclave_state::{
    error::Error,
    mvcc::{self, KeyRange, ReadView},
    session::requests::{created_at, delete_if, leave, ops},
    state,
};
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::{
        raft::v1::{Caller, command},
        v1::ReleaseRequest,
    },
    etcdserverpb::{self as pb, request_op::Request},
    v3electionpb::LeaderKey,
};
use prost::Message as _;

use super::errors::etcd_status;
use crate::{
    Api,
    pipeline::{metadata::Metadata, status::Status},
    services::{kv::response_with_header, lease},
};

/// TTL in seconds of a lease granted for a client that supplied none (etcd's `defaultSessionTTL`).
const OWN_LEASE_TTL: i64 = 60;

/// A waiter's key in a queue.
#[derive(Clone, Debug)]
pub(crate) struct WaiterKey {
    /// The prefix of all keys in the queue.
    pub(crate) prefix: Bytes,
    pub(crate) key: Bytes,
    /// The key's create revision, which is its position in the queue.
    pub(crate) revision: Revision,
    pub(crate) lease: i64,
    pub(crate) own_write: OwnWrite,
}

/// What this attempt did to the key, and at which revision.
///
/// That decides whether the attempt may delete the key when it fails, since another attempt may hold the lock by then.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OwnWrite {
    /// The attempt only found the key, and must not delete it.
    Nothing,
    /// The attempt created the key, and may delete it unless it has been written since.
    Created(Revision),
    /// The attempt wrote an existing key again. It may delete the key only if the key has not been written since, and
    /// still waits behind older keys.
    Rewrote(Revision),
}

impl OwnWrite {
    pub(super) fn revision(self) -> Option<Revision> {
        match self {
            Self::Nothing => None,
            Self::Created(revision) | Self::Rewrote(revision) => Some(revision),
        }
    }
}

impl WaiterKey {
    /// Builds the waiter key that a client claims to hold.
    pub(crate) async fn resumed(api: &Api, metadata: &Metadata, leader: LeaderKey) -> Result<Self, Status> {
        let lease = lease_or_new(api, metadata, leader.lease).await?;
        let prefix = queue_prefix(&leader.name);
        let revision = Revision(leader.rev);
        Ok(Self { prefix, key: leader.key, revision, lease, own_write: OwnWrite::Nothing })
    }

    /// Returns whether the key still exists, and is not a later one of the same name.
    pub(crate) fn exists_in(&self, view: &ReadView) -> bool {
        mvcc::get(&view.view, &self.key).is_some_and(|kv| kv.create_revision == self.revision.0)
    }

    /// Checks that the caller may still read the queue.
    pub(crate) fn check_permissions(&self, api: &Api, metadata: &Metadata, view: &ReadView) -> Result<(), Error> {
        let queue = prefix_range(&self.prefix);
        api.authorize_in_view(view, metadata, &state::Request::Range { key: &queue.key, range_end: &queue.range_end })
            .map(|_| ())
    }

    /// Completes when the caller may no longer wait in this queue.
    pub(super) async fn until_withdrawn(&self, api: &Api, metadata: &Metadata) -> Error {
        let queue = prefix_range(&self.prefix);
        api.until_withdrawn(metadata, &state::Request::Range { key: &queue.key, range_end: &queue.range_end }).await
    }

    /// Deletes the key if all `blockers` still exist, so that it cannot have been granted. Returns whether it did.
    pub(crate) async fn delete_if_behind(
        &self,
        api: &Api,
        metadata: &Metadata,
        blockers: &[(Bytes, Revision)],
    ) -> Result<bool, Error> {
        let exist = blockers.iter().map(|(key, created)| created_at(key, *created));
        let conditions = exist.chain([created_at(&self.key, self.revision)]).collect();
        Ok(commit(api, metadata, delete_if(&self.key, conditions), &[]).await?.succeeded)
    }

    /// Updates the key's value, if it is still held.
    pub(crate) async fn proclaim(
        &self,
        api: &Api,
        metadata: &Metadata,
        value: Bytes,
    ) -> Result<pb::ResponseHeader, Error> {
        let put = pb::PutRequest { key: self.key.clone(), value, lease: self.lease, ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![created_at(&self.key, self.revision)],
            success: ops([Request::RequestPut(put)]),
            failure: Vec::new(),
        };
        let reply = commit(api, metadata, txn, &[]).await?;
        if reply.succeeded { Ok(reply.header.unwrap_or_default()) } else { Err(Error::ElectionNotLeader) }
    }
}

/// Deletes the key if its create revision is still `revision`, and returns the response header.
pub(crate) async fn resign(
    api: &Api,
    metadata: &Metadata,
    key: &Bytes,
    revision: Revision,
) -> Result<pb::ResponseHeader, Error> {
    let txn = delete_if(key, vec![created_at(key, revision)]);
    Ok(commit(api, metadata, txn, &[]).await?.header.unwrap_or_default())
}

/// Releases a waiter key. The response's `succeeded` is true if the key still existed.
pub(crate) async fn release(
    api: &Api,
    metadata: &Metadata,
    release: &ReleaseRequest,
) -> Result<pb::TxnResponse, Error> {
    commit(api, metadata, leave(release), slice::from_ref(release)).await
}

/// Returns the key range of the queue of `name`.
pub(crate) fn queue_range(name: &[u8]) -> KeyRange {
    all_below(&queue_prefix(name))
}

pub(crate) fn all_below(prefix: &Bytes) -> KeyRange {
    let range = prefix_range(prefix);
    KeyRange::Between { from: range.key, to: range.range_end }
}

/// Returns `lease`, or grants a new lease if it is 0.
pub(crate) async fn lease_or_new(api: &Api, metadata: &Metadata, lease: i64) -> Result<i64, Status> {
    if lease == 0 { lease::grant_any(api, metadata, OWN_LEASE_TTL).await.map_err(etcd_status) } else { Ok(lease) }
}

/// Proposes `txn`, whose effects include releasing the keys in `releases`.
async fn commit(
    api: &Api,
    metadata: &Metadata,
    txn: pb::TxnRequest,
    releases: &[ReleaseRequest],
) -> Result<pb::TxnResponse, Error> {
    let caller = authorize_and_announce(api, metadata, &txn, releases).await?;
    let no_idempotency_key = Bytes::new();
    let response = api.propose_write(metadata, caller, command::Kind::Txn(txn), no_idempotency_key).await?;
    Ok(response_with_header!(api, response, Txn))
}

/// Validates and authorizes `txn`, announces those of its releases that are `answered`, and returns the caller.
pub(super) async fn authorize_and_announce(
    api: &Api,
    metadata: &Metadata,
    txn: &pb::TxnRequest,
    releases: &[ReleaseRequest],
) -> Result<Option<Caller>, Error> {
    state::check_txn(txn, api.limits.max_txn_ops)?;
    api.check_size(txn.encoded_len())?;
    let caller = api.permit(metadata, &state::Request::Txn(txn)).await?;
    for release in releases.iter().filter(|release| release.answered) {
        api.queue_watchers.announce_release(&release.key, Revision(release.token));
    }
    Ok(caller)
}

/// Returns the key prefix of the queue of `name`.
pub(crate) fn queue_prefix(name: &[u8]) -> Bytes {
    Bytes::from([name, b"/"].concat())
}

/// All keys that begin with a prefix.
pub(crate) fn prefix_range(prefix: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: prefix.clone(), range_end: state::prefix_end(prefix), ..Default::default() }
}

/// As Go's `%x` writes a signed number.
pub(crate) fn hexadecimal(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}
