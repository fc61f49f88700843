//! Copies leases for `mirror --finish`.
//!
//! The clients are stopped, so nobody renews a lease at either cluster, and the copy can take longer than its TTL. The
//! mirror therefore reads all TTLs before it writes, and renews each lease at the destination until it exits.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_client::{Client, Error};
use tokio::{sync::Semaphore, task::JoinSet};

use super::error::MirrorError;
use crate::print::warn;

const RENEWALS_PER_TTL: u32 = 3;
const MAX_CONCURRENT_RENEWALS: usize = 64;

/// The granted TTLs of the source's leases, by ID. `None` if the lease ended before the mirror asked.
pub(super) type LeaseTtls = BTreeMap<i64, Option<Duration>>;

/// Returns `wanted`, or zero if a lease of the source could end during that wait, which would lose its keys.
pub(super) async fn safe_quiet_period(source: &Client, ttls: &LeaseTtls, wanted: Duration) -> Duration {
    let shortest = ttls.iter().filter_map(|(id, ttl)| Some(((*ttl)?, *id))).min();
    // Part of the TTL has already passed.
    if let Some((_, id)) = shortest.filter(|(ttl, _)| *ttl / RENEWALS_PER_TTL < wanted)
        && let Err(Error::Refused { code: tonic::Code::PermissionDenied, .. }) = source.renew_lease(id).await
    {
        warn(format_args!("skipping --quiet-period, because --user may not renew the source's leases"));
        return Duration::ZERO;
    }
    wanted
}

pub(super) struct Leases {
    destination: Client,
    /// TTLs by lease ID.
    granted: BTreeMap<i64, Duration>,
    /// The tasks that renew the leases. Dropping the set ends them.
    renewers: JoinSet<()>,
    renewal_slots: Arc<Semaphore>,
}

impl Leases {
    /// Grants the leases at the destination, and renews them until the result is dropped.
    pub(super) async fn grant(ttls: LeaseTtls, destination: Client) -> Result<Self, MirrorError> {
        let mut leases = Self {
            destination,
            granted: BTreeMap::new(),
            renewers: JoinSet::new(),
            renewal_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_RENEWALS)),
        };
        for (id, ttl) in ttls {
            match ttl {
                Some(ttl) => leases.grant_one(id, ttl).await?,
                None => warn(format_args!("lease {id:016x} has ended at the source, so its keys are not copied")),
            }
        }
        Ok(leases)
    }

    /// Grants a lease at the destination, unless an interrupted run already has, and starts to renew it.
    async fn grant_one(&mut self, id: i64, ttl: Duration) -> Result<(), MirrorError> {
        let is_new = self.destination.grant_lease_with_id(id, ttl).await.map_err(MirrorError::Destination)?;
        if !is_new {
            // A longer TTL can be ours, because a cluster raises short ones to its minimum.
            let existing = self.destination.lease_times(id).await.map_err(MirrorError::Destination)?;
            if existing.is_some_and(|(_, granted_ttl)| granted_ttl < ttl) {
                return Err(MirrorError::LeaseIdTaken(id));
            }
        }

        self.granted.insert(id, ttl);
        self.renewers.spawn(keep_alive(self.destination.clone(), id, ttl, Arc::clone(&self.renewal_slots)));
        Ok(())
    }

    /// Renews the leases at the source too, as far as it allows, so that waiting does not end them there.
    ///
    /// The end of a Consul session or heartbeat would change other keys, and a repeated run would lack the leased ones.
    pub(super) fn renew_at_source(&mut self, source: &Client) {
        // With slots of its own, a slow source cannot delay the destination's renewals.
        let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_RENEWALS));
        for (id, ttl) in &self.granted {
            self.renewers.spawn(keep_alive(source.clone(), *id, *ttl, Arc::clone(&slots)));
        }
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.granted.contains_key(&id)
    }

    /// Fails if a lease has ended at the destination despite the renewals, because its keys are then missing.
    pub(super) async fn require_alive(&self) -> Result<(), Error> {
        for id in self.granted.keys() {
            self.destination.lease_time_to_live(*id).await?.ok_or(Error::SessionLost)?;
        }
        Ok(())
    }
}

/// Renews a lease until it ends. Errors matter only if it does, which [`Leases::require_alive`] reports.
///
/// The first renewal is immediate, because a lease that an interrupted run left behind may be about to expire.
async fn keep_alive(cluster: Client, id: i64, ttl: Duration, slots: Arc<Semaphore>) {
    loop {
        let slot = slots.acquire().await;
        if matches!(cluster.renew_lease(id).await, Err(Error::SessionLost)) {
            return;
        }
        drop(slot);

        tokio::time::sleep(ttl / RENEWALS_PER_TTL).await;
    }
}
