//! Finds instances and nodes without a service name, as Consul's agent and node routes must.
//!
//! Each instance is listed under several [`Term`]s, such as its node's name and its address. Only the hash of a term is
//! stored, so a lookup must check that each candidate really matches.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use crate::{Host, Instance};

#[derive(Hash)]
pub(super) enum Term<'a> {
    /// The ID of a managed instance, or of one of its checks.
    Id {
        node: &'a str,
        id: &'a str,
    },
    /// The name of a node, in lower case.
    Node(String),
    /// The address in the record of a node.
    NodeAddress(&'a Host),
    /// The ID in the record of a node, in lower case.
    NodeId(String),
    InstanceAddress(&'a Host),
}

#[derive(Default)]
pub(super) struct NodeIndex {
    hasher: RandomState,
    /// Keyed by hash and by the instance's address in memory, so that no text is stored twice.
    entries: BTreeMap<(u64, usize), Arc<Instance>>,
}

impl NodeIndex {
    /// Returns the key in `entries` for each of the instance's terms.
    fn keys(&self, instance: &Arc<Instance>) -> Vec<(u64, usize)> {
        let key_of = |term: Term<'_>| (self.hasher.hash_one(term), Arc::as_ptr(instance).addr());
        let address =
            if instance.is_node() { Term::NodeAddress(&instance.host) } else { Term::InstanceAddress(&instance.host) };

        // There is at most one key for each check, and one each for the address, node name, node ID and instance ID.
        let mut keys = Vec::with_capacity(instance.checks.len() + 4);
        keys.push(key_of(address));
        keys.push(key_of(Term::Node(instance.node_name().to_ascii_lowercase())));
        if let Some(id) = instance.node_uuid() {
            keys.push(key_of(Term::NodeId(id.to_ascii_lowercase())));
        }

        // Only a managed instance, one that was registered through the registry, can be found by ID.
        if instance.managed {
            keys.push(key_of(Term::Id { node: &instance.node, id: &instance.id }));
            for check in &instance.checks {
                keys.push(key_of(Term::Id { node: &instance.node, id: &check.id }));
            }
        }
        keys
    }

    pub(super) fn add(&mut self, instance: &Arc<Instance>) {
        for key in self.keys(instance) {
            self.entries.insert(key, Arc::clone(instance));
        }
    }

    /// `instance` must be the same allocation that was added, because its address is part of the keys.
    pub(super) fn remove(&mut self, instance: &Arc<Instance>) {
        for key in self.keys(instance) {
            self.entries.remove(&key);
        }
    }

    /// The instances with this term, and any whose term has the same hash.
    pub(super) fn candidates(&self, term: &Term<'_>) -> impl Iterator<Item = &Arc<Instance>> + use<'_> {
        let hash = self.hasher.hash_one(term);
        self.entries.range((hash, 0)..=(hash, usize::MAX)).map(|(_, instance)| instance)
    }

    /// Returns the candidates that satisfy `matches`, ordered by service and then by key suffix, which is unique within
    /// a service.
    pub(super) fn find(&self, term: &Term<'_>, matches: impl Fn(&Instance) -> bool) -> Vec<Arc<Instance>> {
        let mut found: Vec<_> = self.candidates(term).filter(|one| matches(one)).cloned().collect();
        found.sort_unstable_by(|a, b| (&a.service, &a.suffix).cmp(&(&b.service, &b.suffix)));
        found
    }
}
