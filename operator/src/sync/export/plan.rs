//! Decides which records to write. It does no I/O, and looks only at the addresses that have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use conclave_client::Record;

use crate::sync::{
    intent::{Addresses, Export},
    slice::{Origin, Slice},
    tally::Tally,
};

/// An address and its zone, which may be empty.
pub(super) type Instance = (String, String);

/// Returns the instances that a slice contributes to an export.
pub(super) fn instances(export: &Export, slice: &Slice) -> Vec<Instance> {
    let mut ready = slice.addresses(&export.port_name).filter(|(_, endpoint)| endpoint.is_ready);
    match &export.addresses {
        Addresses::Pods { with_zones } if slice.origin == Origin::Native => {
            let zone = |zone: &String| if *with_zones { zone.clone() } else { String::new() };
            ready.map(|(address, endpoint)| (address.to_string(), zone(&endpoint.zone))).collect()
        }
        Addresses::LoadBalancer(addresses) if ready.next().is_some() => {
            addresses.iter().map(|address| (address.clone(), String::new())).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the hosts of a slice's ready Pods, and those of `load_balancer` if any endpoint is ready.
pub(super) fn ready_hosts(slice: &Slice, load_balancer: &[String]) -> Vec<String> {
    let mut ready = slice.endpoints.iter().filter(|endpoint| endpoint.is_ready).peekable();
    let mut addresses = if ready.peek().is_some() { load_balancer.to_vec() } else { Vec::new() };
    if slice.origin == Origin::Native {
        addresses.extend(ready.map(|endpoint| SocketAddr::new(endpoint.ip, 0).to_string()));
    }
    addresses.iter().map(|address| host(address)).collect()
}

fn host(address: &str) -> String {
    address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned()
}

/// The key `NAME/INSTALLATION-ADDRESS` as Conclave has it.
pub(super) struct Stored {
    pub(super) value: Vec<u8>,
    pub(super) lease: i64,
    pub(super) owner: Owner,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Owner {
    ThisExport,
    /// Another Service or installation. The key is left alone.
    Other,
    /// The key has no lease, so no sync wrote it. It is overwritten if an instance needs it, but never deleted.
    Nobody,
}

impl Owner {
    /// `is_own_lease` is `None` if no export of this installation is known to have the lease.
    pub(super) fn of(address: &str, value: &[u8], lease: i64, is_own_lease: Option<bool>) -> Self {
        // The keys of the installation `a-b` also start with `a-`, but what follows is not the record's address.
        let is_own_key = || Record::decode(value).is_ok_and(|record| record.address == address);
        match is_own_lease {
            _ if lease == 0 => Self::Nobody,
            Some(true) => Self::ThisExport,
            None if is_own_key() => Self::ThisExport,
            Some(false) | None => Self::Other,
        }
    }
}

#[derive(Default)]
pub(super) struct Plan {
    /// The lease that the records should have, or 0 while the export has none.
    lease: i64,
    wanted: Tally<Instance>,
    /// The hosts whose records stay as they are, whatever their port.
    kept: Tally<String>,
    stored: BTreeMap<String, Stored>,
    to_put: BTreeSet<String>,
    to_delete: BTreeSet<String>,
}

impl Plan {
    pub(super) fn add(&mut self, instance: Instance) {
        let address = instance.0.clone();
        self.wanted.add(instance);
        self.review(&address);
    }

    pub(super) fn remove(&mut self, instance: &Instance) {
        self.wanted.remove(instance);
        self.review(&instance.0);
    }

    pub(super) fn keep(&mut self, host: &str) {
        self.kept.add(host.to_owned());
        self.review_host(host);
    }

    pub(super) fn stop_keeping(&mut self, host: &str) {
        self.kept.remove(&host.to_owned());
        self.review_host(host);
    }

    fn review_host(&mut self, host: &str) {
        let prefix = format!("{host}:");
        let following = self.stored.range(prefix.clone()..).map(|(address, _)| address);
        let addresses: Vec<_> = following.take_while(|address| address.starts_with(&prefix)).cloned().collect();
        for address in addresses {
            self.review(&address);
        }
    }

    pub(super) fn set_stored(&mut self, address: &str, stored: Option<Stored>) {
        match stored {
            Some(stored) => self.stored.insert(address.to_owned(), stored),
            None => self.stored.remove(address),
        };
        self.review(address);
    }

    pub(super) fn set_lease(&mut self, lease: i64) {
        if std::mem::replace(&mut self.lease, lease) != lease {
            self.stored.keys().cloned().collect::<Vec<_>>().iter().for_each(|address| self.review(address));
        }
    }

    /// Returns the value that the record of an address should have.
    fn value(&self, address: &str) -> Option<Vec<u8>> {
        let first = self.wanted.first_from(&(address.to_owned(), String::new()));
        let Some((_, zone)) = first.filter(|(found, _)| found == address) else {
            let stored = self.stored.get(address).filter(|stored| stored.owner == Owner::ThisExport)?;
            return self.kept.contains(&host(address)).then(|| stored.value.clone());
        };
        Some(Record { zone: zone.clone(), ..Record::new(address) }.encode())
    }

    fn review(&mut self, address: &str) {
        self.to_put.remove(address);
        self.to_delete.remove(address);
        match (self.value(address), self.stored.get(address)) {
            (_, Some(Stored { owner: Owner::Other, .. })) => {}
            (Some(value), Some(Stored { owner: Owner::ThisExport, value: stored, lease }))
                if value == *stored && *lease == self.lease => {}
            (Some(_), _) => _ = self.to_put.insert(address.to_owned()),
            (None, Some(Stored { owner: Owner::ThisExport, .. })) => _ = self.to_delete.insert(address.to_owned()),
            (None, _) => {}
        }
    }

    /// Returns the addresses whose records must be put, with their values.
    pub(super) fn puts(&self) -> impl Iterator<Item = (String, Vec<u8>)> {
        self.to_put.iter().filter_map(|address| Some((address.clone(), self.value(address)?)))
    }

    pub(super) fn deletions(&self) -> impl Iterator<Item = String> {
        self.to_delete.iter().cloned()
    }

    pub(super) fn has_puts(&self) -> bool {
        !self.to_put.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LEASE: i64 = 7;

    fn pod(address: &str) -> Instance {
        (address.to_owned(), String::new())
    }

    /// Stores a record of `address` under the key that ends with `suffix`. The lease 8 is another Service's.
    fn store(plan: &mut Plan, suffix: &str, address: &str, lease: i64) {
        let value = Record::new(address).encode();
        let owner = Owner::of(suffix, &value, lease, [LEASE, 8].contains(&lease).then_some(lease == LEASE));
        plan.set_stored(suffix, Some(Stored { value, lease, owner }));
    }

    fn writes(plan: &Plan) -> Vec<String> {
        let puts = plan.puts().map(|(address, _)| format!("put {address}"));
        puts.chain(plan.deletions().map(|address| format!("delete {address}"))).collect()
    }

    #[test]
    fn only_differences_are_written() {
        let mut plan = Plan { lease: LEASE, ..Plan::default() };
        ["a:1", "b:1"].into_iter().for_each(|address| store(&mut plan, address, address, LEASE));
        ["a:1", "a:1", "c:1"].into_iter().for_each(|address| plan.add(pod(address)));
        plan.remove(&pod("a:1"));
        assert_eq!(writes(&plan), ["put c:1", "delete b:1"]);

        plan.set_lease(9);
        assert_eq!(writes(&plan), ["put a:1", "put c:1", "delete b:1"]);
    }

    #[test]
    fn the_records_of_others_are_left_alone() {
        let mut plan = Plan { lease: LEASE, ..Plan::default() };
        store(&mut plan, "b-10.0.0.1:80", "10.0.0.1:80", 99);
        store(&mut plan, "by-hand:80", "by-hand:80", 0);
        store(&mut plan, "10.0.0.2:80", "10.0.0.2:80", 8);
        store(&mut plan, "10.0.0.3:80", "10.0.0.3:80", 8);
        plan.add(pod("10.0.0.3:80"));
        assert!(writes(&plan).is_empty());

        plan.set_stored("10.0.0.3:80", None);
        assert_eq!(writes(&plan), ["put 10.0.0.3:80"]);
    }

    #[test]
    fn records_whose_marker_is_lost_are_adopted() {
        let mut plan = Plan { lease: LEASE, ..Plan::default() };
        ["a:1", "b:1"].into_iter().for_each(|address| store(&mut plan, address, address, 99));
        plan.add(pod("a:1"));
        assert_eq!(writes(&plan), ["put a:1", "delete b:1"]);
    }

    #[test]
    fn only_ready_pods_are_exported_and_never_imported_endpoints() -> serde_json::Result<()> {
        let slice = serde_json::from_value(json!({
            "metadata": {},
            "addressType": "IPv6",
            "ports": [{"name": "admin", "port": 81}, {"name": "http", "port": 80}],
            "endpoints": [
                {"addresses": ["2001:db8::1"], "zone": "a"},
                {"addresses": ["2001:db8::2"], "conditions": {"ready": false}},
                {"addresses": ["2001:db8::3"], "conditions": {"ready": true, "serving": false}},
                {"addresses": ["2001:db8::4"], "conditions": {"ready": true, "terminating": true}},
            ],
        }))?;
        let slice = Slice::new(&slice, "east");
        let export = |with_zones| Export {
            name: "web".to_owned(),
            port_name: "http".to_owned(),
            addresses: Addresses::Pods { with_zones },
        };

        assert_eq!(instances(&export(false), &slice), [pod("[2001:db8::1]:80")]);
        assert_eq!(instances(&export(true), &slice), [("[2001:db8::1]:80".to_owned(), "a".to_owned())]);
        assert!(instances(&export(false), &Slice { origin: Origin::OtherInstallation, ..slice }).is_empty());
        Ok(())
    }
}
