//! An immutable snapshot of one service.

use std::{
    any::Any,
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex, OnceLock},
};

use conclave_storage::sync::lock;
use tokio::sync::Notify;

use super::chunks::Chunks;
use crate::{Absence, Health, Instance};

/// Up to this size, a whole list is cheap enough to build after every change.
const MAX_SMALL_INSTANCES: usize = 250;

/// The most values that [`Service::cached`] keeps. A limit is needed because clients choose the cache keys, for
/// example by asking for different tags.
const MAX_CACHED: usize = 8;

struct Cached {
    key: Box<[u8]>,
    value: Arc<dyn Any + Send + Sync>,
}

#[derive(Default)]
struct Cache(Mutex<VecDeque<Cached>>);

impl Cache {
    fn get<T: Any + Send + Sync>(&self, key: &[u8], build: impl FnOnce() -> T) -> Arc<T> {
        let matching =
            |entry: &Cached| if *entry.key == *key { Arc::clone(&entry.value).downcast::<T>().ok() } else { None };
        if let Some(value) = lock(&self.0).iter().find_map(matching) {
            return value;
        }

        // Built without the lock, so two threads may both build it.
        let value = Arc::new(build());
        let mut cache = lock(&self.0);
        cache.truncate(MAX_CACHED - 1);
        cache.push_front(Cached { key: key.into(), value: value.clone() });
        value
    }
}

#[derive(Default)]
struct Counts {
    by_health: [u32; Health::ALL.len()],
    starting: u32,
}

/// A service with at least one instance. Each change replaces the snapshot.
pub struct Service {
    name: Box<str>,
    index: i64,
    pub(super) chunks: Chunks,
    /// The instances of all chunks, if there are several.
    joined: OnceLock<Box<[Arc<Instance>]>>,
    tags: OnceLock<Box<[Box<str>]>>,
    counts: OnceLock<Counts>,
    cache: Cache,
    /// The results of [`Self::shared_part`]. They have their own cache, so that they displace no other values.
    parts: Cache,
    /// Notified when the snapshot has left the catalog.
    pub(super) replaced: Notify,
}

impl Service {
    pub(crate) fn new(name: Box<str>, index: i64, instances: Vec<Arc<Instance>>) -> Self {
        Self::from_chunks(name, index, Chunks::from_vec(instances))
    }

    pub(super) fn from_chunks(name: Box<str>, index: i64, chunks: Chunks) -> Self {
        Self {
            name,
            index,
            chunks,
            joined: OnceLock::new(),
            tags: OnceLock::new(),
            counts: OnceLock::new(),
            cache: Cache::default(),
            parts: Cache::default(),
            replaced: Notify::new(),
        }
    }

    /// Joins `spellings`, services whose names differ only in case, into one snapshot with the given index. It takes
    /// the name of the first. Returns `None` if there are none.
    pub(super) fn merged(index: i64, spellings: &[Arc<Self>]) -> Option<Arc<Self>> {
        match spellings {
            [] => None,
            [only] if only.index == index => Some(Arc::clone(only)),
            [first, ..] => {
                let chunks = Chunks::concat(spellings.iter().map(|service| &service.chunks));
                Some(Arc::new(Self::from_chunks(first.name.clone(), index, chunks)))
            }
        }
    }

    /// Returns the snapshot with only the instances to `keep`, or `None` if there are none.
    #[must_use]
    pub fn filtered(self: Arc<Self>, keep: impl Fn(&Instance) -> bool) -> Option<Arc<Self>> {
        let kept: Vec<_> = self.chunks.iter().filter(|instance| keep(instance)).cloned().collect();
        if kept.len() == self.chunks.len() {
            return Some(self);
        }
        (!kept.is_empty()).then(|| Arc::new(Self::new(self.name.clone(), self.index, kept)))
    }

    /// Like [`Self::filtered`], but callers with the same `key` get the same snapshot of a large service, and so share
    /// the lists built from it. Equal keys must mean that `keep` selects the same instances.
    #[must_use]
    pub fn shared_part(
        self: Arc<Self>,
        key: impl FnOnce() -> Vec<u8>,
        keep: impl Fn(&Instance) -> bool,
    ) -> Option<Arc<Self>> {
        if !self.is_large() {
            return self.filtered(keep);
        }

        // The outer `None` stands for the whole snapshot, which would never be freed if it referred to itself.
        let build = || match Arc::clone(&self).filtered(keep) {
            Some(part) if Arc::ptr_eq(&part, &self) => None,
            part => Some(part),
        };
        let part = self.parts.get(&key(), build);
        Option::clone(&part).unwrap_or(Some(self))
    }

    /// Whether the service is large enough for its rapid changes to be merged.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.chunks.len() > MAX_SMALL_INSTANCES
    }

    /// The instances that `other`, another snapshot of this spelling, lacks or has in another state. They come with
    /// their unchanged neighbours.
    pub(crate) fn unshared_with<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Arc<Instance>> {
        self.chunks.unshared_with(&other.chunks)
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The revision of the last change, or the revision at which this member loaded the service.
    #[must_use]
    pub fn index(&self) -> i64 {
        self.index
    }

    /// The instances in any state, sorted by the spelling of the service and by [`Instance::suffix`].
    #[must_use]
    pub fn instances(&self) -> &[Arc<Instance>] {
        self.chunks.as_slice().unwrap_or_else(|| self.joined.get_or_init(|| self.chunks.iter().cloned().collect()))
    }

    /// The sorted tags of all instances.
    #[must_use]
    pub fn tags(&self) -> &[Box<str>] {
        self.tags.get_or_init(|| {
            let tags: BTreeSet<_> = self.chunks.iter().flat_map(|instance| &instance.tags).collect();
            tags.into_iter().cloned().collect()
        })
    }

    /// The number of instances in a state, without those that are [starting](Self::starting).
    #[must_use]
    pub fn count(&self, health: Health) -> u32 {
        self.counts().by_health[health as usize]
    }

    /// The number of supervised programs that are critical only because they are starting.
    #[must_use]
    pub fn starting(&self) -> u32 {
        self.counts().starting
    }

    fn counts(&self) -> &Counts {
        self.counts.get_or_init(|| {
            let mut counts = Counts::default();
            for instance in self.chunks.iter() {
                match (instance.health(), instance.absence) {
                    (Health::Critical, Some(Absence::Starting)) => counts.starting += 1,
                    (health, _) => counts.by_health[health as usize] += 1,
                }
            }
            counts
        })
    }

    /// Returns the cached value of type `T` for `key`, or builds it. Only the newest few values are kept.
    pub fn cached<T: Any + Send + Sync>(&self, key: &[u8], build: impl FnOnce(&Self) -> T) -> Arc<T> {
        self.cache.get(key, || build(self))
    }
}
