//! Validates a change to an instance against the cluster's state and limits, and commits it.
//!
//! Health must stay current in a full store. So some writes are *essential*: exempt from quotas and from the NOSPACE
//! alarm. The module `essential` decides which, and limits them to an *allowance* of bytes.
//!
//! A *node* is a machine in Consul's catalog. It is stored as an [`Instance`] too, and its health affects the instances
//! that run on it. An *endpoint record* is the key from which clients read an instance's address.

use std::time::Instant;

use conclave_node::handle::Handle;
use conclave_state::{auth, error::Error, mvcc::ReadView};
use conclave_storage::types::Revision;
use conclave_wire::conclave::{
    admin::v1::ClientIdentity,
    raft::v1::{Caller, Note},
};

use crate::{
    Change, Check, Instance, Registry, RegistryError, Write, absence, catalog::Totals, departure, probe::Guard, store,
    transaction::Transaction,
};

/// The [feature level](conclave_state::version) of nodes and of essential writes.
pub const NODES_LEVEL: u32 = 4;
/// How often a write is attempted while concurrent changes conflict with it.
const MAX_ATTEMPTS: usize = 32;

/// An instance before and after a write. `None` means that it is not registered at that point.
pub struct Transition {
    pub current: Option<Instance>,
    pub next: Option<Instance>,
}

/// Returns the user as which the server writes registry keys, or `None` while authentication is off.
///
/// Apply rejects this caller's write if any permission has changed since `view`. An essential write is exempt, and
/// needs only the root role.
#[must_use]
pub fn system_caller(view: &ReadView) -> Option<Caller> {
    view.is_auth_enabled
        .then(|| Caller { user: auth::ROOT.to_owned(), auth_revision: auth::status(&view.view).revision })
}

/// Runs `attempt` on a current view that `authorize` accepts, and again while concurrent changes conflict with it.
pub(crate) async fn retry_conflicts<T>(
    handle: &Handle,
    authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    attempt: impl AsyncFn(&ReadView) -> Result<T, RegistryError>,
) -> Result<T, RegistryError> {
    for _ in 0..MAX_ATTEMPTS {
        let view = handle.linearizable().await?;
        authorize(&view)?;
        match attempt(&view).await {
            // Something changed after `view`, so try again: a compared key (`Conflict`), a permission
            // (`AuthOldRevision`), or a lease that has ended (`LeaseNotFound`). `UserEmpty` means that
            // authentication was enabled after `system_caller` had returned no user.
            Err(
                RegistryError::Conflict
                | RegistryError::Store(Error::AuthOldRevision | Error::UserEmpty | Error::LeaseNotFound),
            ) => {}
            outcome => return outcome,
        }
    }
    Err(RegistryError::Conflict)
}

