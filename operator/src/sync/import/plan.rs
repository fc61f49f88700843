//! Decides which slices to write. It does no I/O, and looks only at the addresses that have changed.
//!
//! An endpoint stays in its slice while it lives, so that one change costs one write.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use tokio::sync::watch;

use super::pods::{Change, Pods};
use crate::sync::{slice::PodsByIp, tally::Tally};

/// Kubernetes' own default.
const MAX_ENDPOINTS: usize = 100;

/// What the endpoints of one slice have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    pub(super) is_ipv6: bool,
    pub(super) port: u16,
}

impl Group {
    fn of(address: SocketAddr) -> Self {
        Self { is_ipv6: address.is_ipv6(), port: address.port() }
    }
}

/// A slice that the sync has written.
#[derive(Clone, Debug)]
pub(super) struct Written {
    pub(super) group: Group,
    pub(super) ips: BTreeSet<IpAddr>,
    pub(super) pods: PodsByIp,
    /// Whether it needs a write even with the right addresses, as after the Service's port was renamed.
    pub(super) is_outdated: bool,
}

impl Written {
    fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.ips.iter().map(|ip| SocketAddr::new(*ip, self.group.port))
    }
}

/// Creates a slice if it has no name, and deletes one if it has no IP addresses.
#[derive(Debug, PartialEq)]
pub(super) struct Write {
    pub(super) name: Option<String>,
    pub(super) group: Group,
    pub(super) ips: BTreeSet<IpAddr>,
    pub(super) pods: PodsByIp,
}

#[derive(Default)]
pub(super) struct Plan {
    instances: Tally<SocketAddr>,
    /// The addresses with the import's tag, if it has one.
    selected: Option<BTreeSet<SocketAddr>>,
    pods: Option<watch::Receiver<Pods>>,
    /// The addresses that the Service reaches without the sync.
    native: Tally<SocketAddr>,
    /// Endpoints that stay for now, although their instances are missing.
    held: BTreeSet<SocketAddr>,
    slices: BTreeMap<String, Written>,
    /// The slices that have each address. If there are several, the first keeps it.
    homes: BTreeMap<SocketAddr, BTreeSet<String>>,
    /// The wanted addresses that are in no slice.
    missing: BTreeSet<(Group, IpAddr)>,
    /// The slices that may need a write.
    suspect: BTreeSet<String>,
}

impl Plan {
    pub(super) fn new(pods: watch::Receiver<Pods>) -> Self {
        Self { pods: Some(pods), ..Self::default() }
    }

    pub(super) fn add_instance(&mut self, address: SocketAddr) {
        self.instances.add(address);
        self.release(address);
    }

    pub(super) fn remove_instance(&mut self, address: SocketAddr) {
        self.instances.remove(&address);
        self.review(address);
    }

    /// Limits the endpoints to those with a tag. `listed` says whether each address in the registry has it.
    pub(super) fn select(&mut self, listed: &BTreeMap<SocketAddr, bool>) {
        let former = self.selected.take();
        // Only the feed can tell an instance that has left from one that a restore has lost, so an unlisted one stays.
        let unlisted =
            former.iter().flatten().filter(|address| !listed.contains_key(address) && self.instances.contains(address));
        let tagged = listed.iter().filter(|(_, has_tag)| **has_tag).map(|(address, _)| address);
        let selected: BTreeSet<_> = tagged.chain(unlisted).copied().collect();

        let changed: Vec<_> = match &former {
            Some(former) => former.symmetric_difference(&selected).copied().collect(),
            None => {
                let missing = self.missing.iter().map(|(group, ip)| SocketAddr::new(*ip, group.port));
                missing.chain(self.homes.keys().copied()).collect()
            }
        };
        self.selected = Some(selected);
        changed.into_iter().for_each(|address| self.review(address));
    }

    /// Returns the slices that have an IP address, at any port.
    fn homes_of(&self, ip: IpAddr) -> impl Iterator<Item = &String> {
        self.homes.range(SocketAddr::new(ip, 0)..=SocketAddr::new(ip, u16::MAX)).flat_map(|(_, homes)| homes)
    }

    pub(super) fn has_endpoint(&self, ip: IpAddr) -> bool {
        self.homes_of(ip).next().is_some()
    }

    pub(super) fn review_pods(&mut self, change: Change) {
        let names: Vec<_> = match change {
            Change::One(ip) => self.homes_of(ip).cloned().collect(),
            Change::All => self.slices.keys().cloned().collect(),
        };
        self.suspect.extend(names);
    }

    pub(super) fn are_pods_forbidden(&self) -> bool {
        self.pods.as_ref().is_some_and(|pods| matches!(*pods.borrow(), Pods::Forbidden))
    }

