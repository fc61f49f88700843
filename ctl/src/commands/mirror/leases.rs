//! Copies leases for `mirror --finish`.
//!
//! The clients are stopped, so nobody renews a lease at either cluster, and the copy can take longer than its TTL. The
//! mirror therefore reads all TTLs before it writes, and renews each lease at the destination until it exits.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use conclave_client::{Client, Error};
use tokio::{sync::Semaphore, task::JoinSet};

use super::destination::Changes;
use crate::print::warn;

const RENEWALS_PER_TTL: u32 = 3;
const MAX_CONCURRENT_RENEWALS: usize = 64;

/// The granted TTLs of the source's leases, by ID. `None` if the lease ended before the mirror asked.
pub(super) type LeaseTtls = BTreeMap<i64, Option<Duration>>;

pub(super) struct Leases {
    ttls: LeaseTtls,
    destination: Client,
    granted: BTreeSet<i64>,
    /// One task for each granted lease. Dropping the set ends them.
    renewers: JoinSet<()>,
    renewal_slots: Arc<Semaphore>,
}

impl Leases {
    pub(super) fn new(ttls: LeaseTtls, destination: Client) -> Self {
        let renewal_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_RENEWALS));
        Self { ttls, destination, granted: BTreeSet::new(), renewers: JoinSet::new(), renewal_slots }
    }

    /// Grants the keys' leases at the destination with the same IDs, and drops keys whose lease has ended.
    pub(super) async fn grant(&mut self, wanted: &mut Changes) -> Result<(), Error> {
        let leases = wanted.values().flatten().map(|put| put.lease);
        let new_leases: BTreeSet<_> = leases.filter(|id| *id != 0 && !self.granted.contains(id)).collect();
        for id in new_leases {
            let Some(ttl) = self.ttls.get(&id).copied().flatten() else {
                warn(format_args!("lease {id:016x} has ended at the source, so its keys are not copied"));
                wanted.retain(|_, change| change.as_ref().is_none_or(|put| put.lease != id));
                continue;
            };

            self.destination.grant_lease_with_id(id, ttl).await?;
            self.granted.insert(id);
            self.renewers.spawn(keep_alive(self.destination.clone(), id, ttl, Arc::clone(&self.renewal_slots)));
        }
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