impl Registry {
    /// Applies a write, and returns a revision that includes it. `authorize` runs on the state that the write is based on.
    /// `client` is `None` for the leader's own decisions.
    ///
    /// # Errors
    /// Fails if the change does not fit the instance, exceeds a limit, or cannot be committed.
    pub async fn write(
        &self,
        handle: &Handle,
        write: &Write,
        client: Option<&ClientIdentity>,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Result<Revision, RegistryError> {
        // A commit waits for apply, and the instance's lease could expire while apply is slow. So a heartbeat also
        // renews the lease directly. If the check's status is unchanged, that renewal completes the write.
        tokio::select! {
            biased;
            outcome = self.commit(handle, write, client, authorize) => outcome,
            Some(revision) = self.renew_while_waiting(handle, write, authorize) => Ok(revision),
        }
    }

    async fn commit(
        &self,
        handle: &Handle,
        write: &Write,
        client: Option<&ClientIdentity>,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Result<Revision, RegistryError> {
        let started = Instant::now();
        retry_conflicts(handle, authorize, async |view| self.attempt(handle, view, write, client, started).await).await
    }

    /// Computes the effect of `write` without storing it. A request of several writes first calls this for each.
    ///
    /// # Errors
    /// Fails if the change does not fit the instance, this member's settings or the registry's limits.
    pub async fn plan(&self, view: &ReadView, write: &Write) -> Result<Transition, RegistryError> {
        let Write { key, change } = write;
        // Reject probes of forbidden targets, which include this machine and the cluster's own ports. This comes
        // first, so that `conclavectl` can test a target without registering an instance.
        for spec in change.new_checks().iter().filter_map(Check::probe) {
            Guard::strict(&self.options, view)
                .admit(&spec.probe, &spec.options)
                .map_err(|error| RegistryError::Rejected(error.to_string()))?;
        }

        let current = store::registration(view, key);
        let Some(mut next) = change.apply(key, current.as_ref())? else {
            return Ok(Transition { current, next: None });
        };

        if matches!(change, Change::Register { .. } | Change::AddCheck(_)) {
            let totals = self.catalog_at(view.position.revision).await?.totals();
            self.check_limits(totals, current.as_ref(), &next)?;
            next.node_record = store::node_of(view, &next);
        }
        // Remember which health of the node the endpoint record will reflect after this write.
        next.published_node_health = next.node_health();
        Ok(Transition { current, next: Some(next) })
    }

    async fn attempt(
        &self,
        handle: &Handle,
        view: &ReadView,
        write: &Write,
        client: Option<&ClientIdentity>,
        started: Instant,
    ) -> Result<Revision, RegistryError> {
        let Write { key, change } = write;
        // Any other report expires within seconds.
        if matches!(change, Change::Deregister)
            && absence::without_record(view, key).is_some_and(|absent| absent.maintenance.is_some())
        {
            return self.store_absent(handle, view, key, None, started).await;
        }
        if let Change::Maintenance(reason) = change
            && let Some(absent) = absence::without_record(view, key)
        {
            let next = Instance { maintenance: reason.clone(), ..absent };
            return self.store_absent(handle, view, key, Some(&next), started).await;
        }

        let Transition { current, mut next } = self.plan(view, write).await?;
        let current = current.as_ref();
        if let (Change::Heartbeat { .. }, Some(current), Some(next)) = (change, current, &mut next) {
            // Storing the output text of every heartbeat would keep waking the service's watchers.
            self.deferred_outputs.revert_output_unless_due(change, current, next, Instant::now());
        }
        let next = next.as_ref();

        let is_essential = next.is_some_and(|next| self.is_essential(change, current, next));
        let note = departure::reason(change, next, client.is_some()).and_then(|ending| {
            handle.note(|| Note { client: client.cloned(), ending: Some(ending), ..Note::default() })
        });
        let max_leases = self.options.max_leases;
        let new_transaction =
            || Transaction::new(handle, view, key, max_leases, is_essential, started).with_note(note.clone());
        let outcome = new_transaction().store(change, current, next).await;
        // Removing an instance only deletes keys, so it needs neither the fallback nor the allowance below.
        let Some(next) = next else { return outcome };

        // Below feature level 4, no put is exempt from quotas, so a full store cannot record a failed check. The
        // instance must leave service anyway.
        let is_full = matches!(outcome, Err(RegistryError::Store(Error::NoSpace | Error::PrefixFull)));
        if is_full && change.is_failure() && !next.health().is_healthy() {
            return new_transaction().delete_endpoint_and_heartbeats(current).await;
        }

        // A transaction with nothing to write returns the view's revision.
        let has_written = matches!(outcome, Ok(revision) if revision != view.position.revision);
        if has_written {
            self.charge_or_reset_allowance(handle, next.text_bytes());
        }
        outcome
    }

    /// Writes that are in flight are not counted, so concurrent registrations can exceed a limit by their number.
    fn check_limits(&self, totals: Totals, current: Option<&Instance>, next: &Instance) -> Result<(), RegistryError> {
        let options = &self.options;
        // A write that adds nothing passes, even if the total is already above the limit.
        let exceeds = |total: usize, measure: fn(&Instance) -> usize, limit| {
            let added = measure(next).saturating_sub(current.map_or(0, measure));
            added > 0 && total + added > limit
        };

        // Nodes and instances are counted separately, each against the same limit.
        let count = if next.is_node() { totals.nodes } else { totals.instances };
        if exceeds(count, |_| 1, options.max_instances)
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
