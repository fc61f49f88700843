//! Indexes for parts of the catalog, so that a change wakes only the watchers of the parts that it alters.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Arc, LazyLock, Mutex},
};

use conclave_storage::sync::lock;
use tokio::sync::Notify;

use super::index::{NodeIndex, Term};
use crate::{Health, Instance};

/// A part of the catalog that a client can watch. The case of names does not matter.
#[derive(Clone, Copy, Debug, Hash)]
pub enum Topic<'a> {
    /// All instances and nodes, without their health.
    Registrations,
    /// The names, addresses and metadata of all nodes.
    Nodes,
    /// The checks with this status, or all checks.
    Checks(Option<Health>),
    /// A service's instances and their nodes, without their health.
    Service(&'a str),
    /// The checks of a service's instances, without those of their nodes.
    ServiceChecks(&'a str),
    /// A node and its instances, without their health.
    Node(&'a str),
    /// The checks of a node and of its instances.
    NodeChecks(&'a str),
}

/// The hash of a topic, which saves a copy of each name. Its key is random, so clients cannot choose collisions.
pub(super) type TopicId = u64;

impl Topic<'_> {
    fn name(&self) -> Option<&str> {
        match self {
            Self::Service(name) | Self::ServiceChecks(name) | Self::Node(name) | Self::NodeChecks(name) => Some(name),
            Self::Registrations | Self::Nodes | Self::Checks(_) => None,
        }
    }

    fn id(self) -> TopicId {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        match self.name() {
            Some(name) => HASHER.hash_one((std::mem::discriminant(&self), name.to_ascii_lowercase())),
            None => HASHER.hash_one(self),
        }
    }
}

/// The revision at which each topic last changed.
#[derive(Default)]
pub(super) struct TopicIndexes {
    by_topic: HashMap<TopicId, i64>,
    /// The index of a topic that has not changed since the first load.
    pub(super) loaded_at: i64,
    /// The highest index of a removed name. All unknown names have it, so that no index decreases.
    removed_at: i64,
    /// The topics whose watchers have yet to be woken.
    pub(super) changed: HashSet<TopicId>,
}

impl TopicIndexes {
    pub(super) fn get(&self, topic: Topic<'_>) -> i64 {
        let unknown = if topic.name().is_some() { self.removed_at.max(self.loaded_at) } else { self.loaded_at };
        self.by_topic.get(&topic.id()).copied().unwrap_or(unknown)
    }

    fn raise(&mut self, topic: Topic<'_>, revision: i64) {
        let id = topic.id();
        self.by_topic.insert(id, self.get(topic).max(revision));
        self.changed.insert(id);
    }

    /// Drops the topics of a service or node that no longer exists.
    pub(super) fn forget(&mut self, topics: [Topic<'_>; 2]) {
        for topic in topics {
            self.removed_at = self.removed_at.max(self.by_topic.remove(&topic.id()).unwrap_or_default());
        }
    }

    /// Records that `new` replaces `old`. `others` lists the rest of the catalog, without either.
    pub(super) fn record(&mut self, old: Option<&Instance>, new: Option<&Instance>, others: &NodeIndex, revision: i64) {
        match old.zip(new) {
            Some((old, new)) if has_same_registration(old, new) => {
                for status in statuses_only_in(old, new).chain(statuses_only_in(new, old)) {
                    self.raise_checks(new, status, revision);
                }
                return;
            }
            _ => old.into_iter().chain(new).for_each(|instance| self.raise_registration(instance, revision)),
        }

        let is_alone =
            |one: &Instance| others.candidates(&Term::Node(one.node_name().to_ascii_lowercase())).next().is_none();
        let keeps_node = old.zip(new).is_some_and(|(old, new)| {
            !old.is_node() && old.node_name() == new.node_name() && old.node_host() == new.node_host()
        });
        if !keeps_node && old.into_iter().chain(new).any(|one| gives_node_address(one) || is_alone(one)) {
            self.raise(Topic::Nodes, revision);
        }

        if let Some(old) = old.filter(|old| is_alone(old)) {
            let node = old.node_name();
            if new.is_none_or(|new| !new.node_name().eq_ignore_ascii_case(&node)) {
                self.forget([Topic::Node(&node), Topic::NodeChecks(&node)]);
            }
        }
    }

    fn raise_registration(&mut self, instance: &Instance, revision: i64) {
        self.raise(Topic::Registrations, revision);
        self.raise(Topic::Node(&instance.node_name()), revision);
        if !instance.is_node() {
            self.raise(Topic::Service(&instance.service), revision);
        }

        // Lists of checks repeat parts of the registration, and show an instance without checks as passing. A caller
        // may also see a node's checks only because of this instance.
        let of_node = instance.node_record.as_deref().into_iter().flat_map(statuses);
        for status in statuses(instance).chain(of_node) {
            self.raise_checks(instance, status, revision);
        }
    }

    fn raise_checks(&mut self, owner: &Instance, status: Health, revision: i64) {
        self.raise(Topic::Checks(None), revision);
        self.raise(Topic::Checks(Some(status)), revision);
        self.raise(Topic::NodeChecks(&owner.node_name()), revision);
        if !owner.is_node() {
            self.raise(Topic::ServiceChecks(&owner.service), revision);
        }
    }
}

fn has_same_registration(old: &Instance, new: &Instance) -> bool {
    let has_same_node = match (&old.node_record, &new.node_record) {
        (Some(old), Some(new)) => old.is_registered_like(new),
        (old, new) => old.is_none() && new.is_none(),
    };
    has_same_node && old.is_registered_like(new)
}

/// Whether a list of nodes may take the address from this instance, because neither a record nor the name gives one.
fn gives_node_address(instance: &Instance) -> bool {
    let is_named = !instance.node.is_empty() && instance.node.parse::<IpAddr>().is_err();
    instance.is_node() || (is_named && instance.node_record.is_none())
}

/// The statuses under which an instance is listed. There is at least one. Maintenance counts as a critical check.
fn statuses(instance: &Instance) -> impl Iterator<Item = Health> {
    let checks = instance.checks.iter().map(|check| check.status);
    checks
        .chain(instance.checks.is_empty().then_some(Health::Passing))
        .chain(instance.maintenance.is_some().then_some(Health::Critical))
}

/// Like [`statuses`], for the entries of `one` that `other` lacks.
fn statuses_only_in(one: &Instance, other: &Instance) -> impl Iterator<Item = Health> {
    let checks = one.checks.iter().filter(|check| !other.checks.contains(check)).map(|check| check.status);
    checks
        .chain((one.checks.is_empty() && !other.checks.is_empty()).then_some(Health::Passing))
        .chain((one.maintenance != other.maintenance).then_some(Health::Critical))
}

/// The topics that are being watched, each with its number of subscriptions.
#[derive(Default)]
pub(super) struct Watchers(Mutex<HashMap<TopicId, (Arc<Notify>, usize)>>);

impl Watchers {
    pub(super) fn subscribe(&self, topic: Topic<'_>) -> Subscription<'_> {
        let id = topic.id();
        let mut watched = lock(&self.0);
        let (changed, count) = watched.entry(id).or_default();
        *count += 1;
        Subscription { watchers: self, id, changed: Arc::clone(changed) }
    }

    pub(super) fn wake(&self, topics: &HashSet<TopicId>) {
        for id in topics {
            let changed = lock(&self.0).get(id).map(|(changed, _)| Arc::clone(changed));
            if let Some(changed) = changed {
                changed.notify_waiters();
            }
        }
    }
}

pub(super) struct Subscription<'a> {
    watchers: &'a Watchers,
    id: TopicId,
    pub(super) changed: Arc<Notify>,
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut watched = lock(&self.watchers.0);
        match watched.get_mut(&self.id) {
            Some((_, count)) if *count > 1 => *count -= 1,
            _ => drop(watched.remove(&self.id)),
        }
    }
}
