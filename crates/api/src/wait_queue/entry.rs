//! The transaction with which a waiter enters the queue of a lock or election.
//!
//! A client may send the same acquisition more than once, and these *attempts* share one key, so the key may already
//! exist. An attempt that fails *cleans up*: it may delete the key, but only if no other attempt has written it since.
//!
//! The transaction can also release other keys. A release is `answered` if the holder has a response to every write
//! that it made under the lock. The next waiter may then proceed before the release commits.

use bytes::Bytes;
use conclave_state::{
    error::Error,
    session::{Rule, requests::Enter},
};
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::{
        raft::v1::{Note, command},
        v1::ReleaseRequest,
    },
    etcdserverpb as pb,
};

use super::{
    errors::retry_transient,
    options::{AcquireKind, AcquireOptions},
    reads::range_response,
    waiter_key::{OwnWrite, WaiterKey, authorize_and_announce, queue_prefix},
};
use crate::{
    Api,
    pipeline::{metadata::Metadata, note},
    services::kv::response_with_header,
};

/// A waiter key that was just created or found.
pub(crate) struct Entered {
    pub(crate) waiter: WaiterKey,
    pub(crate) header: pb::ResponseHeader,
    /// The queue had no other key. If false, the holder is not known yet.
    pub(crate) queue_was_empty: bool,
    /// The key's value, if it already existed.
    pub(crate) found: Option<Bytes>,
}

/// An idempotent request that appends a key to the queue, unless the key exists.
pub(crate) struct Entry {
    prefix: Bytes,
    key: Bytes,
    lease: i64,
    /// The key has a number after `NAME/LEASE`, as in Conclave's own lock services but not in etcd's.
    is_numbered: bool,
    /// The lock has several permits, which its keys do not show.
    is_semaphore: bool,
    txn: pb::TxnRequest,
    /// The keys that the request releases.
    releases: Vec<ReleaseRequest>,
    idempotency_key: Bytes,
}

impl Entry {
    /// Builds this transaction:
    ///
    /// ```text
    /// if the key does not exist:
    ///     create it; with `check_empty`, also report whether the queue had no other key
    /// else:
    ///     if it is numbered, write it again, so that an earlier attempt's clean-up spares it
    ///     read it
    /// delete the keys in `options.releases`
    /// ```
    pub(crate) fn new(api: &Api, options: &AcquireOptions, lease: i64, check_empty: bool) -> Self {
        let prefix = queue_prefix(&options.name);
        let key = options.key(lease);
        let put = pb::PutRequest { key: key.clone(), value: options.value.clone(), lease, ..Default::default() };
        let is_numbered = matches!(options.kind, AcquireKind::NumberedLock { .. });
        let txn =
            Enter { prefix: &prefix, put, rewrite_if_exists: is_numbered, check_empty, releases: &options.releases }
                .request();
        let idempotency_key = api.new_idempotency_key();
        let is_semaphore = matches!(options.kind.rule(), Rule::Holders(2..));
        Self { prefix, key, lease, is_numbered, is_semaphore, txn, releases: options.releases.clone(), idempotency_key }
    }

    pub(crate) async fn try_enter(&self, api: &Api, metadata: &Metadata) -> Result<Entered, Error> {
        self.try_enter_until(std::future::pending(), api, metadata).await
    }

    /// Fails with `Canceled` if `call_ended` completes before a leader has the request.
    pub(crate) async fn try_enter_until(
        &self,
        call_ended: impl Future<Output = ()>,
        api: &Api,
        metadata: &Metadata,
    ) -> Result<Entered, Error> {
        let caller = authorize_and_announce(api, metadata, &self.txn, &self.releases).await?;
        // A client that releases a lock and rejoins its long queue is delayed briefly, so that such requests share one
        // write of the Raft log. That does not delay the next holder if the releases are `answered`, because
        // `authorize_and_announce` has then already let it proceed.
        let rejoins_queue = !self.releases.is_empty()
            && self.releases.iter().all(|release| release.answered && release.key.starts_with(&self.prefix));
        if rejoins_queue {
            api.wait_queues.batch_delay(&self.prefix).await;
        }

        let semaphore_lease = if self.is_semaphore { self.lease } else { 0 };
        let build_note = || Note { semaphore_lease, ..note::of_request(metadata, caller.as_ref()) };
        let note = if self.is_semaphore || !self.releases.is_empty() { api.handle.note(build_note) } else { None };
        let command = command::Kind::Txn(self.txn.clone());
        let response =
            api.handle.propose_until(call_ended, caller, note, command, self.idempotency_key.clone()).await?;

        let reply = response_with_header!(api, response, Txn);
        let header = reply.header.unwrap_or_default();
        let queue_was_empty = Enter::was_alone(&reply);
        // The transaction succeeds if it creates the key. Otherwise it reads the existing one.
        let found = reply.responses.into_iter().find_map(range_response).and_then(|range| range.kvs.into_iter().next());
        let revision = Revision(found.as_ref().map_or(header.revision, |kv| kv.create_revision));
        let own_write = if reply.succeeded {
            OwnWrite::Created(Revision(header.revision))
        } else if self.is_numbered {
            OwnWrite::Rewrote(Revision(header.revision))
        } else {
            OwnWrite::Nothing
        };
        let prefix = self.prefix.clone();
        let key = self.key.clone();
        let waiter = WaiterKey { prefix, key, revision, lease: self.lease, own_write };
        Ok(Entered { waiter, header, queue_was_empty, found: found.map(|kv| kv.value) })
    }

    /// Removes the key that a request with an unknown outcome may have written. It first repeats the request under the
    /// same idempotency key, to learn the revision of that write.
    ///
    /// If the repeat fails for good, as when the user has lost its permission, that revision stays unknown. A key that
    /// the original wrote then remains until the client releases it or its lease ends.
    pub(crate) async fn take_back(&self, api: &Api, metadata: &Metadata, options: &AcquireOptions) {
        // A deduplicated response has the revision of the original write but no read results, so use only `waiter`.
        if let Ok(Entered { waiter, .. }) = retry_transient(async || self.try_enter(api, metadata).await).await {
            waiter.clean_up(api, metadata, options).await;
        }
    }
}
