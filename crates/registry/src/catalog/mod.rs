//! The in-memory copy of all services. One task updates it, and any thread reads it.
//!
//! An *index* is the version that a watcher waits on. The catalog has one, and so does each service name and each
//! [`Topic`]. Lookups ignore case: services whose names differ only in case are *spellings* of one name, and are
//! returned merged. The records of nodes are kept as the hidden service [`NODES`].
//!
//! An instance's *suffix* is the end of its keys, and is unique within its service. A [`Service`] is an immutable
//! snapshot: a change builds a new one, and wakes the watchers through the old one's `replaced`.
//!
//! # Invariants
//!
//! - An update is atomic, and an index changes only if an instance does.
//! - An index is a revision at which the store had exactly that state, so equal indexes mean equal contents on all members.
//! - The index of a name never decreases, even if the service is removed and created again.

mod chunks;
mod index;
mod nodes;
pub(crate) mod pace;
mod service;
mod topics;

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{Instance, InstanceKey, MEMBERS_SERVICE, NODES};
use chunks::Chunks;
use index::NodeIndex;
use pace::Pace;
use topics::{TopicIndexes, Watchers};

pub use service::Service;
pub use topics::Topic;

/// The sums that the registry's limits apply to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) instances: usize,
    pub(crate) nodes: usize,
    /// Records that were registered through the registry, rather than written directly by an etcd client.
    pub(crate) managed: usize,
    pub(crate) probes: usize,
    pub(crate) text_bytes: usize,
}

impl Totals {
    pub(crate) fn add(&mut self, instance: &Instance) {
        self.instances += usize::from(!instance.is_node());
        self.nodes += usize::from(instance.is_node());
        self.managed += usize::from(instance.managed);
        self.probes += instance.probe_count();
        self.text_bytes += instance.text_bytes();
    }

    pub(crate) fn remove(&mut self, instance: &Instance) {
        self.instances -= usize::from(!instance.is_node());
        self.nodes -= usize::from(instance.is_node());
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
    /// By suffix, with the revision of the change. `None` removes the instance.
    instances: BTreeMap<Box<str>, (i64, Option<Arc<Instance>>)>,
}

impl Updates {
    pub(crate) fn insert(&mut self, key: InstanceKey, revision: i64, instance: Option<Arc<Instance>>) {
        let service = self.0.entry(key.service).or_default();
        service.revision = service.revision.max(revision);
        service.instances.insert(key.suffix, (revision, instance));
    }

    pub(crate) fn contains(&self, key: &InstanceKey) -> bool {
        self.0.get(&key.service).is_some_and(|service| service.instances.contains_key(&key.suffix))
    }
}

/// The services whose names differ only in case.
struct Spellings {
    /// Sorted by name.
    each: Vec<Arc<Service>>,
    /// The instances of all spellings. Watchers of the name wait on this snapshot.
    merged: Arc<Service>,
    pace: Pace<Arc<Service>>,
}

#[derive(Default)]
struct Contents {
    services: BTreeMap<Box<str>, Arc<Service>>,
    by_lowercase_name: BTreeMap<String, Spellings>,
    members: Option<Arc<Service>>,
    by_node: NodeIndex,
    totals: Totals,
    index: i64,
    topics: TopicIndexes,
    /// The index of every unknown service: the highest index at which a name was removed, or else the revision of the
    /// first load. It keeps a removed name's index from decreasing, without an entry for each such name.
    removal_index: i64,
    /// The index of the last change that `pace` did not hold back.
    unheld_index: i64,
    /// When the last change that it did hold back is released.
    held_until: Option<Instant>,
}

/// All services that a member knows.
#[derive(Default)]
pub struct Catalog {
    contents: RwLock<Contents>,
    /// The store's revision that `contents` reflects, or 0 while the catalog is not loaded. Unlike an index, it
    /// advances even if no instance changes. It is set after `contents`, so whoever sees a revision also sees its
    /// changes.
    revision: watch::Sender<i64>,
    changed: Notify,
    watchers: Watchers,
}

impl Catalog {
    /// Builds a catalog that follows no store.
    pub fn from_instances(revision: i64, instances: impl IntoIterator<Item = Instance>) -> Self {
        let catalog = Self::default();
        let mut updates = Updates::default();
        for instance in instances {
            updates.insert(instance.key(), revision, Some(Arc::new(instance)));
        }
        catalog.apply(revision, updates);
        catalog
    }

    fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The service with exactly this name.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<Arc<Service>> {
        if name == NODES { None } else { self.read().services.get(name).cloned() }
    }

    /// Returns the index of a name, and the instances of all its spellings that the caller may read. An unknown name
    /// has the index of the last removal of any service.
    #[must_use]
    pub fn lookup(&self, name: &str, may_read: &dyn Fn(&str) -> bool) -> (i64, Option<Arc<Service>>) {
        self.read().lookup(name, may_read)
    }

    /// All services, sorted by name.
    #[must_use]
    pub fn services(&self) -> Vec<Arc<Service>> {
        self.read().services.values().filter(|service| service.name() != NODES).cloned().collect()
    }

    /// The cluster's voters as [`MEMBERS_SERVICE`], unless a registered service has that name. Its index is a checksum.
    #[must_use]
    pub fn members(&self) -> Option<Arc<Service>> {
        let contents = self.read();
        if contents.by_lowercase_name.contains_key(MEMBERS_SERVICE) { None } else { contents.members.clone() }
    }

    pub(crate) fn set_members(&self, members: Service) {
        self.contents.write().unwrap_or_else(PoisonError::into_inner).members = Some(Arc::new(members));
    }

    /// The revision of the last change other than one of health.
    #[must_use]
    pub fn registration_index(&self) -> i64 {
        self.topic_index(Topic::Registrations)
    }

    /// The revision of the last change to a topic. For an unknown name, that of the last removal of any name.
    #[must_use]
    pub fn topic_index(&self, topic: Topic<'_>) -> i64 {
        self.read().topics.get(topic)
    }

