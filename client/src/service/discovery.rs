//! Tracks a service's instances.

use std::collections::BTreeMap;

use crate::{Cache, CacheOptions, ChangeListener, Client, Error, Keys, balance::Instance};

use super::{BadRecord, Record, registration::is_spare};

/// A live, ordered set of instances. Clones share it.
///
/// While the cluster is unreachable, the last known set is kept, so services can still call each other.
#[derive(Clone, Debug)]
pub struct Discovery {
    cache: Cache,
    prefix_len: usize,
}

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
        let prefix_len = prefix.len();
        Ok(Self { cache: Cache::fill(client, Keys::prefix(prefix), CacheOptions::default()).await?, prefix_len })
    }

    /// Returns all instances, including unhealthy and draining ones, in ID order, and any invalid records.
    #[must_use]
    pub fn instances(&self) -> (Vec<DiscoveredInstance>, Vec<RejectedRecord>) {
        let mut found = Vec::new();
        let mut rejected = Vec::new();
        for kv in self.cache.list().kvs {
            let id = String::from_utf8_lossy(&kv.key[self.prefix_len..]).into_owned();
            match Record::decode(&kv.value) {
                Ok(record) if is_spare(&id, &record.address) => {
                    found.push((record.address.clone(), record, kv.mod_revision))
                }
                // Skip the instances of a nested service: for `web`, the key `web/admin/host:80` belongs to
                // `web/admin`. An ID that equals the record's address, such as `http://host:80`, may contain slashes.
                record if id.contains('/') && !record.as_ref().is_ok_and(|record| record.address == id) => {}
                Ok(record) => found.push((id, record, kv.mod_revision)),
                Err(why) => rejected.push(RejectedRecord { id, why }),
            }
        }

        // Of the registrations that share an address, the last in this order is kept.
        found.sort_by_key(|(_, record, revision)| (record.healthy && record.weight > 0, *revision));
        let by_id: BTreeMap<_, _> = found.into_iter().map(|(id, record, _)| (id, record)).collect();
        (by_id.into_iter().map(|(id, record)| DiscoveredInstance { id, record }).collect(), rejected)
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
