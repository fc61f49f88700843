//! An immutable snapshot of one service.

use std::{
    any::Any,
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex, OnceLock},
};

use conclave_storage::sync::lock;
use tokio::sync::Notify;

use crate::{Health, Instance};

/// The most values that [`Service::cached`] keeps. A limit is needed because clients choose the cache keys, for
/// example by asking for different tags.
const MAX_CACHED: usize = 8;

struct Cached {
    key: Box<[u8]>,
    value: Arc<dyn Any + Send + Sync>,
}

/// A service with at least one instance. Each change replaces the snapshot.
pub struct Service {
    name: Box<str>,
    index: i64,
    instances: Box<[Arc<Instance>]>,
    tags: OnceLock<Box<[Box<str>]>>,
    counts: OnceLock<[u32; Health::ALL.len()]>,
    cache: Mutex<VecDeque<Cached>>,
    /// Notified when the snapshot has left the catalog.
    pub(super) replaced: Notify,
}

impl Service {
    pub(crate) fn new(name: Box<str>, index: i64, instances: Vec<Arc<Instance>>) -> Self {
        Self {
            name,
            index,
            instances: instances.into(),
            tags: OnceLock::new(),
            counts: OnceLock::new(),
            cache: Mutex::default(),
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
                let instances = spellings.iter().flat_map(|service| service.instances()).cloned().collect();
                Some(Arc::new(Self::new(first.name.clone(), index, instances)))
            }
        }
    }

    /// Returns the snapshot with only the instances to `keep`, or `None` if there are none.
    #[must_use]
    pub fn filtered(self: Arc<Self>, keep: impl Fn(&Instance) -> bool) -> Option<Arc<Self>> {
        let kept: Vec<_> = self.instances.iter().filter(|instance| keep(instance)).cloned().collect();
        if kept.len() == self.instances.len() {
            return Some(self);
        }
        (!kept.is_empty()).then(|| Arc::new(Self::new(self.name.clone(), self.index, kept)))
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
        &self.instances
    }

    /// The sorted tags of all instances.
    #[must_use]
    pub fn tags(&self) -> &[Box<str>] {
        self.tags.get_or_init(|| {
            let tags: BTreeSet<_> = self.instances.iter().flat_map(|instance| &instance.tags).collect();
            tags.into_iter().cloned().collect()
        })
    }

    /// The number of instances in a state.
    #[must_use]
    pub fn count(&self, health: Health) -> u32 {
        let counts = self.counts.get_or_init(|| {
            let mut counts = [0; Health::ALL.len()];
            self.instances.iter().for_each(|instance| counts[instance.health() as usize] += 1);
            counts
        });
        counts[health as usize]
    }

    /// Returns the cached value of type `T` for `key`, or builds it. Only the newest few values are kept.
    pub fn cached<T: Any + Send + Sync>(&self, key: &[u8], build: impl FnOnce(&Self) -> T) -> Arc<T> {
        let matching =
            |entry: &Cached| if *entry.key == *key { Arc::clone(&entry.value).downcast::<T>().ok() } else { None };
        if let Some(value) = lock(&self.cache).iter().find_map(matching) {
            return value;
        }

        // Built without the lock, so two threads may both build it.
        let value = Arc::new(build(self));
        let mut cache = lock(&self.cache);
        cache.truncate(MAX_CACHED - 1);
        cache.push_front(Cached { key: key.into(), value: value.clone() });
        value
    }
}
