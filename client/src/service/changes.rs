//! Follows a service without copying its unchanged instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_proto::mvccpb::KeyValue;

use super::{DiscoveredInstance, Discovery, roster::Roster};
use crate::{ChangeListener, Error, cache::CachedData};

/// The difference between two states of a service. Both lists are in ID order, and no ID is in both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceChanges {
    /// The instances that are new or have changed.
    pub updated: Vec<DiscoveredInstance>,
    /// The IDs of the instances that have left.
    pub removed: Vec<String>,
}

/// Reports the changes of a service; see [`Discovery::changes`]. It logs and skips invalid records.
pub struct ServiceWatcher {
    service: Discovery,
    listener: ChangeListener,
    /// The cache's position at the previous report. `None` before the first.
    position: Option<usize>,
    /// What the reader knows, by ID.
    reported: BTreeMap<String, Arc<DiscoveredInstance>>,
    /// The IDs of the invalid records, which have been logged.
    rejected: BTreeSet<String>,
}

debug_fields!(ServiceWatcher { service: service });

impl ServiceWatcher {
    pub(super) fn new(service: &Discovery) -> Self {
        Self {
            service: service.clone(),
            listener: service.subscribe(),
            position: None,
            reported: BTreeMap::new(),
            rejected: BTreeSet::new(),
        }
    }

    /// The first call returns all instances, even if there are none. Each later one waits until the service differs
    /// from what was reported, also across outages and restores. Cancelling a call loses nothing.
    ///
    /// # Errors
    /// The error that stopped the discovery.
    pub async fn next(&mut self) -> Result<ServiceChanges, Error> {
        if self.position.is_none() {
            return Ok(self.take_changes());
        }
        loop {
            self.listener.next().await?;
            let changes = self.take_changes();
            if changes != ServiceChanges::default() {
                return Ok(changes);
            }
        }
    }

    /// Returns the changes since the previous report, without waiting.
    pub(super) fn take_changes(&mut self) -> ServiceChanges {
        let prefix = &self.service.prefix;
        let (position, affected) = self.service.cache.inspect(|data| {
            (data.position(), self.position.and_then(|position| Affected::since(position, data, prefix)))
        });
        self.position = Some(position);

        let (ids, (found, rejected)) = if let Some(Affected { ids, kvs }) = affected {
            let mut roster = Roster::new(prefix.len());
            roster.replace(kvs);
            (ids, roster.instances())
        } else {
            // This listing may be newer than `position`. The next call then compares some instances again.
            let (found, rejected) = self.service.shared_instances();
            let listed = found.iter().map(|instance| &instance.id).chain(rejected.iter().map(|record| &record.id));
            let ids: BTreeSet<_> = listed.chain(self.reported.keys()).chain(&self.rejected).cloned().collect();
            (ids, (found, rejected))
        };

        let mut changes = ServiceChanges::default();
        let found: BTreeMap<_, _> = found.iter().map(|instance| (&instance.id, instance)).collect();
        let rejected: BTreeMap<_, _> = rejected.iter().map(|record| (&record.id, record)).collect();
        for id in ids {
            if let Some(record) = rejected.get(&id) {
                if self.rejected.insert(id.clone()) {
                    tracing::warn!("{record}");
                }
            } else {
                self.rejected.remove(&id);
            }

            if let Some(&instance) = found.get(&id) {
                if self.reported.insert(id, Arc::clone(instance)).as_ref() != Some(instance) {
                    changes.updated.push(DiscoveredInstance::clone(instance));
                }
            } else if self.reported.remove(&id).is_some() {
                changes.removed.push(id);
            }
        }
        changes
    }
}

/// The instances that some writes may have changed.
struct Affected {
    ids: BTreeSet<String>,
    /// Includes every key that can belong to one of `ids`, in key order.
    kvs: Vec<KeyValue>,
}

impl Affected {
    /// Returns `None` if all instances must be compared.
    fn since(position: usize, data: &CachedData, prefix: &str) -> Option<Self> {
        let mut ids = BTreeSet::new();
        for key in data.written_since(position)? {
            let id = String::from_utf8_lossy(&key[prefix.len()..]);
            // Such an ID does not tell which keys it stands for.
            if id.contains(char::REPLACEMENT_CHARACTER) {
                return None;
            }
            // A spare key belongs to the address before its `#`.
            ids.extend(id.rsplit_once('#').map(|(address, _)| address.to_owned()));
            ids.insert(id.into_owned());
        }

        // `$` follows `#`, so each range has the main key and the spare ones.
        let keys_of = |id: &String| data.range(format!("{prefix}{id}").as_bytes(), format!("{prefix}{id}$").as_bytes());
        let mut kvs: Vec<_> = ids.iter().flat_map(keys_of).collect();
        kvs.sort_by(|one, other| one.key.cmp(&other.key));
        kvs.dedup_by(|one, other| one.key == other.key);
        Some(Self { ids, kvs })
    }
}

#[cfg(test)]
mod tests {
    use conclave_proto::mvccpb::{Event, event::EventType};

    use super::*;
    use crate::{Changes, Listing};

    fn kv(number: usize) -> KeyValue {
        KeyValue { key: format!("web/host:{number}").into(), ..Default::default() }
    }

    #[test]
    fn a_reader_compares_only_the_written_keys_while_the_cache_knows_them() {
        let put = |number| Event { r#type: EventType::Put.into(), kv: Some(kv(number)), prev_kv: None };
        let mut data = CachedData::default();
        data.replace(Listing { kvs: (0..10_000).map(kv).collect(), revision: 1 });

        let position = data.position();
        data.apply(Changes { events: vec![put(7), put(7)], revision: 2 });
        assert_eq!(Affected::since(position, &data, "web/").map(|affected| affected.kvs), Some(vec![kv(7)]));

        data.apply(Changes { events: (0..2_000).map(put).collect(), revision: 3 });
        assert!(Affected::since(position, &data, "web/").is_none(), "the reader is too far behind");

        let position = data.position();
        data.replace(Listing { kvs: vec![kv(7)], revision: 1 });
        assert!(Affected::since(position, &data, "web/").is_none(), "a reload can change any key");
    }
}
