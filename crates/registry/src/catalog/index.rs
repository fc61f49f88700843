//! Finds managed instances without their service name, as Consul's agent routes must.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use crate::Instance;

/// Indexes each instance by its node with its ID, and by its node with each check ID.
#[derive(Default)]
pub(super) struct NodeIndex {
    hasher: RandomState,
    /// Keyed by hash and by the instance's address in memory, so that no text is stored twice.
    entries: BTreeMap<(u64, usize), Arc<Instance>>,
}

impl NodeIndex {
    fn keys(&self, instance: &Arc<Instance>) -> Vec<(u64, usize)> {
        let ids = instance.checks.iter().map(|check| &check.id).chain([&instance.id]).filter(|_| instance.managed);
        ids.map(|id| (self.hash(&instance.node, id), Arc::as_ptr(instance).addr())).collect()
    }

    fn hash(&self, node: &str, id: &str) -> u64 {
        self.hasher.hash_one((node, id))
    }

    pub(super) fn add(&mut self, instance: &Arc<Instance>) {
        for key in self.keys(instance) {
            self.entries.insert(key, Arc::clone(instance));
        }
    }

    pub(super) fn remove(&mut self, instance: &Arc<Instance>) {
        for key in self.keys(instance) {
            self.entries.remove(&key);
        }
    }

    /// Returns the instances on `node` that are indexed under `id` and satisfy `matches`, in catalog order.
    pub(super) fn find(&self, node: &str, id: &str, matches: impl Fn(&Instance) -> bool) -> Vec<Arc<Instance>> {
        let hash = self.hash(node, id);
        let candidates = self.entries.range((hash, 0)..=(hash, usize::MAX)).map(|(_, instance)| instance);
        let mut found: Vec<_> = candidates.filter(|one| *one.node == *node && matches(one)).cloned().collect();
        found.sort_by_cached_key(|instance| instance.key());
        found
    }
}
