//! Copies leases and their keys for `mirror --finish`.
//!
//! The clients are stopped, so nobody renews a lease at either cluster, and the copy can take longer than its TTL. The
//! mirror therefore reads all TTLs before it writes, and renews each lease at the destination until it exits.
//!
//! A lock or election belongs to its key with the lowest create revision. Copying in key order would pass it to a
//! waiter, and keys that share a transaction would all hold it. Leased keys are therefore deleted at the destination
//! during the copy, and then created in the source's order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_client::{Client, Error};
use conclave_wire::mvccpb::KeyValue;
use tokio::{sync::Semaphore, task::JoinSet};

use super::{
    destination::{Changes, Destination, Put},
    error::MirrorError,
};
use crate::print::{Progress, warn};

const RENEWALS_PER_TTL: u32 = 3;
const MAX_CONCURRENT_RENEWALS: usize = 64;

/// The granted TTLs of the source's leases, by ID. `None` if the lease ended before the mirror asked.
pub(super) type LeaseTtls = BTreeMap<i64, Option<Duration>>;

pub(super) struct Leases {
    /// The leases that the copy has not come across yet.
    unseen: LeaseTtls,
    destination: Client,
    granted: BTreeSet<i64>,
    /// The keys that [`Self::create_keys`] will write, by their create revision at the source.
    deferred_keys: BTreeMap<i64, Vec<(Bytes, Put)>>,
    /// One task for each granted lease. Dropping the set ends them.
    renewers: JoinSet<()>,
    renewal_slots: Arc<Semaphore>,
}

impl Leases {
    pub(super) fn new(ttls: LeaseTtls, destination: Client) -> Self {
        Self {
            unseen: ttls,
            destination,
            granted: BTreeSet::new(),
            deferred_keys: BTreeMap::new(),
            renewers: JoinSet::new(),
            renewal_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_RENEWALS)),
        }
    }

    /// Grants the lease of a source key, and keeps the key for [`Self::create_keys`]. Drops it if the lease has ended.
    pub(super) async fn defer_key(&mut self, destination_key: Bytes, source: &KeyValue) -> Result<(), MirrorError> {
        let lease = source.lease;
        match self.unseen.remove(&lease) {
            Some(Some(ttl)) => self.grant(lease, ttl).await?,
            Some(None) => warn(format_args!("lease {lease:016x} has ended at the source, so its keys are not copied")),
            None => {}
        }

        if self.granted.contains(&lease) {
            // A clone would keep the whole page in memory.
            let put = Put { value: Bytes::copy_from_slice(&source.value), lease };
            self.deferred_keys.entry(source.create_revision).or_default().push((destination_key, put));
        }
        Ok(())
    }

    /// Grants a lease at the destination, unless an interrupted run already has, and starts to renew it.
    async fn grant(&mut self, id: i64, ttl: Duration) -> Result<(), MirrorError> {
        let is_new = self.destination.grant_lease_with_id(id, ttl).await.map_err(MirrorError::Destination)?;
        if !is_new {
            // A longer TTL can be ours, because a cluster raises short ones to its minimum.
            let existing = self.destination.lease_times(id).await.map_err(MirrorError::Destination)?;
            if existing.is_some_and(|(_, granted_ttl)| granted_ttl < ttl) {
                return Err(MirrorError::LeaseIdTaken(id));
            }
        }

        self.granted.insert(id);
        self.renewers.spawn(keep_alive(self.destination.clone(), id, ttl, Arc::clone(&self.renewal_slots)));
        Ok(())
    }

    /// Writes the deferred keys, oldest first. Keys share a transaction only if they did at the source.
    pub(super) async fn create_keys(&mut self, destination: &mut Destination) -> Result<(), Error> {
        let mut progress = Progress::new();
        while let Some((_, keys)) = self.deferred_keys.pop_first() {
            let changes: Changes = keys.into_iter().map(|(key, put)| (key, Some(put))).collect();
            destination.write(changes, destination.revision()).await?;
            progress.report(|| format!("{} writes of leased keys to go", self.deferred_keys.len()));
        }
        progress.end();
        Ok(())
    }

    /// Fails if a lease has ended at the destination despite the renewals, because its keys are then missing.
    pub(super) async fn require_alive(&self) -> Result<(), Error> {
        for id in &self.granted {
            self.destination.lease_time_to_live(*id).await?.ok_or(Error::SessionLost)?;
        }
        Ok(())
    }
}

/// Renews a lease until it ends. Errors matter only if it does, which [`Leases::require_alive`] reports.
///
/// The first renewal is immediate, because a lease that an interrupted run left behind may be about to expire.
async fn keep_alive(destination: Client, id: i64, ttl: Duration, slots: Arc<Semaphore>) {
    loop {
        let slot = slots.acquire().await;
        if matches!(destination.renew_lease(id).await, Err(Error::SessionLost)) {
            return;
        }
        drop(slot);

        tokio::time::sleep(ttl / RENEWALS_PER_TTL).await;
    }
}
