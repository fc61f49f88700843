//! Finds the locks and elections whose queue has a key that is no candidate, such as an instance of a service with the
//! same name. etcd's clients wait behind that key without a message.
//!
//! As in `locks`, the queues are found through the leases of their keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_registry::Host;
use conclave_state::{
    mvcc::{self, Browse, KeyInfo},
    session,
    state::{self, is_endpoint_record},
};
use conclave_storage::types::Revision;
use conclave_wire::conclave::admin::v1 as pb;

use super::{
    Allowance, Scope,
    leases::{self, MAX_EXAMINED_KEYS},
};

/// Applies separately to the locks with an instance and to the others, which may be no locks at all.
const MAX_LISTED_LOCKS: usize = 20;
/// About 100,000 leases with one key each.
const MAX_LEASE_PAGES: usize = 60;
/// The most keys that are read from all queues together.
const MAX_EXAMINED_QUEUE_KEYS: usize = 20 * MAX_EXAMINED_KEYS;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Candidate,
    Instance,
    Other,
}

pub(super) fn find(scope: &Scope) -> pb::BlockedLocks {
    let mut search = Search {
        scope,
        examined: BTreeSet::new(),
        allowance: Allowance { keys: MAX_EXAMINED_QUEUE_KEYS, bytes: 64 << 20 },
        found: pb::BlockedLocks::default(),
    };

    let mut from = None;
    for _ in 0..MAX_LEASE_PAGES {
        from = leases::walk(scope, from, |lease, _grant, keys| {
            let has_more_keys =
                keys.visit(lease, |key| session::lock_prefix(key, lease).into_iter().for_each(|at| search.examine(at)));
            search.found.incomplete |= has_more_keys;
            true
        });
        if from.is_none() {
            break;
        }
    }
    search.found.incomplete |= from.is_some();
    search.found
}

struct Search<'a> {
    scope: &'a Scope,
    /// The prefixes of the queues that were read.
    examined: BTreeSet<Bytes>,
    allowance: Allowance,
    found: pb::BlockedLocks,
}

impl Search<'_> {
    fn examine(&mut self, prefix: &[u8]) {
        if self.examined.contains(prefix) || !self.scope.readable.cover(prefix, &state::prefix_end(prefix)) {
            return;
        }
        if self.allowance.is_spent() {
            self.found.incomplete = true;
            return;
        }
        let prefix = Bytes::copy_from_slice(prefix);
        self.examined.insert(prefix.clone());

        let mut candidates = Vec::new();
        let mut oldest_other: Option<(Revision, Bytes)> = None;
        let mut has_instance = false;
        let mut queue_allowance = Allowance::of_keys(MAX_EXAMINED_KEYS);
        mvcc::browse(&self.scope.store.view, &self.scope.ranges(&prefix, &[]), &mut |info| {
            let role = role_of(&prefix, &info);
            has_instance |= role == Role::Instance;
            if role == Role::Candidate {
                candidates.push(info.create);
            } else if oldest_other.as_ref().is_none_or(|(created, _)| info.create < *created) {
                oldest_other = Some((info.create, Bytes::copy_from_slice(info.key)));
            }

            let bytes = info.key.len() + info.inline_value.map_or(0, <[u8]>::len);
            self.allowance.spend(1, bytes);
            queue_allowance.spend(1, bytes);
            if queue_allowance.is_spent() { Browse::Stop } else { Browse::Next }
        });
        self.found.incomplete |= queue_allowance.is_spent();

        let Some((created, key)) = oldest_other else { return };
        let behind = candidates.iter().filter(|candidate| **candidate > created).count() as u64;
        let ahead = candidates.len() as u64 - behind;
        // A holder may keep data below its name for a while. An instance stays, and will block the next candidate.
        if behind > 0 || (ahead > 0 && has_instance) {
            self.list(pb::BlockedLock { prefix, key, ahead, behind, has_instance });
        }
    }

    fn list(&mut self, lock: pb::BlockedLock) {
        let alike = self.found.locks.iter().filter(|listed| listed.has_instance == lock.has_instance);
        if alike.count() < MAX_LISTED_LOCKS {
            self.found.locks.push(lock);
        } else {
            self.found.incomplete = true;
        }
    }
}

/// An instance may be named after its lease too, so its value decides.
fn role_of(prefix: &[u8], info: &KeyInfo<'_>) -> Role {
    let value = info.inline_value.unwrap_or_default();
    // go-zero writes its address under its lease ID in decimal.
    let is_address = str::from_utf8(value).is_ok_and(|text| Host::parse_with_port(text).is_some());
    let is_go_zero_instance = is_address && info.key[prefix.len()..] == *info.lease.0.to_string().as_bytes();

    if is_endpoint_record(value) || is_go_zero_instance {
        Role::Instance
    } else if session::is_lock_key(prefix, info.key, info.lease) {
        Role::Candidate
    } else {
        Role::Other
    }
}
