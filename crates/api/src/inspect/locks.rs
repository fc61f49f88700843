//! Inspect.ListLocks: lists locks with their holders and waiters, for the web console and `conclavectl`.
//!
//! The store has no table of locks. A lock is a prefix `NAME/`, below which each holder or waiter has a key that is
//! named after its own lease. These keys, oldest first, are the lock's *queue*. So the handler walks the leases,
//! recognizes such keys by their names, and reads the queue of each prefix. It then asks the leader for the leases'
//! remaining times, and all members for the clients behind the keys.
//!
//! A [`Scope`] is a view of the store with the caller's read permissions. An [`Allowance`] limits the keys and bytes
//! that one call examines.
//!
//! Locks taken through Consul's API are stored differently. `consul_locks` lists them, with a page cursor of its own.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_state::{
    mvcc::{self, Browse},
    session, state,
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::conclave::admin::v1 as pb;

use super::{
    Allowance, PAGE_BYTES, Scope, consul_locks, keys,
    leases::{self, MAX_EXAMINED_KEYS, PageKeys},
    lock_clients::{self, LockKeyId, LockQuery},
};
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

/// A page that has this many locks takes no further lease. It can end only between leases, because its cursor is a
/// lease ID, so the last lease may bring it above this number.
const PAGE_LOCKS: usize = 50;
/// A page takes no further lease at [`PAGE_BYTES`], but may grow to this size to finish its last lease.
const MAX_PAGE_BYTES: usize = 2 * PAGE_BYTES;
/// The most locks that one lease adds to a page.
const MAX_LOCKS_PER_LEASE: usize = 200;
/// The most keys that one call reads from queues. `leases::walk` has a separate allowance for the keys of the leases.
const MAX_EXAMINED_QUEUE_KEYS: usize = 2 * MAX_EXAMINED_KEYS;
/// The most holders and waiters that are listed when the request names one lock.
pub(super) const MAX_QUEUE_ENTRIES: usize = 50;
/// The most keys whose clients one call asks the members for.
const MAX_ASKED_KEYS: usize = 1_024;

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListLocksRequest = codec::decode(message)?;
    let scope = Scope::of(api, &metadata).await?;
    let (mut page, queues) = api.readers.run(move || read(&scope, &request)).await?;

    let clients = lock_clients::ask_members(api, LockQuery::Find, &keys_to_ask_for(&queues)).await;
    page.locks = queues.into_iter().map(|queue| queue.with_clients(&clients)).collect();

    let entries = page.locks.iter_mut().flat_map(|lock| &mut lock.queue);
    let queue_leases = entries.filter_map(|entry| Some((entry.key.as_ref()?.lease, &mut entry.remaining_ms)));
    let consul_leases =
        page.consul_locks.iter_mut().filter(|lock| lock.lease != 0).map(|lock| (lock.lease, &mut lock.remaining_ms));
    leases::fill_remaining(api, queue_leases.chain(consul_leases)).await;
    Ok(codec::encode(&page))
}

/// Returns whether the caller may read a lock's whole queue. Part of it is not enough: if the oldest key were hidden, a
/// waiter would be shown as the holder.
fn may_read_queue(scope: &Scope, prefix: &[u8]) -> bool {
    scope.readable.cover(prefix, &state::prefix_end(prefix))
}

/// Returns the response without its `locks`, and the queues from which those are made.
fn read(scope: &Scope, request: &pb::ListLocksRequest) -> (pb::ListLocksResponse, Vec<Queue>) {
    let (consul_locks, consul_next) = consul_locks::page(scope, &request.prefix, &request.consul_from);
    let response = pb::ListLocksResponse { header: scope.header, consul_locks, consul_next, ..Default::default() };
    if !request.prefix.is_empty() {
        return (response, Vec::from_iter(one_lock(scope, &request.prefix)));
    }

    let mut page = Page {
        locks: BTreeMap::new(),
        cut_leases: Vec::new(),
        bytes: 0,
        queue_allowance: Allowance::of_keys(MAX_EXAMINED_QUEUE_KEYS),
    };
    let next = leases::walk(scope, request.from, |lease, _grant, keys| {
        page.add_locks_of(scope, lease, keys);
        page.has_room_for_another_lease()
    });
    (pb::ListLocksResponse { next, cut_leases: page.cut_leases, ..response }, page.locks.into_values().collect())
}

/// Reads the lock at `prefix`, unless its queue is empty or the caller may not read it.
fn one_lock(scope: &Scope, prefix: &Bytes) -> Option<Queue> {
    let mut allowance = Allowance::of_keys(MAX_EXAMINED_QUEUE_KEYS);
    let queue = may_read_queue(scope, prefix).then(|| read_queue(scope, prefix, MAX_QUEUE_ENTRIES, &mut allowance));
    queue.filter(|queue| queue.lock.length > 0)
}

/// A lock as far as its keys tell.
struct Queue {
    lock: pb::LockEntry,
    /// All keys, oldest first.
    keys: Vec<LockKeyId>,
    /// How many keys at the front could belong to a semaphore. They look the same as those of a mutex.
    semaphore_keys: usize,
}

