//! Turns an instance's next state into one transaction, which compares every key that the state was computed from.
//!
//! `Registry::write` builds one [`Transaction`] for each attempt, and retries if a compared key has changed. A service
//! instance has three kinds of keys:
//!
//! - Its *registration* describes the instance and its health checks.
//! - Its *endpoint record* gives its address to etcd clients, and exists while the instance is healthy.
//! - A *heartbeat key* exists for each healthy TTL check. It is on a lease, which the instance's heartbeats renew.
//!
//! A transaction cannot grant or revoke leases. New leases are therefore granted before it, and leases that it leaves
//! without a key are revoked after it.

use std::{sync::atomic::Ordering::Relaxed, time::Instant};

use bytes::Bytes;
use conclave_node::{ProposalResult, handle::Handle};
use conclave_state::{
    error::Error,
    lease,
    mvcc::{self, ReadView},
    session::requests::{is, ops},
    state::Reply,
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{
    conclave::raft::v1::{LeaseGrant, LeaseRevoke, Note, command::Kind},
    etcdserverpb::{
        self as pb,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::KeyValue,
};

use crate::{
    Change, Instance, InstanceKey, RegistryError, heartbeat, keys::ABSENT, propose_essential, record, store,
    system_caller,
};

/// The state machine raises a shorter TTL to this, and a renewal reports the raised value.
const MIN_LEASE_TTL_MS: i64 = 1_000;
/// How long an absent instance stays visible after its last report.
const ABSENCE_TTL_MS: i64 = 10_000;
/// The same in maintenance, which must outlast a stop of the program, but not pile up for Pods that never return.
const MAINTENANCE_TTL_MS: i64 = 72 * 3_600_000;
const NO_LEASE: i64 = 0;

pub(crate) struct Transaction<'a> {
    handle: &'a Handle,
    view: &'a ReadView,
    key: &'a InstanceKey,
    max_leases: u64,
    request: pb::TxnRequest,
    is_essential: bool,
    /// Says why the instance leaves its service, if it does.
    note: Option<Box<Note>>,
    /// When the write's first attempt began. [`Self::propose`] refuses a write that its client may have given up on.
    started: Instant,
    /// Leases that gain their key if the transaction commits.
    granted: Vec<LeaseId>,
    /// Leases that lose their key if it commits.
    freed: Vec<LeaseId>,
}

impl<'a> Transaction<'a> {
    /// An essential transaction commits even in a full store.
    pub(crate) fn new(
        handle: &'a Handle,
        view: &'a ReadView,
        key: &'a InstanceKey,
        max_leases: u64,
        is_essential: bool,
        started: Instant,
    ) -> Self {
        let request = pb::TxnRequest::default();
        Self {
            handle,
            view,
            key,
            max_leases,
            request,
            is_essential,
            note: None,
            started,
            granted: Vec::new(),
            freed: Vec::new(),
        }
    }

    pub(crate) fn with_note(self, note: Option<Box<Note>>) -> Self {
        Self { note, ..self }
    }

    /// Replaces `current` with `next`, which is the result of `change`. `None` means that the instance is not
    /// registered.
    pub(crate) async fn store(
        mut self,
        change: &Change,
        current: Option<&Instance>,
        next: Option<&Instance>,
    ) -> Result<Revision, RegistryError> {
        self.set_instance(change, next)?;
        if let Err(error) = self.set_heartbeats(change, current, next).await {
            self.revoke_unused(&self.granted).await;
            return Err(error.into());
        }
        self.commit().await
    }

    /// Takes an instance out of service with deletes alone, which need no space. The registration is not changed, but
    /// is still compared, so that the deletes fail if another write has changed it since the view.
    pub(crate) async fn delete_endpoint_and_heartbeats(
        mut self,
        current: Option<&Instance>,
    ) -> Result<Revision, RegistryError> {
        self.read_and_guard(&self.key.registration());
        self.set_endpoint(None);
        self.set_heartbeats(&Change::Deregister, current, None).await?;
        self.commit().await
    }

    /// Stores the report of an absent instance and restarts its timer, or removes it.
    pub(crate) async fn store_absent(mut self, next: Option<&Instance>) -> Result<Revision, RegistryError> {
        let key = self.key.under(ABSENT);
        let stored = self.read_and_guard(&key);
        let former = stored.as_ref().map(|kv| LeaseId(kv.lease));
        let is_in_maintenance = next.is_some_and(|next| next.maintenance.is_some());
        let ttl_ms = if is_in_maintenance { MAINTENANCE_TTL_MS } else { ABSENCE_TTL_MS };

        let lease = match (next, former) {
            (None, _) => {
                self.freed.extend(former);
                NO_LEASE
            }
            (Some(_), Some(former)) if self.handle.lease_renew(former).await? == Some(ttl_ms) => former.0,
            _ if self.handle.stats().leases.load(Relaxed) >= self.max_leases => return Err(Error::TooManyLeases.into()),
            _ => {
                self.freed.extend(former);
                self.grant(None, ttl_ms).await?.0
            }
        };
        self.set(key, stored, next.map(store::encode), lease);
        self.commit().await
    }

    /// Reads a key and requires that it is unchanged at commit. An absent key compares as mod revision 0, so it must
    /// still be absent.
    fn read_and_guard(&mut self, key: &Bytes) -> Option<KeyValue> {
        let stored = mvcc::get(&self.view.view, key);
        let revision = stored.as_ref().map_or(0, |kv| kv.mod_revision);
        self.request.compare.push(is(key, CompareTarget::Mod, TargetUnion::ModRevision(revision)));
        stored
    }

    /// Puts or deletes a key, unless it already has this value and lease.
    fn set(&mut self, key: Bytes, stored: Option<KeyValue>, value: Option<Bytes>, lease: i64) {
        let operation = match (stored, value) {
            (None, None) => return,
            (Some(stored), Some(value)) if stored.value == value && stored.lease == lease => return,
            (_, Some(value)) => Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() }),
            (Some(_), None) => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
        };
        self.request.success.extend(ops([operation]));
    }

    /// Puts or deletes the registration and the endpoint record.
    fn set_instance(&mut self, change: &Change, next: Option<&Instance>) -> Result<(), RegistryError> {
        let key = self.key;
        let stored = self.read_and_guard(&key.registration());
        self.set(key.registration(), stored, next.map(store::encode), NO_LEASE);
        // A Consul node, the host of instances, is stored like an instance but has no endpoint record.
        if key.is_node() {
            return Ok(());
        }

        let is_free_or_record = self.set_endpoint(next);
        if !is_free_or_record && matches!(change, Change::Register { .. }) {
            let reason = format!("the key {key} holds other data; choose another service name or instance ID");
            return Err(RegistryError::Rejected(reason));
        }
        Ok(())
    }

    /// Puts the endpoint record if `next` is healthy, and otherwise deletes it. Returns false, and changes nothing, if
    /// the key holds something other than an endpoint record.
    fn set_endpoint(&mut self, next: Option<&Instance>) -> bool {
        let endpoint = self.key.endpoint();
        let stored = self.read_and_guard(&endpoint);
        let is_free_or_record = stored.as_ref().is_none_or(|kv| record::decode(self.key, &kv.value).is_some());
        if is_free_or_record {
            let healthy = next.filter(|next| next.health().is_healthy());
            self.set(endpoint, stored, healthy.map(record::encode), NO_LEASE);
        }
        is_free_or_record
    }

    /// Gives each healthy TTL check a key on a lease, and deletes the keys of the others.
    ///
    /// A check that `change` renews keeps its lease if that is still alive, and neither its TTL nor its status changes.
    /// Otherwise it gets a new lease.
    async fn set_heartbeats(
        &mut self,
        change: &Change,
        current: Option<&Instance>,
        next: Option<&Instance>,
    ) -> Result<(), Error> {
        // A check that was removed or has turned critical needs no more heartbeats.
        for (id, _) in healthy_ttl_checks(current) {
            let stays_healthy = healthy_ttl_checks(next).any(|(next_id, _)| next_id == id);
            if stays_healthy {
                continue;
            }
            let key = self.key.heartbeat(id);
            let stored = self.read_and_guard(&key);
            self.freed.extend(stored.as_ref().map(|kv| LeaseId(kv.lease)));
            self.set(key, stored, None, NO_LEASE);
        }

        for (id, ttl_ms) in healthy_ttl_checks(next).filter(|(id, _)| change.renews(id)) {
            let key = self.key.heartbeat(id);
            let stored = self.read_and_guard(&key);
            let former = stored.as_ref().map(|kv| LeaseId(kv.lease));
            let status = |instance: Option<&Instance>| Some(instance?.check(id)?.status);
            let changes_status = status(current) != status(next);
            if let Some(former) = former {
                let renewed_ms = self.handle.lease_renew(former).await?;
                let has_wanted_ttl = renewed_ms == Some(ttl_ms.max(MIN_LEASE_TTL_MS));
                if has_wanted_ttl && !changes_status {
                    continue;
                }
                self.freed.push(former);
            } else if self.handle.stats().leases.load(Relaxed) >= self.max_leases {
                return Err(Error::TooManyLeases);
            }

            // Between passing and warning, a check alternates between a pair of lease IDs. A lagging member learns the
            // status from which of the two exists (`heartbeat`).
            let paired = if changes_status { former.map(heartbeat::paired_lease) } else { None };
            let lease = match self.grant(paired, ttl_ms).await {
                Err(Error::LeaseExist) => {
                    // An interrupted change left the paired lease behind, so use a random ID. Revoke the leftover too:
                    // as the only lease of its pair, it would make lagging members assume a status that the check may
                    // no longer have.
                    self.freed.extend(paired);
                    self.grant(None, ttl_ms).await?
                }
                outcome => outcome?,
            };
            self.set(key, stored, Some(Bytes::new()), lease.0);
        }
        Ok(())
    }

    /// Grants a lease with the `wanted` ID, or else with a random one. Adds it to `granted`, so that it is revoked if
    /// the transaction is known to have failed.
    async fn grant(&mut self, wanted: Option<LeaseId>, ttl_ms: i64) -> Result<LeaseId, Error> {
        // ID 1 would be paired with 0, which means no lease.
        let id = wanted.unwrap_or_else(|| LeaseId(rand::random_range(2..=i64::MAX)));
        self.propose(None, Kind::LeaseGrant(LeaseGrant { id: id.0, ttl_ms })).await?;
        self.granted.push(id);
        Ok(id)
    }

    async fn propose(&self, note: Option<Box<Note>>, command: Kind) -> Result<ProposalResult, Error> {
        // The client may have given up on a write that has waited for long. For example, it deregisters through this
        // member, times out, and registers again through another. Proposing now would remove the new registration.
        if self.handle.may_be_overtaken(self.started.elapsed()) {
            return Err(Error::NoLeader);
        }
        if self.is_essential {
            return propose_essential(self.handle, self.view, note, command).await;
        }
        self.handle.propose_noted(system_caller(self.view), note, command, Bytes::new()).await
    }

    /// Proposes the transaction unless it writes nothing, and revokes the leases that its outcome leaves unused.
    async fn commit(mut self) -> Result<Revision, RegistryError> {
        if self.request.success.is_empty() {
            return Ok(self.view.position.revision);
        }

        let txn = Kind::Txn(std::mem::take(&mut self.request));
        let note = self.note.take();
        let outcome = match self.propose(note, txn).await {
            Ok(result) if matches!(&result.reply, Reply::Txn(response) if response.succeeded) => Ok(result.revision),
            Ok(_) => Err(RegistryError::Conflict),
            // The outcome is unknown, so revoke nothing. The keys need the `granted` leases if the transaction still
            // commits, and the `freed` ones if it does not. The unused leases expire by themselves.
            Err(error) if error.code() == Error::Timeout.code() => return Err(error.into()),
            Err(error) => Err(error.into()),
        };
        self.revoke_unused(if outcome.is_ok() { &self.freed } else { &self.granted }).await;
        outcome
    }

    async fn revoke_unused(&self, leases: &[LeaseId]) {
        for &id in leases {
            let view = self.handle.read_view();
            // Revoking a lease deletes its keys, so look for a first key that is still attached.
            let has_no_keys = lease::attached_keys(&view.view, &[id], &[], 1).is_empty();
            if has_no_keys {
                let revoke = Kind::LeaseRevoke(LeaseRevoke { id: id.0 });
                // If this fails, the lease expires by itself.
                let _ = self.handle.propose_for(system_caller(&view), revoke, Bytes::new()).await;
            }
        }
    }
}

/// The ID and TTL of each check that needs heartbeats.
pub(crate) fn healthy_ttl_checks(instance: Option<&Instance>) -> impl Iterator<Item = (&str, i64)> {
    let checks = instance.into_iter().flat_map(|instance| &instance.checks);
    checks.filter_map(|check| Some((&*check.id, i64::try_from(check.ttl_ms_if_healthy()?).ok()?)))
}
