//! Keeps recent replies about single services, so that a change is encoded once for all of its watchers.
//!
//! The catalog replaces a service's `Arc` on every change. A cached reply is therefore current exactly if it was made
//! from the `Arc` that the query has found, and nothing needs to be invalidated.
//!
//! Each reply that is being sent holds a *charge*: a reservation from the member's memory budget, released on drop.

use std::{
    cell::{Cell, RefCell},
    sync::{Arc, Weak},
};

use bytes::Bytes;
use conclave_api::JsonReply;
use conclave_registry::Service;
use conclave_state::memory::{Budget, Charge, Exhausted, Pool, attach};
use quick_cache::{Weighter, unsync::Cache};

use crate::{
    listing::{Criteria, ServiceView},
    reply_filter::ReplyFilter,
};

const CAPACITY_BYTES: u64 = 16 << 20;
/// Fewer entries than this are not searched for outdated ones.
const MIN_SWEPT_ENTRIES: usize = 64;

/// An allowance for an entry's service name and bookkeeping.
const OVERHEAD_BYTES: usize = 512;

#[derive(PartialEq, Eq, Hash)]
struct Key {
    service: String,
    view: ServiceView,
    criteria: Criteria,
}

struct Entry {
    /// The snapshot that `body` describes.
    snapshot: Weak<Service>,
    body: Bytes,
    /// The body's reservation in the memory budget. The responses that are being sent own it together, and the last one
    /// frees it. An idle entry thus reserves nothing, so the cache cannot crowd out other replies.
    charge: RefCell<Weak<Charge>>,
}

#[derive(Clone)]
struct BySize;

impl Weighter<Key, Entry> for BySize {
    fn weight(&self, key: &Key, entry: &Entry) -> u64 {
        let tags: usize =
            key.criteria.tags.iter().chain(&key.criteria.node_meta).map(|tag| size_of::<String>() + tag.len()).sum();
        (OVERHEAD_BYTES + tags + entry.body.len()) as u64
    }
}

pub(crate) struct ReplyCache {
    entries: RefCell<Cache<Key, Entry, BySize>>,
    /// Outdated entries are removed at this length: twice the length after the previous removal. Otherwise the replies
    /// about services that are gone would fill the cache.
    sweep_at: Cell<usize>,
    memory: Budget,
}

impl ReplyCache {
    pub(crate) fn new(memory: Budget) -> Self {
        let entries = Cache::with_weighter(CAPACITY_BYTES, BySize).into();
        Self { entries, sweep_at: MIN_SWEPT_ENTRIES.into(), memory }
    }

    #[cfg(test)]
    pub(crate) fn entry_count(&self) -> usize {
        self.entries.borrow().len()
    }

    /// Returns the reply, charged to the memory budget until it is dropped.
    pub(crate) fn get(
        &self,
        service: &Arc<Service>,
        view: ServiceView,
        criteria: &Criteria,
        datacenter: &str,
    ) -> Result<Bytes, Exhausted> {
        let key = Key { service: service.name().to_owned(), view, criteria: criteria.clone() };
        let mut entries = self.entries.borrow_mut();
        let snapshot = Arc::downgrade(service);
        if let Some(entry) = entries.get(&key).filter(|entry| entry.snapshot.ptr_eq(&snapshot)) {
            let shared = entry.charge.borrow().upgrade();
            let charge = match shared {
                Some(charge) => charge,
                None => Arc::new(self.memory.charge(Pool::Replies, entry.body.len())?),
            };
            entry.charge.replace(Arc::downgrade(&charge));
            return Ok(attach(entry.body.clone(), charge));
        }

        if entries.len() >= self.sweep_at.get() {
            entries.retain(|_, entry| entry.snapshot.strong_count() > 0);
            self.sweep_at.set(MIN_SWEPT_ENTRIES.max(2 * entries.len()));
        }

        let (body, charge) = JsonReply::build(&self.memory, |out| {
            view.write(out, service, criteria, &ReplyFilter::default(), datacenter)
        })?;
        let charge = Arc::new(charge);
        entries.insert(key, Entry { snapshot, body: body.clone(), charge: Arc::downgrade(&charge).into() });
        Ok(attach(body, charge))
    }
}
