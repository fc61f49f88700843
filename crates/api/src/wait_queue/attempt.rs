//! Keeps repeated attempts to acquire one lock key from undoing each other.
//!
//! A client may send the same acquisition to several members. The attempts and their cancellations arrive in any order, so
//! the order proves nothing about which attempt the client still waits for. An attempt that fails or is cancelled
//! *cleans up*: it deletes the key, which would otherwise block the queue.
//!
//! For example, a client calls member A, times out, and calls member B, which grants the lock. Only then does A notice
//! the cancellation. If A deleted the key, the next waiter would get the lock while the client still used it.
//!
//! *Invariant*: once any attempt was granted the lock, no clean-up deletes its key (`tests::attempts`). Three rules ensure it:
//!
//! 1. An attempt that finds the key already there must rewrite it before getting the lock. Only the key's last writer
//!    may clean up.
//! 2. The attempt that created the key deletes it if it is unchanged: by rule 1, no other attempt was granted.
//! 3. Any other attempt deletes the key in a transaction that also checks that older keys still block it.
//!
//! Rule 3 assumes that a key which older keys still block was never granted. That fails if a waiter is granted the lock
//! early, before the deletion of the previous holder's key is in the log. So an early grant goes only to a client that
//! deletes its own abandoned keys (`AcquireOptions::client_cleans_up`), and rule 3 is off for that client.
//!
//! An acquisition that is sent once costs no additional write.

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    mvcc::{self, KeyRange},
    session::{
        Rule,
        requests::{created_at, delete_if, is, ops},
    },
    state,
};
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::raft::v1::command,
    etcdserverpb::{
        self as pb,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::event::EventType,
};
use prost::Message as _;

use super::{
    errors::retry_transient,
    options::AcquireOptions,
    reads,
    waiter_key::{OwnWrite, WaiterKey},
    watcher::{EventFilter, InternalWatcher},
};
use crate::{Api, pipeline::metadata::Metadata, services::kv::response_with_header};

const MAX_RECENT_GRANTS: usize = 4_096;
/// As in etcd, a read at revision 0 sees the current state.
const LATEST: Revision = Revision(0);

/// Create revisions of the keys that this member recently granted through etcd's lock and election services.
///
/// No clean-up can delete these keys, so a holder that asks again needs no write, as in etcd.
#[derive(Debug, Default)]
pub(crate) struct RecentGrants(Mutex<BTreeSet<Revision>>);

impl RecentGrants {
    pub(crate) fn insert(&self, created: Revision) {
        let mut grants = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        grants.insert(created);
        if grants.len() > MAX_RECENT_GRANTS {
            grants.pop_first();
        }
    }

    pub(crate) fn contains(&self, created: Revision) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&created)
    }
}

impl WaiterKey {
    /// Writes `value` to a key that another attempt created (rule 1). Returns `false` if the key is gone, or no longer
    /// has `expected_value`, which this attempt read earlier.
    ///
    /// The value is compared because this write may be applied after its call has ended. By then the client may have
    /// won the election and set a new value with `Proclaim`, which this write must not undo.
    pub(crate) async fn rewrite(
        &mut self,
        api: &Api,
        metadata: &Metadata,
        expected_value: Bytes,
        value: Bytes,
    ) -> Result<bool, Error> {
        let put = pb::PutRequest { key: self.key.clone(), value, lease: self.lease, ..Default::default() };
        let compare = vec![
            created_at(&self.key, self.revision),
            is(&self.key, CompareTarget::Value, TargetUnion::Value(expected_value)),
        ];
        let txn = pb::TxnRequest { compare, success: ops([Request::RequestPut(put)]), failure: Vec::new() };
        let idempotency_key = api.new_idempotency_key();
        let reply =
            retry_transient(async || propose(api, metadata, txn.clone(), Some(idempotency_key.clone())).await).await?;
        self.own_write = match reply.header {
            Some(header) if reply.succeeded => OwnWrite::Rewrote(Revision(header.revision)),
            _ => OwnWrite::Nothing,
        };
        Ok(reply.succeeded)
    }

    /// Deletes the key after this attempt has failed or was cancelled, unless another attempt may hold the lock.
    ///
    /// Retries through outages: the lease may live on, and the key would block every later waiter.
    pub(crate) async fn clean_up(&self, api: &Api, metadata: &Metadata, options: &AcquireOptions) {
        // This needs the user's permission, but not its password, which may have changed during the wait.
        let metadata = &Metadata { credential: OnceCell::new(), ..metadata.clone() };
        if let Err(error) = retry_transient(async || self.try_clean_up(api, metadata, options).await).await {
            tracing::debug!(%error, "cannot remove the key of a cancelled waiter; it stays until its lease ends");
        }
    }

