//! Follows and writes the records that one Service has under one name.

use std::collections::BTreeMap;

use conclave_client::{Delete, Error, EventType, KeyValue, Put};

use super::{
    lease::Lease,
    plan::{self, Owner, Plan, Stored},
};
use crate::sync::{
    feed::Feed,
    intent::{Addresses, Export},
    scope::ObjectName,
    slice::{Slice, Slices, catch_up},
    term::Term,
};

/// The most records in one transaction. By default, members allow twice as many.
const MAX_BATCH: usize = 64;

#[derive(Clone, PartialEq)]
pub(super) enum Goal {
    /// One record for each ready Pod, or for each address of the load balancer.
    Export(Export),
    /// The annotations have been wrong for this whole term. Records stay while their Pod or load balancer serves.
    Keep { name: String, load_balancer: Vec<String> },
    /// No records under this name.
    Withdraw(String),
}

/// The result of one step towards a goal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing is left to do until something changes.
    Done,
    /// Another step should follow at once.
    Again,
}

impl Goal {
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Export(Export { name, .. }) | Self::Keep { name, .. } | Self::Withdraw(name) => name,
        }
    }

    /// Returns the hosts that a slice shows to be ready, if their port is unknown.
    fn hosts_to_keep(&self, slice: &Slice) -> Vec<String> {
        match self {
            // A Service and its slices do not get the new name of a port at the same moment.
            Self::Export(export) if slice.port(&export.port_name).is_none() => match &export.addresses {
                Addresses::Pods { .. } => plan::ready_hosts(slice, &[]),
                Addresses::LoadBalancer(addresses) => plan::ready_hosts(slice, addresses),
            },
            Self::Keep { load_balancer, .. } => plan::ready_hosts(slice, load_balancer),
            Self::Export(_) | Self::Withdraw(_) => Vec::new(),
        }
    }
}

pub(super) struct Records<'t> {
    term: &'t Term,
    service: &'t ObjectName,
    pub(super) goal: Goal,
    feed: Feed,
    /// What precedes the address in a key.
    prefix: String,
    plan: Plan,
    seen: Slices,
    /// The revision of each write that the feed has not reached yet, by address. Older events are out of date.
    unconfirmed: BTreeMap<String, i64>,
    /// Shrinks after a refusal, so that the records that still fit a quota are written.
    batch_size: usize,
}

impl<'t> Records<'t> {
    pub(super) async fn open(term: &'t Term, service: &'t ObjectName, goal: Goal) -> Result<Self, Error> {
        let prefix = format!("{}/{}-", goal.name(), term.settings.installation);
        let (listing, feed) = Feed::open(term, &prefix).await?;
        let mut records = Self {
            term,
            service,
            goal,
            feed,
            prefix,
            plan: Plan::default(),
            seen: Slices::new(),
            unconfirmed: BTreeMap::new(),
            batch_size: MAX_BATCH,
        };
        listing.iter().for_each(|kv| records.observe(kv, EventType::Put));
        Ok(records)
    }

    /// Waits for changes in Conclave, and applies them. It is cancel safe.
    pub(super) async fn follow(&mut self) -> Result<(), Error> {
        let responses = self.feed.next().await?;
        for event in responses.iter().flat_map(|changes| &changes.events) {
            event.kv.iter().for_each(|kv| self.observe(kv, event.r#type()));
        }
        let reached = responses.last().map_or(0, |changes| changes.revision);
        self.unconfirmed.retain(|_, revision| *revision > reached);
        Ok(())
    }

    fn observe(&mut self, kv: &KeyValue, kind: EventType) {
        let Ok(address) = str::from_utf8(&kv.key[self.prefix.len()..]) else { return };
        if self.unconfirmed.get(address).is_some_and(|revision| kv.mod_revision <= *revision) {
            return;
        }
        let stored = (kind == EventType::Put).then(|| {
            let owner = Owner::of(address, &kv.value, kv.lease, self.term.leases.belongs_to(kv.lease, self.service));
            Stored { value: kv.value.to_vec(), lease: kv.lease, owner }
        });
        self.plan.set_stored(address, stored);
    }

    pub(super) fn set_slices(&mut self, slices: &Slices) {
        let (added, removed) = catch_up(&mut self.seen, slices);
        for host in added.iter().flat_map(|slice| self.goal.hosts_to_keep(slice)) {
            self.plan.keep(&host);
        }
        for host in removed.iter().flat_map(|slice| self.goal.hosts_to_keep(slice)) {
            self.plan.stop_keeping(&host);
        }

        let Goal::Export(export) = &self.goal else { return };
        for instance in added.iter().flat_map(|slice| plan::instances(export, slice)) {
            self.plan.add(instance);
        }
        for instance in removed.iter().flat_map(|slice| plan::instances(export, slice)) {
            self.plan.remove(&instance);
        }
    }

    /// Puts one batch of records, and makes all deletions even if that fails.
    pub(super) async fn write(&mut self, lease: &mut Lease<'_>) -> Result<Step, Error> {
        self.plan.set_lease(lease.id());
        // A transaction with a put is refused as a whole when the store is full.
        let put = self.put_batch(lease).await;
        self.delete_all().await?;
        put.map(|()| if self.plan.has_puts() { Step::Again } else { Step::Done })
    }

    async fn put_batch(&mut self, lease: &mut Lease<'_>) -> Result<(), Error> {
        let mut replacement = Ok(());
        if lease.id() == 0 && self.plan.has_puts() {
            lease.replace(self.goal.name()).await?;
        } else if lease.needs_replacement() && matches!(self.goal, Goal::Export(_)) {
            replacement = lease.replace(self.goal.name()).await;
        }
        self.plan.set_lease(lease.id());

        let batch: Vec<_> = self.plan.puts().take(self.batch_size).collect();
        if batch.is_empty() {
            return replacement;
        }
        let puts = batch.iter().map(|(address, value)| Put::new(self.key(address), value.clone()).lease(lease.id()));
        let revision = self.term.commit(puts.map(Into::into).collect()).await.inspect_err(|error| match error {
            Error::SessionLost => lease.forget(),
            _ => self.batch_size = 1,
        })?;

        self.batch_size = MAX_BATCH.min(self.batch_size * 2);
        for (address, value) in batch {
            self.record_write(address, Some(Stored { value, lease: lease.id(), owner: Owner::ThisExport }), revision);
        }
        replacement
    }

    async fn delete_all(&mut self) -> Result<(), Error> {
        loop {
            let batch: Vec<_> = self.plan.deletions().take(MAX_BATCH).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let deletions = batch.iter().map(|address| Delete::key(self.key(address)).into()).collect();
            let revision = self.term.commit(deletions).await?;
            batch.into_iter().for_each(|address| self.record_write(address, None, revision));
        }
    }

    fn key(&self, address: &str) -> String {
        format!("{}{address}", self.prefix)
    }

    fn record_write(&mut self, address: String, stored: Option<Stored>, revision: i64) {
        self.term.metrics.conclave_writes.inc();
        self.plan.set_stored(&address, stored);
        self.unconfirmed.insert(address, revision);
    }
}
