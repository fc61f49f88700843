//! Commits a change to an instance in one transaction, which compares every key that the change was computed from.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_state::{
    auth,
    error::Error,
    lease,
    mvcc::{self, ReadView},
    session::requests::{is, ops},
    state::Reply,
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{
    conclave::raft::v1::{Caller, LeaseGrant, LeaseRevoke, command::Kind},
    etcdserverpb::{
        self as pb,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::KeyValue,
};

use crate::{
    Change, Check, Instance, InstanceKey, Registry, RegistryError, Write, catalog::Totals, heartbeat, probe::Guard,
    record, store,
};

/// A leader of an older level would not run the checks.
const REQUIRED_LEVEL: u32 = 3;
const MAX_ATTEMPTS: usize = 32;
/// Apply raises a shorter TTL to this, and a renewal reports the raised value.
const MIN_LEASE_TTL_MS: i64 = 1_000;

/// The user as which the server writes registry keys. Apply rejects it if any permission has changed since `view`.
#[must_use]
pub fn system_caller(view: &ReadView) -> Option<Caller> {
    view.guarded.then(|| Caller { user: auth::ROOT.to_owned(), auth_revision: auth::status(&view.view).revision })
}

impl Registry {
    /// Applies a write, and returns a revision that includes it. `authorize` runs on the state that the write is based on.
    ///
    /// # Errors
    /// Fails if the change does not fit the instance, exceeds a limit, or cannot be committed.
    pub async fn write(
        &self,
        handle: &Handle,
        write: &Write,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Result<Revision, RegistryError> {
        if matches!(write.change, Change::Register { .. }) && !handle.has_level(REQUIRED_LEVEL).await {
            let reason =
                format!("the service registry needs feature level {REQUIRED_LEVEL}; upgrade all members first");
            return Err(RegistryError::Rejected(reason));
        }

        tokio::select! {
            biased;
            outcome = self.commit(handle, write, authorize) => outcome,
            Some(revision) = heartbeat::renew_while_waiting(handle, write, authorize) => Ok(revision),
        }
    }

    async fn commit(
        &self,
        handle: &Handle,
        write: &Write,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Result<Revision, RegistryError> {
        for _ in 0..MAX_ATTEMPTS {
            let view = handle.linearizable().await?;
            authorize(&view)?;
            match self.attempt(handle, &view, write).await {
                Err(
                    RegistryError::Conflict
                    | RegistryError::Store(Error::AuthOldRevision | Error::UserEmpty | Error::LeaseNotFound),
                ) => {}
                outcome => return outcome,
            }
        }
        Err(RegistryError::Conflict)
    }

    async fn attempt(&self, handle: &Handle, view: &ReadView, write: &Write) -> Result<Revision, RegistryError> {
        let Write { key, change } = write;
        let current = store::registration(view, key);
        let next = change.apply(key, current.as_ref())?;
        if let (Change::Register { .. } | Change::AddCheck(_), Some(next)) = (change, &next) {
            for probe in change.new_checks().iter().filter_map(Check::probe) {
                Guard::strict(&self.options, view).admit(probe).map_err(RegistryError::Rejected)?;
            }
            let totals = self.catalog_at(view.position.revision).await?.totals();
            self.check_limits(totals, current.as_ref(), next)?;
        }
        let (request, leases) = Default::default();
        let mut txn = Transaction { handle, view, key, max_leases: self.options.max_leases, request, leases };
        let committed = async {
            txn.set_instance(change, next.as_ref())?;
            txn.set_heartbeats(change, current.as_ref(), next.as_ref()).await?;
            txn.commit().await
        };
        let outcome = committed.await;
        txn.revoke_unused_leases().await;
        outcome
    }

    /// Writes that are in flight are not counted, so concurrent registrations can exceed a limit by their number.
    fn check_limits(&self, totals: Totals, current: Option<&Instance>, next: &Instance) -> Result<(), RegistryError> {
        let options = &self.options;
        let exceeds = |total: usize, measure: fn(&Instance) -> usize, limit| {
            let added = measure(next).saturating_sub(current.map_or(0, measure));
            added > 0 && total + added > limit
        };
        if exceeds(totals.instances, |_| 1, options.max_instances)
            || exceeds(totals.text_bytes, Instance::text_bytes, options.max_text_bytes())
        {
            return Err(RegistryError::Limit { flag: "--registry-max-instances", limit: options.max_instances });
        }
        if exceeds(totals.probes, Instance::probe_count, options.max_probes) {
            return Err(RegistryError::Limit { flag: "--registry-max-probes", limit: options.max_probes });
        }
        Ok(())
    }
}

struct Transaction<'a> {
    handle: &'a Handle,
    view: &'a ReadView,
    key: &'a InstanceKey,
    max_leases: u64,
    request: pb::TxnRequest,
    /// Leases that lose or gain their key if the transaction commits.
    leases: Vec<LeaseId>,
}

impl Transaction<'_> {
    /// Reads a key and requires that it is unchanged at commit.
    fn read(&mut self, key: &Bytes) -> Option<KeyValue> {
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

    fn set_instance(&mut self, change: &Change, next: Option<&Instance>) -> Result<(), RegistryError> {
        let (key, registration, endpoint) = (self.key, self.key.registration(), self.key.endpoint());
        let stored = self.read(&registration);
        self.set(registration, stored, next.map(store::encode), 0);
        let stored = self.read(&endpoint);
        if stored.as_ref().is_none_or(|kv| record::decode(key, &kv.value).is_some()) {
            self.set(endpoint, stored, next.filter(|next| next.health().is_healthy()).map(record::encode), 0);
        } else if matches!(change, Change::Register { .. }) {
            let reason = format!("the key {key} holds other data; choose another service name or instance ID");
            return Err(RegistryError::Rejected(reason));
        }
        Ok(())
    }

    /// Gives each running TTL check a key on a lease, and deletes the keys of the others.
    async fn set_heartbeats(
        &mut self,
        change: &Change,
        current: Option<&Instance>,
        next: Option<&Instance>,
    ) -> Result<(), Error> {
        for (id, _) in running_ttls(current).filter(|(id, _)| running_ttls(next).all(|(kept, _)| kept != *id)) {
            let key = self.key.heartbeat(id);
            let stored = self.read(&key);
            self.leases.extend(stored.as_ref().map(|kv| LeaseId(kv.lease)));
            self.set(key, stored, None, 0);
        }
        for (id, ttl_ms) in running_ttls(next).filter(|(id, _)| change.renews(id)) {
            let key = self.key.heartbeat(id);
            let stored = self.read(&key);
            if let Some(lease) = stored.as_ref().map(|kv| LeaseId(kv.lease)) {
                if self.handle.lease_renew(lease).await? == Some(ttl_ms.max(MIN_LEASE_TTL_MS)) {
                    continue;
                }
                self.leases.push(lease);
            }
            let lease = self.grant(ttl_ms).await?;
            self.set(key, stored, Some(Bytes::new()), lease);
        }
        Ok(())
    }

    async fn grant(&mut self, ttl_ms: i64) -> Result<i64, Error> {
        if self.handle.stats().leases.load(Relaxed) >= self.max_leases {
            return Err(Error::TooManyLeases);
        }
        let id = rand::random_range(1..=i64::MAX);
        let grant = Kind::LeaseGrant(LeaseGrant { id, ttl_ms });
        self.handle.propose_for(system_caller(self.view), grant, Bytes::new()).await?;
        self.leases.push(LeaseId(id));
        Ok(id)
    }

    async fn commit(&mut self) -> Result<Revision, RegistryError> {
        if self.request.success.is_empty() {
            return Ok(self.view.position.revision);
        }
        let txn = Kind::Txn(std::mem::take(&mut self.request));
        let result = self.handle.propose_for(system_caller(self.view), txn, Bytes::new()).await;
        // The transaction may still commit, and then needs its leases.
        let result = result.inspect_err(|error| {
            if error.code() == Error::Timeout.code() {
                self.leases.clear();
            }
        })?;
        match result.reply {
            Reply::Txn(response) if response.succeeded => Ok(result.revision),
            _ => Err(RegistryError::Conflict),
        }
    }

    async fn revoke_unused_leases(&self) {
        for &id in &self.leases {
            let view = self.handle.read_view();
            if lease::held(&view.view, &[id], &[], 1).is_empty() {
                let revoke = Kind::LeaseRevoke(LeaseRevoke { id: id.0 });
                // If this fails, the lease expires by itself.
                let _ = self.handle.propose_for(system_caller(&view), revoke, Bytes::new()).await;
            }
        }
    }
}

/// The ID and TTL of each check that needs heartbeats.
pub(crate) fn running_ttls(instance: Option<&Instance>) -> impl Iterator<Item = (&str, i64)> {
    let checks = instance.into_iter().flat_map(|instance| &instance.checks);
    checks.filter_map(|check| Some((&*check.id, i64::try_from(check.running_ttl_ms()?).ok()?)))
}
