//! Tracks a service's instances.

use std::sync::{Arc, Mutex};

use crate::{Cache, CacheOptions, ChangeListener, Client, Error, Keys, balance::Instance, locked};

use super::{BadRecord, Record, ServiceWatcher, roster::Roster};

/// A live, ordered set of instances. Clones share it.
///
/// While the cluster is unreachable, the last known set is kept, so services can still call each other.
#[derive(Clone)]
pub struct Discovery {
    pub(super) cache: Cache,
    pub(super) prefix: Arc<str>,
    roster: Arc<Mutex<Roster>>,
}

debug_fields!(Discovery { cache: cache });

/// A discovered instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveredInstance {
    /// The part of the key after the service name; usually the address.
    pub id: String,
    pub record: Record,
}

/// A key under the service that is not a valid instance.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("instance {id} is ignored: {why}")]
pub struct RejectedRecord {
    pub id: String,
    pub why: BadRecord,
}

impl Discovery {
    /// Reads the service's instances and starts watching them.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn begin(client: &Client, service: &str) -> Result<Self, Error> {
        let prefix = format!("{service}/");
        let roster = Arc::new(Mutex::new(Roster::new(prefix.len())));
        let cache = Cache::fill(client, Keys::prefix(prefix.clone()), CacheOptions::default()).await?;
        Ok(Self { cache, prefix: prefix.into(), roster })
    }

    /// Returns all instances, including unhealthy and draining ones, in ID order, and any invalid records.
    #[must_use]
    pub fn instances(&self) -> (Vec<DiscoveredInstance>, Vec<RejectedRecord>) {
        let (found, rejected) = self.shared_instances();
        (found.into_iter().map(Arc::unwrap_or_clone).collect(), rejected)
    }

    /// Like [`Self::instances`], without copying the records.
    pub(super) fn shared_instances(&self) -> (Vec<Arc<DiscoveredInstance>>, Vec<RejectedRecord>) {
        let mut roster = locked(&self.roster);
        roster.replace(self.cache.list().kvs);
        roster.instances()
    }

    /// Follows the instances that change. In a large service, this is much cheaper than calling [`Self::instances`]
    /// after each change.
    #[must_use]
    pub fn changes(&self) -> ServiceWatcher {
        ServiceWatcher::new(self)
    }

    /// Subscribes to instance changes.
    #[must_use]
    pub fn subscribe(&self) -> ChangeListener {
        self.cache.subscribe()
    }

    /// Waits until all earlier registrations are visible.
    ///
    /// # Errors
    /// Same as [`Cache::refresh`].
    pub async fn refresh(&self) -> Result<(), Error> {
        self.cache.refresh().await
    }
}

impl DiscoveredInstance {
    /// Converts to a balancer instance.
    #[must_use]
    pub fn instance(&self) -> Instance {
        let Record { weight, zone, healthy, .. } = &self.record;
        Instance { id: self.id.clone(), weight: *weight, zone: zone.clone(), healthy: *healthy }
    }
}
