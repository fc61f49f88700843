//! The in-memory copy of all services. One task updates it, and any thread reads it.
//!
//! # Invariants
//!
//! - An update is atomic, and an index changes only if an instance does.
//! - The index of a name never decreases, even if the service is removed and created again.

mod index;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

use tokio::sync::{Notify, watch};

use crate::{Instance, InstanceKey};
use index::NodeIndex;

pub use service::Service;

/// The sums that the registry's limits apply to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) instances: usize,
    pub(crate) managed: usize,
    pub(crate) probes: usize,
    pub(crate) text_bytes: usize,
}

impl Totals {
    pub(crate) fn add(&mut self, instance: &Instance) {
        self.instances += 1;
        self.managed += usize::from(instance.managed);
        self.probes += instance.probe_count();
        self.text_bytes += instance.text_bytes();
    }

    pub(crate) fn remove(&mut self, instance: &Instance) {
        self.instances -= 1;
        self.managed -= usize::from(instance.managed);
        self.probes -= instance.probe_count();
        self.text_bytes -= instance.text_bytes();
    }
}

/// New states of instances, by service.
#[derive(Default)]
pub(crate) struct Updates(BTreeMap<Box<str>, ServiceUpdate>);

#[derive(Default)]
struct ServiceUpdate {
    revision: i64,
    /// By suffix. `None` removes the instance.
    instances: BTreeMap<Box<str>, Option<Arc<Instance>>>,
}

impl Updates {
    pub(crate) fn insert(&mut self, key: InstanceKey, revision: i64, instance: Option<Arc<Instance>>) {
        let service = self.0.entry(key.service).or_default();
        service.revision = service.revision.max(revision);
        service.instances.insert(key.suffix, instance);
    }

    pub(crate) fn contains(&self, key: &InstanceKey) -> bool {
        self.0.get(&key.service).is_some_and(|service| service.instances.contains_key(&key.suffix))
    }
}

#[derive(Default)]
struct Contents {
    services: BTreeMap<Box<str>, Arc<Service>>,
    /// The lower-case and the real form of each name that has capital letters.
    capitalized: BTreeSet<(String, Box<str>)>,
    by_node: NodeIndex,
    totals: Totals,
    index: i64,
    /// The index of every unknown service.
    removal_index: i64,
}

/// All services that a member knows.
#[derive(Default)]
pub struct Catalog {
    contents: RwLock<Contents>,
    /// 0 while the catalog is not loaded.
    revision: watch::Sender<i64>,
    changed: Notify,
    /// Notified when a service is created or removed.
    names_changed: Notify,
}

impl Catalog {
    /// Builds a catalog that follows no store.
    pub fn from_instances(revision: i64, instances: impl IntoIterator<Item = Instance>) -> Self {
        let (catalog, mut updates) = (Self::default(), Updates::default());
        for instance in instances {
            updates.insert(instance.key(), revision, Some(Arc::new(instance)));
        }
        catalog.apply(revision, updates);
        catalog
    }

    fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    #[must_use]
    pub fn service(&self, name: &str) -> Option<Arc<Service>> {
        self.lookup(name).1
    }

    /// Of several services that differ only in case, prefers the one in lower case.
    #[must_use]
    pub fn service_ignoring_case(&self, name: &str) -> Option<Arc<Service>> {
        let (contents, name) = (self.read(), name.to_ascii_lowercase());
        let capitalized = || {
            let (lower, real) = contents.capitalized.range((name.clone(), Box::default())..).next()?;
            contents.services.get(real).filter(|_| *lower == name)
        };
        contents.services.get(name.as_str()).or_else(capitalized).cloned()
    }

    /// Returns a service's index and snapshot. An unknown service has the index of the last removal of any service.
    #[must_use]
    pub fn lookup(&self, name: &str) -> (i64, Option<Arc<Service>>) {
        let contents = self.read();
        let service = contents.services.get(name);
        (service.map_or(contents.removal_index, |service| service.index()), service.cloned())
    }

    /// All services, sorted by name.
    #[must_use]
    pub fn services(&self) -> Vec<Arc<Service>> {
        self.read().services.values().cloned().collect()
    }

    /// The managed instances with this ID on `node`, in any service.
    #[must_use]
    pub fn find_instances(&self, node: &str, id: &str) -> Vec<Arc<Instance>> {
        self.read().by_node.find(node, id, |instance| *instance.id == *id)
    }

    /// The managed instances on `node` that have this check.
    #[must_use]
    pub fn find_by_check(&self, node: &str, check_id: &str) -> Vec<Arc<Instance>> {
        self.read().by_node.find(node, check_id, |instance| instance.check(check_id).is_some())
    }

