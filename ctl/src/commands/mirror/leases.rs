//! Copies leases for `mirror --finish`.
//!
//! No client renews a lease at the destination yet, and the copy can take longer than its TTL. The mirror therefore
//! renews each lease until the copy is complete.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use conclave_client::{Client, Error};
use tokio::{sync::Semaphore, task::JoinSet};

use super::{destination::Changes, error::MirrorError};

const RENEWALS_PER_TTL: u32 = 3;
const MAX_CONCURRENT_RENEWALS: usize = 64;

pub(super) struct Leases {
    source: Client,
    destination: Client,
    granted: BTreeSet<i64>,
    /// One task for each granted lease. Dropping the set ends them.
    renewers: JoinSet<()>,
    renewal_slots: Arc<Semaphore>,
}

impl Leases {
    pub(super) fn new(source: Client, destination: Client) -> Self {
        let renewal_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_RENEWALS));
        Self { source, destination, granted: BTreeSet::new(), renewers: JoinSet::new(), renewal_slots }
    }

    /// Grants the keys' leases at the destination with the same IDs, and drops keys whose lease has expired.
    pub(super) async fn grant(&mut self, wanted: &mut Changes) -> Result<(), MirrorError> {
        let leases = wanted.values().flatten().map(|put| put.lease);
        let new_leases: BTreeSet<_> = leases.filter(|id| *id != 0 && !self.granted.contains(id)).collect();
        for id in new_leases {
            let Some((_, ttl)) = self.source.lease_times(id).await.map_err(MirrorError::Source)? else {
                wanted.retain(|_, change| change.as_ref().is_none_or(|put| put.lease != id));
                continue;
            };

            let is_new = self.destination.grant_lease_with_id(id, ttl).await.map_err(MirrorError::Destination)?;
            if !is_new {
                // An interrupted run left this lease, so it may be about to expire.
                self.destination.renew_lease(id).await.map_err(MirrorError::Destination)?;
            }
            self.granted.insert(id);
            self.renewers.spawn(keep_alive(self.destination.clone(), id, ttl, Arc::clone(&self.renewal_slots)));
        }
        Ok(())
    }

    /// Fails if a lease has ended at the destination despite the renewals, because its keys are then missing.
    pub(super) async fn require_alive(&self) -> Result<(), Error> {
        for id in &self.granted {
            self.destination.renew_lease(*id).await?;
        }
        Ok(())
    }
}

/// Renews a lease until it ends. Errors matter only if it does, which [`Leases::require_alive`] reports.
async fn keep_alive(destination: Client, id: i64, ttl: Duration, slots: Arc<Semaphore>) {
    loop {
        tokio::time::sleep(ttl / RENEWALS_PER_TTL).await;
        let _slot = slots.acquire().await;
        if matches!(destination.renew_lease(id).await, Err(Error::SessionLost)) {
            return;
        }
    }
}