impl Queue {
    /// Adds the clients, and what they tell about the holders of a semaphore.
    fn with_clients(self, clients: &BTreeMap<LockKeyId, pb::LockClient>) -> pb::LockEntry {
        let Self { mut lock, keys, semaphore_keys } = self;
        for (entry, key) in lock.queue.iter_mut().zip(&keys) {
            entry.client = clients.get(key).cloned();
        }

        // Permits are granted in order, so every key before a holder holds, and every key after a waiter waits.
        let reports: Vec<_> = keys[..semaphore_keys].iter().map(|key| Some(clients.get(key)?.holds)).collect();
        let holders = reports.iter().rposition(|holds| *holds == Some(true)).map_or(1, |last| last + 1);
        lock.holders = lock.holders.max(holders as u64).min(keys.len() as u64);
        lock.undecided = reports.iter().skip(holders).take_while(|holds| holds.is_none()).count() as u64;
        lock
    }
}

/// Selects the keys that are listed or may hold a permit. The front of every queue comes before the rest of any.
fn keys_to_ask_for(queues: &[Queue]) -> Vec<LockKeyId> {
    let mut wanted = Vec::new();
    for queue in queues {
        wanted.extend(queue.keys.iter().take(queue.semaphore_keys.max(queue.lock.queue.len())).enumerate());
    }
    wanted.sort_by_key(|(position, _)| *position);
    wanted.into_iter().take(MAX_ASKED_KEYS).map(|(_, key)| *key).collect()
}

/// The locks that a walk over the leases has found so far.
struct Page {
    /// By prefix.
    locks: BTreeMap<Bytes, Queue>,
    cut_leases: Vec<i64>,
    /// An estimate of the page's size: the prefix and one key of each lock.
    bytes: usize,
    queue_allowance: Allowance,
}

impl Page {
    fn has_room_for_another_lease(&self) -> bool {
        self.locks.len() < PAGE_LOCKS && self.bytes < PAGE_BYTES && !self.queue_allowance.is_spent()
    }

    /// Adds the locks that `lease` holds or waits for. Those beyond [`MAX_LOCKS_PER_LEASE`] or [`MAX_PAGE_BYTES`] are
    /// skipped, because the next page cannot resume within a lease. The lease is then reported as cut.
    fn add_locks_of(&mut self, scope: &Scope, lease: LeaseId, keys: &mut PageKeys<'_>) {
        let mut new_prefixes = BTreeSet::<Bytes>::new();
        let mut has_skipped_locks = false;
        let mut is_readable = true;
        let has_more_keys = keys.visit(lease, |key| {
            is_readable &= scope.readable.reach(key).is_some();
            let Some(prefix) = session::lock_prefix(key, lease) else { return };
            // A lease can have several keys in one queue.
            if self.locks.contains_key(prefix) || new_prefixes.contains(prefix) || !may_read_queue(scope, prefix) {
                return;
            }

            if new_prefixes.len() >= MAX_LOCKS_PER_LEASE || self.bytes >= MAX_PAGE_BYTES {
                has_skipped_locks = true;
            } else {
                new_prefixes.insert(Bytes::copy_from_slice(prefix));
                self.bytes += prefix.len() + key.len();
            }
        });
        // The ID of a lease is shown only to callers that may read its keys, or a lock whose key contains the ID.
        if has_skipped_locks || (has_more_keys && (is_readable || !new_prefixes.is_empty())) {
            self.cut_leases.push(lease.0);
        }

        for prefix in new_prefixes {
            let lock = read_queue(scope, &prefix, /* max_entries */ 1, &mut self.queue_allowance);
            self.locks.insert(prefix, lock);
        }
    }
}

/// Reads the keys below `prefix`, and lists the oldest `max_entries`, or fewer if their names fill [`PAGE_BYTES`]. If
/// the allowance runs out, the result is marked as truncated and lists none.
fn read_queue(scope: &Scope, prefix: &Bytes, max_entries: usize, allowance: &mut Allowance) -> Queue {
    let mut entries = Vec::new();
    let mut truncated = false;
    mvcc::browse(&scope.store.view, &scope.ranges(prefix, &[]), &mut |info| {
        truncated = allowance.is_spent();
        allowance.spend(1, info.key.len() + info.value_bytes);
        entries.push(keys::entry(info));
        if truncated { Browse::Stop } else { Browse::Next }
    });
    let mut lock =
        pb::LockEntry { prefix: prefix.clone(), length: entries.len() as u64, truncated, ..Default::default() };
    if truncated {
        // The oldest key, which holds the lock, may be among those that were not read.
        return Queue { lock, keys: Vec::new(), semaphore_keys: 0 };
    }

    entries.sort_by_key(|entry| entry.create_revision);
    // The holders are the shared entries at the front, or else the first entry alone.
    lock.holders = entries.iter().take_while(|entry| session::is_shared(&entry.key)).count().max(1) as u64;
    let ids = entries.iter().map(|entry| (LeaseId(entry.lease), Revision(entry.create_revision))).collect();
    let may_be_permit = |key: &[u8]| session::queue_prefix(key) == Some(&prefix[..]) && !session::is_shared(key);
    let semaphore_keys = entries.iter().take_while(|entry| may_be_permit(&entry.key)).count();

    let mut listed_bytes = 0;
    for entry in entries.into_iter().take(max_entries) {
        listed_bytes += entry.key.len();
        let shared = session::is_shared(&entry.key);
        lock.queue.push(pb::QueueEntry { key: Some(keys::with_preview(scope, entry)), shared, ..Default::default() });
        if listed_bytes >= PAGE_BYTES {
            break;
        }
    }
    Queue { lock, keys: ids, semaphore_keys }
}