    /// The revision of the last change to any service.
    #[must_use]
    pub fn index(&self) -> i64 {
        self.read().index
    }

    /// The revision of the store that the catalog reflects.
    #[must_use]
    pub fn revision(&self) -> i64 {
        *self.revision.borrow()
    }

    /// Completes when [`Catalog::index`] exceeds `after`.
    pub async fn changed(&self, after: i64) {
        loop {
            let notified = self.changed.notified();
            if self.index() > after {
                return;
            }
            notified.await;
        }
    }

    /// Completes when the index that [`Catalog::lookup`] gives for `name` exceeds `after`.
    pub async fn service_changed(&self, name: &str, after: i64) {
        loop {
            let (index, service) = self.lookup(name);
            if index > after {
                return;
            }
            let notified = service.as_ref().map_or(&self.names_changed, |service| &service.replaced).notified();
            // A change before `notified` was created would not complete it.
            if self.lookup(name).0 == index {
                notified.await;
            }
        }
    }

    pub(crate) async fn reached(&self, revision: i64) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.revision.subscribe().wait_for(|reached| *reached >= revision).await;
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.revision() > 0
    }

    pub(crate) fn totals(&self) -> Totals {
        self.read().totals
    }

    pub(crate) fn instance(&self, key: &InstanceKey) -> Option<Arc<Instance>> {
        let service = self.service(&key.service)?;
        let at = service.instances().binary_search_by(|instance| instance.suffix.cmp(&key.suffix)).ok()?;
        Some(Arc::clone(&service.instances()[at]))
    }

    /// Marks the catalog as not loaded. The contents stay for readers that already hold it, until the next load.
    pub(crate) fn unload(&self) {
        self.revision.send_replace(0);
    }

    /// Brings the catalog to `revision`, and wakes the waiters of the services that changed.
    pub(crate) fn apply(&self, revision: i64, updates: Updates) {
        let mut contents = self.contents.write().unwrap_or_else(PoisonError::into_inner);
        let former_index = contents.index;
        if former_index == 0 {
            (contents.index, contents.removal_index) = (revision, revision);
        }
        let (mut replaced, mut names_changed) = (Vec::new(), false);
        for (name, update) in updates.0 {
            let (former, index) = (contents.services.get(&name).cloned(), update.revision);
            let current = former.as_ref().map_or(&[][..], |service| service.instances());
            if let Some(instances) = contents.merge(current, update) {
                names_changed |= former.is_none() || instances.is_empty();
                contents.replace(name, index, instances);
                replaced.extend(former);
            }
        }
        let changed = contents.index != former_index;
        drop(contents);
        self.revision.send_replace(revision);
        replaced.iter().for_each(|service| service.replaced.notify_waiters());
        if names_changed {
            self.names_changed.notify_waiters();
        }
        if changed {
            self.changed.notify_waiters();
        }
    }
}

impl Contents {
    /// Returns a service's instances after `update`, or `None` if it changes nothing. Updates the totals and the index.
    fn merge(&mut self, mut rest: &[Arc<Instance>], update: ServiceUpdate) -> Option<Vec<Arc<Instance>>> {
        let (mut merged, mut changed) = (Vec::with_capacity(rest.len() + update.instances.len()), false);
        for (suffix, new) in update.instances {
            let (before, from) = rest.split_at(rest.partition_point(|instance| instance.suffix < suffix));
            merged.extend_from_slice(before);
            let old = from.first().filter(|instance| instance.suffix == suffix);
            rest = &from[usize::from(old.is_some())..];
            if old == new.as_ref() {
                merged.extend(old.cloned());
                continue;
            }
            changed = true;
            if let Some(old) = old {
                self.totals.remove(old);
                self.by_node.remove(old);
            }
            if let Some(new) = new {
                self.totals.add(&new);
                self.by_node.add(&new);
                merged.push(new);
            }
        }
        merged.extend_from_slice(rest);
        changed.then_some(merged)
    }

    fn replace(&mut self, name: Box<str>, index: i64, instances: Vec<Arc<Instance>>) {
        self.index = self.index.max(index);
        let lower = name.to_ascii_lowercase();
        if instances.is_empty() {
            self.removal_index = self.removal_index.max(index);
            self.services.remove(&name);
            self.capitalized.remove(&(lower, name));
            return;
        }
        if *lower != *name {
            self.capitalized.insert((lower, name.clone()));
        }
        self.services.insert(name.clone(), Arc::new(Service::new(name, index, instances)));
    }
}
