//! Who offers a service now.

use crate::{Cache, CacheOptions, ChangeListener, Client, Error, Keys, balance::Instance};

use super::{BadRecord, Record};

/// A live, ordered set of instances. Clones share it.
///
/// While the cluster cannot be reached it stays as it was last: services go on calling each other.
#[derive(Clone)]
pub struct Discovery {
    cache: Cache,
    /// Of all keys.
    prefix: usize,
}

/// An instance and its name among those of its service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// What follows the service in its key: the address, unless somebody else chose.
    pub id: String,
    pub record: Record,
}

/// A key of the service that names no instance.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("instance {id} is ignored: {why}")]
pub struct Rejected {
    pub id: String,
    pub why: BadRecord,
}

impl Discovery {
    /// Reads who there is, and follows it.
    ///
    /// # Errors
    /// What any call may come to.
    pub async fn begin(client: &Client, service: &str) -> Result<Self, Error> {
        let prefix = format!("{service}/");
        let length = prefix.len();
        Ok(Self { cache: Cache::fill(client, Keys::prefix(prefix), CacheOptions::default()).await?, prefix: length })
    }

    /// All instances, also those that want no calls, by id; and what was no instance.
    #[must_use]
    pub fn instances(&self) -> (Vec<Found>, Vec<Rejected>) {
        let (mut found, mut rejected) = (Vec::new(), Vec::new());
        for kv in self.cache.list().kvs {
            let id = String::from_utf8_lossy(&kv.key[self.prefix..]).into_owned();
            match Record::decode(&kv.value) {
                // A slash that is not part of the address marks the key of a nested service.
                record if id.contains('/') && !record.as_ref().is_ok_and(|record| record.address == id) => {}
                Ok(record) => found.push(Found { id, record }),
                Err(why) => rejected.push(Rejected { id, why }),
            }
        }
        (found, rejected)
    }

    /// Tells whenever something about the instances has changed.
    #[must_use]
    pub fn subscribe(&self) -> ChangeListener {
        self.cache.subscribe()
    }

    /// Waits until all is seen that was registered before this was called.
    ///
    /// # Errors
    /// As [`Cache::refresh`].
    pub async fn refresh(&self) -> Result<(), Error> {
        self.cache.refresh().await
    }
}

impl Found {
    /// As balancers see it.
    #[must_use]
    pub fn instance(&self) -> Instance {
        let Record { weight, zone, healthy, .. } = &self.record;
        Instance { id: self.id.clone(), weight: *weight, zone: zone.clone(), healthy: *healthy }
    }
}