    pub(super) fn first_without_pod(&self) -> Option<IpAddr> {
        let slice = self.slices.values().find(|slice| slice.pods.len() < slice.ips.len())?;
        slice.ips.iter().find(|ip| !slice.pods.contains_key(ip)).copied()
    }

    pub(super) fn add_native(&mut self, address: SocketAddr) {
        self.native.add(address);
        self.review(address);
    }

    pub(super) fn remove_native(&mut self, address: SocketAddr) {
        self.native.remove(&address);
        self.review(address);
    }

    /// Keeps each endpoint that is now in a slice, until it is released or an instance has its address.
    pub(super) fn hold_all(&mut self) {
        self.held = self.homes.keys().copied().collect();
    }

    pub(super) fn release(&mut self, address: SocketAddr) {
        self.held.remove(&address);
        self.review(address);
    }

    pub(super) fn release_all(&mut self) {
        std::mem::take(&mut self.held).into_iter().for_each(|address| self.review(address));
    }

    /// Records what a slice now has, or that it is gone.
    pub(super) fn set_slice(&mut self, name: &str, slice: Option<Written>) {
        let former = self.slices.remove(name);
        let before: BTreeSet<_> = former.iter().flat_map(Written::addresses).collect();
        let after: BTreeSet<_> = slice.iter().flat_map(Written::addresses).collect();
        if let Some(slice) = slice {
            self.slices.insert(name.to_owned(), slice);
            self.suspect.insert(name.to_owned());
        } else {
            self.suspect.remove(name);
        }

        for address in before.symmetric_difference(&after) {
            let homes = self.homes.entry(*address).or_default();
            if after.contains(address) {
                homes.insert(name.to_owned());
            } else if homes.remove(name) && homes.is_empty() {
                self.homes.remove(address);
            }
            self.review(*address);
        }
    }

    fn is_wanted(&self, address: SocketAddr) -> bool {
        let is_selected = self.selected.as_ref().is_none_or(|selected| selected.contains(&address));
        ((self.instances.contains(&address) && is_selected) || self.held.contains(&address))
            && !self.native.contains(&address)
    }

    fn review(&mut self, address: SocketAddr) {
        let homes = self.homes.get(&address);
        let entry = (Group::of(address), address.ip());
        if homes.is_none() && self.is_wanted(address) {
            self.missing.insert(entry);
        } else {
            self.missing.remove(&entry);
        }
        self.suspect.extend(homes.into_iter().flatten().cloned());
    }

    /// Returns the IP addresses that should stay in a slice.
    fn kept(&self, name: &str) -> BTreeSet<IpAddr> {
        let is_home =
            |address: &SocketAddr| self.homes.get(address).and_then(BTreeSet::first).is_some_and(|home| home == name);
        let addresses = self.slices.get(name).into_iter().flat_map(Written::addresses);
        addresses.filter(|address| self.is_wanted(*address) && is_home(address)).map(|address| address.ip()).collect()
    }

    /// Returns the write that gives a slice these addresses, and their Pods.
    fn write(&self, name: Option<&String>, group: Group, ips: BTreeSet<IpAddr>) -> Write {
        let known = self.pods.as_ref().map(watch::Receiver::borrow);
        let pod_at = |ip: IpAddr| match known.as_deref()? {
            Pods::Listed(index) => index.sole_holder(ip),
            // A new term must not take the nodes away from endpoints while it waits for the list.
            Pods::Unlisted => self.slices.get(name?)?.pods.get(&ip),
            Pods::Forbidden => None,
        };
        let pods = ips.iter().filter_map(|ip| Some((*ip, Arc::clone(pod_at(*ip)?)))).collect();
        Write { name: name.cloned(), group, ips, pods }
    }

    /// Returns a write that adds endpoints. It prefers a slice that loses others, so that a replacement is one write.
    pub(super) fn next_addition(&self) -> Option<Write> {
        let (group, _) = *self.missing.first()?;
        let shrinking = self.suspect.iter().find(|name| {
            self.slices
                .get(*name)
                .is_some_and(|slice| slice.group == group && self.kept(name).len() < slice.ips.len().min(MAX_ENDPOINTS))
        });
        let name = shrinking.or_else(|| {
            let mut slices = self.slices.iter();
            slices.find(|(_, slice)| slice.group == group && slice.ips.len() < MAX_ENDPOINTS).map(|(name, _)| name)
        });

        let mut ips = name.map(|name| self.kept(name)).unwrap_or_default();
        let free_places = MAX_ENDPOINTS - ips.len();
        ips.extend(self.missing.iter().take_while(|(other, _)| *other == group).take(free_places).map(|(_, ip)| *ip));
        Some(self.write(name, group, ips))
    }

