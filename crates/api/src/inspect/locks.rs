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
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::admin::v1 as pb;

use super::{
    Allowance, PAGE_BYTES, Scope, consul_locks, keys,
    leases::{self, MAX_EXAMINED_KEYS},
    lock_clients,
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
const MAX_QUEUE_ENTRIES: usize = 50;

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListLocksRequest = codec::decode(message)?;
    let scope = Scope::of(api, &metadata).await?;
    let read = move || {
        if request.prefix.is_empty() { page_of_locks(&scope, &request) } else { one_lock(&scope, &request.prefix) }
    };
    let mut page = api.readers.run(read).await?;

    let entries = page.locks.iter_mut().flat_map(|lock| &mut lock.queue);
    let queue_leases = entries.filter_map(|entry| Some((entry.key.as_ref()?.lease, &mut entry.remaining_ms)));
    let consul_leases =
        page.consul_locks.iter_mut().filter(|lock| lock.lease != 0).map(|lock| (lock.lease, &mut lock.remaining_ms));
    leases::fill_remaining(api, queue_leases.chain(consul_leases)).await;
    lock_clients::fill(api, &mut page.locks).await;
    Ok(codec::encode(&page))
}

/// Returns whether the caller may read a lock's whole queue. Part of it is not enough: if the oldest key were hidden, a
/// waiter would be shown as the holder.
fn may_read_queue(scope: &Scope, prefix: &[u8]) -> bool {
    scope.readable.cover(prefix, &state::prefix_end(prefix))
}

/// Lists the lock at `prefix` with its queue, unless the queue is empty or the caller may not read it.
fn one_lock(scope: &Scope, prefix: &Bytes) -> pb::ListLocksResponse {
    let mut response = pb::ListLocksResponse { header: scope.header, ..Default::default() };
    if may_read_queue(scope, prefix) {
        let lock = read_queue(scope, prefix, MAX_QUEUE_ENTRIES, &mut Allowance::of_keys(MAX_EXAMINED_QUEUE_KEYS));
        if lock.length > 0 {
            response.locks.push(lock);
        }
    }
    response
}

/// Lists the locks from the request's cursors on, each with only the first entry of its queue.
fn page_of_locks(scope: &Scope, request: &pb::ListLocksRequest) -> pb::ListLocksResponse {
    let mut page =
        Page { locks: BTreeMap::new(), bytes: 0, queue_allowance: Allowance::of_keys(MAX_EXAMINED_QUEUE_KEYS) };
    let next_cursor = leases::walk(scope, request.from, |lease, _grant, walk_allowance| {
        page.add_locks_of(scope, lease, walk_allowance);
        page.has_room_for_another_lease()
    });

    let (consul_locks, consul_next) = consul_locks::page(scope, &request.consul_from);
    pb::ListLocksResponse {
        header: scope.header,
        locks: page.locks.into_values().collect(),
        next: next_cursor,
        consul_locks,
        consul_next,
    }
}

/// The locks that a walk over the leases has found so far.
struct Page {
    /// By prefix.
    locks: BTreeMap<Bytes, pb::LockEntry>,
    /// An estimate of the page's size: the prefix and one key of each lock.
    bytes: usize,
    queue_allowance: Allowance,
}

impl Page {
    fn has_room_for_another_lease(&self) -> bool {
        self.locks.len() < PAGE_LOCKS && self.bytes < PAGE_BYTES && !self.queue_allowance.is_spent()
    }

    /// Adds the locks that `lease` holds or waits for. Those beyond [`MAX_LOCKS_PER_LEASE`] or [`MAX_PAGE_BYTES`] are
    /// skipped, because the next page cannot resume within a lease.
    fn add_locks_of(&mut self, scope: &Scope, lease: LeaseId, walk_allowance: &mut Allowance) {
        let lease_suffix = format!("/{:x}", lease.0);
        let mut new_prefixes = BTreeSet::new();
        leases::visit_keys(scope, lease, walk_allowance, |key| {
            if new_prefixes.len() >= MAX_LOCKS_PER_LEASE || self.bytes >= MAX_PAGE_BYTES {
                return;
            }
            let Some(prefix) = lock_prefix(key, lease_suffix.as_bytes()) else { return };
            if self.locks.contains_key(prefix) || !may_read_queue(scope, prefix) {
                return;
            }

            // A lease can have several keys in one queue.
            let is_new = new_prefixes.insert(Bytes::copy_from_slice(prefix));
            if is_new {
                self.bytes += prefix.len() + key.len();
            }
        });

        for prefix in new_prefixes {
            let lock = read_queue(scope, &prefix, /* max_entries */ 1, &mut self.queue_allowance);
            self.locks.insert(prefix, lock);
        }
    }
}

/// Returns `NAME/` if the key is `NAME/LEASE`, as etcd's clients write it, or `NAME/LEASE/POSITION[/shared]`, as
/// Conclave's sessions do. `lease_suffix` is `/LEASE`, with the ID in hexadecimal.
fn lock_prefix<'a>(key: &'a [u8], lease_suffix: &[u8]) -> Option<&'a [u8]> {
    if let Some(prefix) = session::queue_prefix(key) {
        // The prefix and the lease suffix share a slash.
        let after_name = &key[prefix.len() - 1..];
        if after_name.strip_prefix(lease_suffix).is_some_and(|position| position.starts_with(b"/")) {
            return Some(prefix);
        }
    }

    let name = key.strip_suffix(lease_suffix)?;
    let name_with_slash = &key[..=name.len()];
    Some(name_with_slash)
}

/// Reads the keys below `prefix`, and lists the oldest `max_entries`, or fewer if their names fill [`PAGE_BYTES`]. If
/// the allowance runs out, the result is marked as truncated and lists none.
fn read_queue(scope: &Scope, prefix: &Bytes, max_entries: usize, allowance: &mut Allowance) -> pb::LockEntry {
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
        return lock;
    }

    entries.sort_by_key(|entry| entry.create_revision);
    // The holders are the shared entries at the front, or else the first entry alone.
    lock.holders = entries.iter().take_while(|entry| session::is_shared(&entry.key)).count().max(1) as u64;

    let mut listed_bytes = 0;
    for entry in entries.into_iter().take(max_entries) {
        listed_bytes += entry.key.len();
        let shared = session::is_shared(&entry.key);
        lock.queue.push(pb::QueueEntry { key: Some(keys::with_preview(scope, entry)), shared, ..Default::default() });
        if listed_bytes >= PAGE_BYTES {
            break;
        }
    }
    lock
}