    async fn try_clean_up(&self, api: &Api, metadata: &Metadata, options: &AcquireOptions) -> Result<(), Error> {
        // Rule 1: an attempt that never wrote the key leaves it alone.
        let Some(written) = self.own_write.revision() else { return Ok(()) };
        let unchanged = is(&self.key, CompareTarget::Mod, TargetUnion::ModRevision(written.0));

        // Rule 2: the attempt that created the key deletes it if it is unchanged.
        if matches!(self.own_write, OwnWrite::Created(_)) {
            let deletion = delete_if(&self.key, vec![unchanged]);
            return propose(api, metadata, deletion, /* idempotency_key */ None).await.map(drop);
        }
        if options.client_cleans_up {
            return Ok(());
        }

        // Rule 3. The transaction fails if one of the blocking keys is deleted first, and the loop then tries again
        // with those that remain. It ends, because the set of older keys can only shrink.
        loop {
            // Stop if the key is gone, as after a successful deletion, or if another attempt has written it.
            let current = mvcc::get(&api.handle.read_view().view, &self.key);
            let Some(current) = current.filter(|kv| kv.mod_revision == written.0) else { return Ok(()) };
            let older = reads::older_keys(api, &self.prefix, Revision(current.create_revision), LATEST).await?;
            // If no older keys block this one, an earlier attempt may hold the lock, so the key must stay.
            let Some(blockers) = options.kind.rule().blockers(&older) else { return Ok(()) };
            let still_blocked = blockers.iter().map(|(key, created)| created_at(key, *created));
            let deletion = delete_if(&self.key, still_blocked.chain([unchanged.clone()]).collect());
            propose(api, metadata, deletion, /* idempotency_key */ None).await?;
        }
    }

    /// Returns whether this key, which the caller has found deleted, was removed by another attempt under rule 3.
    ///
    /// It replays the key's history since this attempt's write. Such a clean-up appears as at least one put (rule 1),
    /// followed by a deletion at a revision at which older keys still blocked this one.
    pub(crate) async fn was_cleaned_up(&self, api: &Api, rule: Rule) -> Result<bool, Error> {
        let Some(written) = self.own_write.revision() else { return Ok(false) };
        let mut history = InternalWatcher::open(api, KeyRange::One(self.key.clone()), written, EventFilter::Both)?;
        let mut was_rewritten = false;
        while let Some((_, event)) = history.next().await? {
            if event.r#type() == EventType::Put {
                was_rewritten = true;
                continue;
            }
            if !was_rewritten {
                break;
            }

            let Some(deleted) = event.kv else { break };
            let older = reads::older_keys(api, &self.prefix, self.revision, Revision(deleted.mod_revision)).await;
            return Ok(older.is_ok_and(|older| rule.blockers(&older).is_some()));
        }
        Ok(false)
    }
}

/// Waits until this member has applied the deletion of the key that was created at revision `created`.
pub(crate) async fn wait_for_deletion(api: &Api, key: &Bytes, created: Revision) -> Result<(), Error> {
    loop {
        let view = api.handle.read_view();
        if mvcc::get(&view.view, key).is_none_or(|kv| kv.create_revision != created.0) {
            return Ok(());
        }
        let mut deletions =
            InternalWatcher::open(api, KeyRange::One(key.clone()), view.position.revision, EventFilter::Deletes)?;
        drop(view);
        deletions.next().await?;
    }
}

/// Proposes a transaction with the caller's permissions.
///
/// `--max-txn-ops` does not apply: the clean-up of a semaphore's waiter compares one key for each permit.
async fn propose(
    api: &Api,
    metadata: &Metadata,
    txn: pb::TxnRequest,
    idempotency_key: Option<Bytes>,
) -> Result<pb::TxnResponse, Error> {
    api.check_size(txn.encoded_len())?;
    let caller = api.permit(metadata, &state::Request::Txn(&txn)).await?;
    let response =
        api.propose_write(metadata, caller, command::Kind::Txn(txn), idempotency_key.unwrap_or_default()).await?;
    Ok(response_with_header!(api, response, Txn))
}
