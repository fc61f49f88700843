//! Counts each kind of data in a snapshot or store, for the reports of backups and restores.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use conclave_state::{
    etcd_file::Contents,
    mvcc::{self, Change, Kind, LARGE_VALUE_BYTES},
    snapshot::Records,
    table::Table,
    znode::{BUILT_IN, Summary, Zxid},
};
use conclave_storage::engine::{Family, Key, Read};
use serde::{Deserialize, Serialize};

/// Bounds the memory of a count. Further keys are not examined for services.
const MAX_SERVICE_KEYS: usize = 500_000;

/// The amounts of all data other than keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub leases: u64,
    /// Includes the built-in znodes, but no ephemeral ones, because a restore drops those.
    pub znodes: u64,
    #[serde(with = "hexadecimal")]
    pub zxid: Zxid,
    pub services: u64,
    pub users: u64,
}

impl Counts {
    /// Whether the tree has more than the built-in znodes.
    #[must_use]
    pub fn holds_znodes(&self) -> bool {
        self.znodes > BUILT_IN.len() as u64
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { leases, znodes, zxid, services, users } = self;
        write!(f, "{leases} leases, {znodes} znodes")?;
        if *znodes > 0 {
            write!(f, " at zxid {zxid:#x}")?;
        }
        write!(f, ", {services} services, {users} users")
    }
}

/// A count in progress.
#[derive(Debug, Default)]
pub struct Census {
    pub keys: u64,
    /// Lacks the services, which [`Census::counts`] derives from `service_by_key`.
    counts: Counts,
    service_by_key: BTreeMap<Vec<u8>, Box<str>>,
}

impl Census {
    /// Counts a whole store.
    pub(crate) fn of_store(store: &impl Read) -> Self {
        let mut census = Self::default();
        for family in [Family::Cur, Family::Leases, Family::Auth, Family::Zk] {
            let mut cursor = store.scan(family, &[], None);
            while cursor.valid() {
                census.add_record(family, cursor.key(), cursor.value());
                cursor.next();
            }
        }
        census
    }

    /// Adds a block of a Conclave snapshot.
    pub fn add_block(&mut self, block: &Records) {
        block.records.iter().for_each(|(key, value)| self.add_record(block.family, key, value));
    }

    fn add_record(&mut self, family: Family, stored_key: &[u8], value: &[u8]) {
        let Ok(key) = Key::decode(family, stored_key) else { return };
        match Table::of(&key) {
            Table::Keys if family == Family::Cur => {
                self.keys += 1;
                self.add_service(stored_key, mvcc::inline_value(value).unwrap_or_default());
            }
            Table::Leases => self.counts.leases += 1,
            Table::Users => self.counts.users += 1,
            // Znodes are not counted one by one: a single record holds the tree's totals.
            Table::Znodes => Summary::of_record(stored_key, value).into_iter().for_each(|tree| self.set_tree(tree)),
            _ => {}
        }
    }

    /// Adds a change in an etcd snapshot, which may also remove a service.
    pub(crate) fn add_change(&mut self, change: &Change) {
        self.service_by_key.remove(&change.kv.key[..]);
        if change.kind == Kind::Put {
            self.add_service(&change.kv.key, &change.kv.value);
        }
    }

    /// Adds the totals of an etcd snapshot.
    pub(crate) fn add_totals(&mut self, contents: &Contents) {
        self.keys = contents.keys;
        self.counts.leases = contents.leases;
        self.counts.users = contents.users;
        self.set_tree(contents.tree);
    }

    fn set_tree(&mut self, tree: Summary) {
        self.counts.znodes = tree.nodes.saturating_sub(tree.ephemerals);
        self.counts.zxid = tree.zxid;
    }

    fn add_service(&mut self, key: &[u8], value: &[u8]) {
        // Conclave stores a large value apart from its key, so `add_record` does not see it. Ignore large values from
        // an etcd snapshot too, so that the same data has the same count in either format.
        let value = if value.len() < LARGE_VALUE_BYTES { value } else { &[] };
        if self.service_by_key.len() < MAX_SERVICE_KEYS
            && let Some(service) = conclave_registry::service_of(key, value)
        {
            self.service_by_key.insert(key.to_vec(), service);
        }
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        let services: BTreeSet<_> = self.service_by_key.values().collect();
        Counts { services: services.len() as u64, ..self.counts }
    }
}

/// Stores a zxid as text, because many JSON parsers round 64-bit numbers.
mod hexadecimal {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(number: &i64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{number:#x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
        i64::from_str_radix(String::deserialize(deserializer)?.trim_start_matches("0x"), 16).map_err(Error::custom)
    }
}
