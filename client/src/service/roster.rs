//! Turns a service's keys into instances, and decodes each record only once.

use std::{cmp::Reverse, sync::Arc};

use conclave_proto::mvccpb::KeyValue;

use super::{DiscoveredInstance, Record, RejectedRecord, registration::is_spare};

/// The keys of the latest listing, in order, with their meanings.
#[derive(Debug)]
pub(super) struct Roster {
    prefix_len: usize,
    entries: Vec<(KeyValue, Meaning)>,
}

#[derive(Debug)]
enum Meaning {
    Instance(Arc<DiscoveredInstance>),
    Rejected(RejectedRecord),
    /// For the service `web`, the key `web/admin/host:80` belongs to `web/admin`.
    Nested,
}

impl Roster {
    pub(super) fn new(prefix_len: usize) -> Self {
        Self { prefix_len, entries: Vec::new() }
    }

    /// Replaces the keys with `kvs`, which must be in key order.
    pub(super) fn replace(&mut self, kvs: Vec<KeyValue>) {
        let mut former = std::mem::replace(&mut self.entries, Vec::with_capacity(kvs.len())).into_iter().peekable();
        for kv in kvs {
            while former.next_if(|(known, _)| known.key < kv.key).is_some() {}
            // Compare the values, because a restored cluster uses the same revisions for other writes.
            let unchanged = former.next_if(|(known, _)| known.key == kv.key && known.value == kv.value);
            let meaning = unchanged.map_or_else(|| self.decode(&kv), |(_, meaning)| meaning);
            self.entries.push((kv, meaning));
        }
    }

    /// Returns the instances in ID order, and the invalid records.
    pub(super) fn instances(&self) -> (Vec<Arc<DiscoveredInstance>>, Vec<RejectedRecord>) {
        let mut found = Vec::with_capacity(self.entries.len());
        let mut rejected = Vec::new();
        for (kv, meaning) in &self.entries {
            match meaning {
                Meaning::Instance(instance) => {
                    let takes_calls = instance.record.healthy && instance.record.weight > 0;
                    found.push((instance, (takes_calls, kv.mod_revision, &kv.key)));
                }
                Meaning::Rejected(record) => rejected.push(record.clone()),
                Meaning::Nested => {}
            }
        }

        // Of the registrations that share an address, the one with the highest rank is kept.
        found.sort_by_key(|&(instance, rank)| (&instance.id, Reverse(rank)));
        found.dedup_by(|(one, _), (other, _)| one.id == other.id);
        (found.into_iter().map(|(instance, _)| Arc::clone(instance)).collect(), rejected)
    }

    fn decode(&self, kv: &KeyValue) -> Meaning {
        let id = String::from_utf8_lossy(&kv.key[self.prefix_len..]).into_owned();
        match Record::decode(&kv.value) {
            // An address, such as `http://host:80`, may contain slashes.
            Ok(record) if id == record.address || is_spare(&id, &record.address) => {
                Meaning::Instance(Arc::new(DiscoveredInstance { id: record.address.clone(), record }))
            }
            _ if id.contains('/') => Meaning::Nested,
            Ok(record) => Meaning::Instance(Arc::new(DiscoveredInstance { id, record })),
            Err(why) => Meaning::Rejected(RejectedRecord { id, why }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(address: &'static str, weight: u32) -> KeyValue {
        let value = Record { weight, ..Record::new(address) }.encode();
        KeyValue { key: address.into(), value: value.into(), ..Default::default() }
    }

    #[test]
    fn a_record_is_decoded_again_only_if_its_value_differs() {
        let mut roster = Roster::new(0);
        roster.replace(vec![kv("a:1", 1), kv("b:1", 1), kv("c:1", 1)]);
        let (before, _) = roster.instances();

        roster.replace(vec![kv("b:1", 2), kv("c:1", 1)]);
        let (after, _) = roster.instances();
        assert_eq!(after.iter().map(|instance| instance.record.weight).collect::<Vec<_>>(), [2, 1]);
        assert!(Arc::ptr_eq(&before[2], &after[1]));
    }
}