    /// Completes at once if the topic's index exceeds `after`, and otherwise when a change to the topic makes it so.
    pub async fn topic_changed(&self, topic: Topic<'_>, after: i64) {
        let subscription = self.watchers.subscribe(topic);
        loop {
            let notified = subscription.changed.notified();
            if self.topic_index(topic) > after {
                return;
            }
            notified.await;
        }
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

    /// Completes when `index`, which is [`Catalog::index`] or [`Catalog::registration_index`], exceeds `after`.
    pub async fn changed(&self, index: fn(&Self) -> i64, after: i64) {
        loop {
            let notified = self.changed.notified();
            if index(self) > after {
                return;
            }
            notified.await;
        }
    }

    /// Like [`Catalog::topic_changed`], for the index that [`Catalog::lookup`] gives for `name`.
    pub async fn service_changed(&self, name: &str, after: i64) {
        loop {
            let (index, service) = self.lookup(name, &|_| true);
            if index > after {
                return;
            }
            let creation;
            let notified = match &service {
                Some(service) => service.replaced.notified(),
                None => {
                    creation = self.watchers.subscribe(Topic::Service(name));
                    creation.changed.notified()
                }
            };
            // A change before `notified` was created would not complete it.
            let (latest_index, _) = self.lookup(name, &|_| true);
            if latest_index == index {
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
        self.read().services.get(&key.service)?.chunks.get(&key.suffix).cloned()
    }

    /// Marks the catalog as not loaded. The contents stay for readers that already hold it, until the next load.
    pub(crate) fn unload(&self) {
        self.revision.send_replace(0);
    }

    /// Brings the catalog to `revision`, and wakes the waiters of the services that changed.
    pub(crate) fn apply(&self, revision: i64, updates: Updates) {
        let mut contents = self.contents.write().unwrap_or_else(PoisonError::into_inner);
        let former_index = contents.index;

        // On the first load, nothing is known about earlier changes.
        if former_index == 0 {
            contents.index = revision;
            contents.topics.loaded_at = revision;
            contents.removal_index = revision;
        }

        let mut replaced = Vec::new();
        for (name, update) in updates.0 {
            let index = update.revision;
            let current = contents.services.get(&name).map(|service| service.chunks.clone()).unwrap_or_default();
            if let Some(instances) = contents.apply_to_instances(current, update) {
                replaced.extend(contents.set_service(name, index, instances));
            }
        }
        let changed = contents.index != former_index;
        let changed_topics = std::mem::take(&mut contents.topics.changed);
        drop(contents);

        self.revision.send_replace(revision);
        replaced.iter().for_each(|service| service.replaced.notify_waiters());
        self.watchers.wake(&changed_topics);
        if changed {
            self.changed.notify_waiters();
        }
    }
}

impl Contents {
    fn lookup(&self, name: &str, may_read: &dyn Fn(&str) -> bool) -> (i64, Option<Arc<Service>>) {
        let Some(Spellings { each, merged, .. }) = self.by_lowercase_name.get(&name.to_ascii_lowercase()) else {
            return (self.removal_index, None);
        };
        if each.iter().all(|service| may_read(service.name())) {
            return (merged.index(), Some(Arc::clone(merged)));
        }

        let readable: Vec<_> = each.iter().filter(|service| may_read(service.name())).cloned().collect();
        (merged.index(), Service::merged(merged.index(), &readable))
    }

    /// Returns a service's instances after `update`, or `None` if it changes nothing. Also updates `totals`, `by_node`
    /// and `topics`.
    fn apply_to_instances(&mut self, mut instances: Chunks, update: ServiceUpdate) -> Option<Chunks> {
        let mut changed = false;
        for (suffix, (revision, new)) in update.instances {
            let old = instances.get(&suffix);
            if old == new.as_ref() {
                continue;
            }

            changed = true;
            if let Some(old) = old {
                self.totals.remove(old);
                self.by_node.remove(old);
            }
            self.topics.record(old.map(Arc::as_ref), new.as_deref(), &self.by_node, revision);
            if let Some(new) = &new {
                self.totals.add(new);
                self.by_node.add(new);
            }
            instances.set(&suffix, new);
        }
        changed.then_some(instances)
    }

    /// Sets the instances of a service, or removes the service if there are none. Returns the name's former merged
    /// snapshot. The caller must wake that snapshot's watchers.
    fn set_service(&mut self, name: Box<str>, index: i64, instances: Chunks) -> Option<Arc<Service>> {
        self.index = self.index.max(index);
        let service = (!instances.is_empty()).then(|| Arc::new(Service::from_chunks(name.clone(), index, instances)));
        match &service {
            Some(service) => self.services.insert(name.clone(), Arc::clone(service)),
            None => self.services.remove(&name),
        };
        // `lookup` must not find the records of nodes.
        if *name == *NODES {
            self.unheld_index = self.index;
            return None;
        }

        let lower = name.to_ascii_lowercase();
        let now = Instant::now();
        let (mut each, former, mut pace) = match self.by_lowercase_name.remove(&lower) {
            Some(spellings) => (spellings.each, Some(spellings.merged), spellings.pace),
            None => (Vec::new(), None, Pace::idle(now)),
        };
        // Several spellings are not paced. They change one by one, and no reader may get a state in between.
        let is_only_spelling = each.iter().all(|spelling| *spelling.name() == *name);
        each.retain(|spelling| *spelling.name() != *name);
        each.extend(service);
        each.sort_unstable_by(|a, b| a.name().cmp(b.name()));

        // The index of a name never decreases. While the name was unknown, it was `removal_index`.
        let index = index.max(former.as_ref().map_or(self.removal_index, |former| former.index()));
        let merged = Service::merged(index, &each);

        pace = match former.as_ref().zip(merged.as_ref()) {
            Some((former, merged)) if is_only_spelling && index > former.index() => {
                pace.after_change(Arc::clone(former), pace::interval(merged), now)
            }
            _ => Pace::idle(now),
        };
        match pace.held(now) {
            Some((_, until)) => self.held_until = Some(until),
            None => self.unheld_index = self.unheld_index.max(index),
        }

        if let Some(merged) = merged {
            self.by_lowercase_name.insert(lower, Spellings { each, merged, pace });
        } else {
            self.removal_index = self.removal_index.max(index);
            self.topics.forget([Topic::Service(&name), Topic::ServiceChecks(&name)]);
        }
        former
    }
}