    /// Returns a write that removes endpoints or updates an outdated slice.
    pub(super) fn next_removal(&mut self) -> Option<Write> {
        loop {
            let name = self.suspect.first()?;
            let slice = self.slices.get(name)?;
            let write = self.write(Some(name), slice.group, self.kept(name));
            if write.ips.is_empty() || write.ips != slice.ips || write.pods != slice.pods || slice.is_outdated {
                return Some(write);
            }
            self.suspect.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(number: u32) -> SocketAddr {
        (Ipv4Addr::from_bits(0x0a00_0000 + number), 80).into()
    }

    fn slice(numbers: &[u32]) -> Option<Written> {
        let ips = numbers.iter().map(|number| address(*number).ip()).collect();
        Some(Written { group: Group::of(address(0)), ips, pods: PodsByIp::new(), is_outdated: false })
    }

    /// Applies all writes, and returns the number of endpoints in each.
    fn settle(plan: &mut Plan) -> Vec<usize> {
        let mut sizes = Vec::new();
        while let Some(Write { name, group, ips, pods }) = plan.next_addition().or_else(|| plan.next_removal()) {
            sizes.push(ips.len());
            let name = name.unwrap_or_else(|| format!("{group:?} {:?}", ips.first()));
            plan.set_slice(&name, (!ips.is_empty()).then_some(Written { group, ips, pods, is_outdated: false }));
        }
        sizes
    }

    #[test]
    fn a_change_in_a_large_service_writes_one_slice() {
        let mut plan = Plan::default();
        (0..10_000).for_each(|number| plan.add_instance(address(number)));
        assert_eq!(settle(&mut plan), [100; 100]);

        plan.remove_instance(address(5_000));
        assert_eq!(plan.suspect.len(), 1, "no other slice is looked at");
        assert_eq!(settle(&mut plan), [99]);
        plan.add_instance(address(10_000));
        assert_eq!(settle(&mut plan), [100]);

        plan.remove_instance(address(7));
        plan.add_instance(address(10_001));
        assert_eq!(settle(&mut plan), [100]);
    }

    #[test]
    fn each_family_and_port_has_its_slice_and_additions_come_first() {
        let mut plan = Plan::default();
        plan.set_slice("old", slice(&[1]));
        plan.add_instance((address(1).ip(), 81).into());
        plan.add_instance(([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1], 80).into());
        assert_eq!(settle(&mut plan), [1, 1, 0]);
    }

    #[test]
    fn slices_that_are_right_are_not_written_and_duplicates_are_removed() {
        let mut plan = Plan::default();
        plan.set_slice("a", slice(&[1, 2]));
        [1, 2, 2].into_iter().for_each(|number| plan.add_instance(address(number)));
        plan.remove_instance(address(2));
        assert!(settle(&mut plan).is_empty());

        plan.set_slice("b", slice(&[2]));
        assert_eq!(settle(&mut plan), [0]);
        plan.set_slice("a", None);
        assert_eq!(settle(&mut plan), [2]);
    }

    #[test]
    fn the_services_own_pods_are_not_imported() {
        let mut plan = Plan::default();
        plan.add_native(address(1));
        [1, 2].into_iter().for_each(|number| plan.add_instance(address(number)));
        assert_eq!(settle(&mut plan), [1]);
        plan.remove_native(address(1));
        assert_eq!(settle(&mut plan), [2]);
    }

    #[test]
    fn a_tag_moves_in_one_write_and_an_empty_registry_removes_nothing() {
        let mut plan = Plan::default();
        plan.set_slice("a", slice(&[2]));
        plan.hold_all();
        [1, 2, 3].into_iter().for_each(|number| plan.add_instance(address(number)));
        plan.select(&[(address(1), true), (address(2), false)].into());
        assert_eq!(settle(&mut plan), [1]);
        assert!(plan.has_endpoint(address(1).ip()));

        plan.select(&BTreeMap::new());
        assert!(settle(&mut plan).is_empty());
        plan.remove_instance(address(1));
        assert_eq!(settle(&mut plan), [0]);
    }

    #[test]
    fn a_held_endpoint_stays_unless_its_instance_is_seen_to_leave() {
        let mut plan = Plan::default();
        plan.set_slice("a", slice(&[1, 2]));
        plan.hold_all();
        plan.add_instance(address(1));
        assert!(settle(&mut plan).is_empty());

        plan.remove_instance(address(1));
        assert_eq!(settle(&mut plan), [1]);
        plan.release_all();
        assert_eq!(settle(&mut plan), [0]);
    }
}
