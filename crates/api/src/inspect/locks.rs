//! Inspect.ListLocks: lists locks with their holders and waiters, for the web console.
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
const MAX_LOCKS_PER_LEASE: usize = 200;
const MAX_QUEUE_ENTRIES: usize = 50;

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListLocksRequest = codec::decode(message)?;
    let scope = Scope::of(api, &metadata).await?;
    let mut page = api.readers.run(move || page(&scope, &request)).await?;

    let entries = page.locks.iter_mut().flat_map(|lock| &mut lock.queue);
    let queued = entries.filter_map(|entry| Some((entry.key.as_ref()?.lease, &mut entry.remaining_ms)));
    let sessions = page.consul_locks.iter_mut().filter(|lock| lock.lease != 0);
    leases::fill_remaining(api, queued.chain(sessions.map(|lock| (lock.lease, &mut lock.remaining_ms)))).await;
    lock_clients::fill(api, &mut page.locks).await;
    Ok(codec::encode(&page))
}

/// Returns the one lock that `request.prefix` names, with its queue. Without a prefix, returns a page of all locks.
fn page(scope: &Scope, request: &pb::ListLocksRequest) -> pb::ListLocksResponse {
    // The caller must be allowed to read the whole queue. If its oldest key were hidden, a waiter would be shown as the
    // holder.
    let is_readable = |prefix: &[u8]| scope.readable.cover(prefix, &state::prefix_end(prefix));
    // This allowance covers the reading of queues. `leases::walk` has a separate one for the keys of the leases.
    let mut queue_allowance = Allowance::of_keys(2 * MAX_EXAMINED_KEYS);
    if !request.prefix.is_empty() {
        let lock = is_readable(&request.prefix)
            .then(|| read_queue(scope, &request.prefix, MAX_QUEUE_ENTRIES, &mut queue_allowance));
        return pb::ListLocksResponse {
            header: scope.header,
            locks: Vec::from_iter(lock.filter(|lock| lock.length > 0)),
            ..Default::default()
        };
    }

    // Without a prefix, find locks through the keys of each lease, and list only the first entry of each queue.
    let mut locks = BTreeMap::<Bytes, _>::new();
    let mut page_bytes = 0;
    let next_cursor = leases::walk(scope, request.from, |id, _, lease_allowance| {
        let lease_suffix = format!("/{:x}", id.0);
        let mut prefixes = BTreeSet::new();
        leases::visit_keys(scope, id, lease_allowance, |key| {
            // The next page cannot resume within a lease, so the page may grow to twice its usual size to finish this
            // lease. Beyond these limits, the lease's other keys are skipped.
            if prefixes.len() >= MAX_LOCKS_PER_LEASE || page_bytes >= 2 * PAGE_BYTES {
                return;
            }
            let Some(prefix) = lock_prefix(key, lease_suffix.as_bytes()) else { return };
            if locks.contains_key(prefix) || !is_readable(prefix) {
                return;
            }

            let is_new = prefixes.insert(Bytes::copy_from_slice(prefix));
            if is_new {
                page_bytes += prefix.len() + key.len();
            }
        });
        locks
            .extend(prefixes.iter().map(|prefix| (prefix.clone(), read_queue(scope, prefix, 1, &mut queue_allowance))));

        // The walk continues with the next lease only while the page has room.
        locks.len() < PAGE_LOCKS && page_bytes < PAGE_BYTES && !queue_allowance.is_spent()
    });

    let (consul_locks, consul_next) = consul_locks::page(scope, &request.consul_from);
    pb::ListLocksResponse {
        header: scope.header,
        locks: locks.into_values().collect(),
        next: next_cursor,
        consul_locks,
        consul_next,
    }
}

/// Returns `NAME/` if the key is `NAME/LEASE`, as etcd's clients write it, or `NAME/LEASE/POSITION[/shared]`.
/// `lease_suffix` is `/LEASE`, with the ID in hexadecimal.
fn lock_prefix<'a>(key: &'a [u8], lease_suffix: &[u8]) -> Option<&'a [u8]> {
    if let Some(prefix) = session::queue_prefix(key) {
        // The prefix and the lease suffix share a slash.
        let after_name = &key[prefix.len() - 1..];
        if after_name.strip_prefix(lease_suffix).is_some_and(|position| position.starts_with(b"/")) {
            return Some(prefix);
        }
    }

    let name = key.strip_suffix(lease_suffix)?;
    Some(&key[..=name.len()])
}

/// Reads the keys below `prefix`, and lists the oldest `max_entries`. If the allowance runs out, the result is marked
/// as truncated and lists none.
fn read_queue(scope: &Scope, prefix: &Bytes, max_entries: usize, allowance: &mut Allowance) -> pb::LockEntry {
    let mut keys = Vec::new();
    let mut truncated = false;
    mvcc::browse(&scope.store.view, &scope.ranges(prefix, &[]), &mut |info| {
        truncated = allowance.is_spent();
        allowance.spend(1, info.key.len() + info.value_bytes);
        keys.push(keys::entry(info));
        if truncated { Browse::Stop } else { Browse::Next }
    });
    let mut lock = pb::LockEntry { prefix: prefix.clone(), length: keys.len() as u64, truncated, ..Default::default() };
    if truncated {
        // The oldest key, which holds the lock, may be among those that were not read.
        return lock;
    }

    keys.sort_by_key(|key| key.create_revision);
    // The holders are the shared entries at the front, or else the first entry alone.
    lock.holders = keys.iter().take_while(|entry| session::is_shared(&entry.key)).count().max(1) as u64;
    let mut bytes = 0;
    for key in keys.into_iter().take(max_entries) {
        bytes += key.key.len();
        let shared = session::is_shared(&key.key);
        lock.queue.push(pb::QueueEntry { key: Some(keys::with_preview(scope, key)), shared, ..Default::default() });
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    lock
}
