//! The keys that `--finish` writes after its copy, because key order would be wrong for them.
//!
//! - A lock or election belongs to its key with the lowest create revision. Copying in key order would pass it to a
//!   waiter, and keys that share a transaction would all hold it. Leased keys are therefore created in the source's
//!   order.
//! - [`DEPENDENT`] keys are valid only if other keys exist first. The destination would ignore the flags and holder of a
//!   newer Consul key, and fail a check whose heartbeat key is missing. It would also end a Consul session whose lease
//!   or check is missing, which can delete the session's keys.
//!
//! Both kinds are *held back*: they are absent from the destination during the copy. A third kind is copied as usual,
//! and only written again ([`Deferred::rewrite`]).

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_client::Error;
use conclave_wire::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::{
    destination::{Changes, Destination, Put},
    leases::Leases,
};
use crate::print::Progress;

/// The flags and the holder of the Consul key `/consul/kv/NAME` are at these prefixes, followed by `NAME`.
pub(super) const CONSUL_META: &[u8] = b"/consul/~state/meta/";
pub(super) const CONSUL_HOLDERS: &[u8] = b"/consul/~state/holders/";
const REGISTRATIONS: &[u8] = b"conclave/registry/";
const NODES: &[u8] = b"conclave/registry/_nodes/";
const CONSUL_SESSIONS: &[u8] = b"/consul/~state/sessions/";
/// Prefixes in the order in which their keys are written (`docs/internals/disk-format.md`). A key belongs to the first
/// match.
pub(super) const DEPENDENT: [&[u8]; 5] = [CONSUL_META, CONSUL_HOLDERS, NODES, REGISTRATIONS, CONSUL_SESSIONS];

/// Keys by the source revision that orders them.
type ByRevision = BTreeMap<i64, Vec<(Bytes, Put)>>;

#[derive(Default)]
pub(super) struct Deferred {
    /// Keys whose revisions clients compare.
    ordered: ByRevision,
    /// The keys under each prefix of [`DEPENDENT`].
    dependent: [ByRevision; DEPENDENT.len()],
    /// The registrations that have alias checks. `dependent` holds their stand-ins ([`with_frozen_aliases`]).
    with_aliases: Vec<(Bytes, Put)>,
    bytes: usize,
}

fn dependent_index(key: &[u8]) -> Option<usize> {
    DEPENDENT.iter().position(|prefix| key.starts_with(prefix))
}

/// Returns a stand-in for a registration, whose alias checks keep their status. Returns `None` if it has none.
///
/// An alias check fails while its target is missing. Aliases can form cycles, so no order of writes avoids that. The
/// stand-in has `reported` checks instead, which the server does not run, until all registrations exist.
fn with_frozen_aliases(registration: &[u8]) -> Option<Bytes> {
    let mut registration: Value = serde_json::from_slice(registration).ok()?;
    let checks = registration.pointer_mut("/v1/checks")?.as_array_mut()?;
    let mut has_alias = false;
    for kind in checks.iter_mut().filter_map(|check| check.get_mut("kind")) {
        if kind.get("alias").is_some() {
            *kind = json!({ "reported": { "definition": "" } });
            has_alias = true;
        }
    }
    has_alias.then(|| registration.to_string().into())
}

/// Omits the keys whose lease has ended at the source.
fn live_changes(keys: Vec<(Bytes, Put)>, leases: &Leases) -> Changes {
    let live = keys.into_iter().filter(|(_, put)| put.lease == 0 || leases.contains(put.lease));
    live.map(|(key, put)| (key, Some(put))).collect()
}

impl Deferred {
    /// Whether the last copy omits this key, which is named as at the destination.
    pub(super) fn holds_back(kv: &KeyValue) -> bool {
        kv.lease != 0 || dependent_index(&kv.key).is_some()
    }

    /// Adds a key for which [`Self::holds_back`] is true.
    pub(super) fn create(&mut self, kv: &KeyValue) {
        self.add(kv, kv.create_revision);
    }

    /// Adds a key that is copied like any other, but then needs a new revision.
    pub(super) fn rewrite(&mut self, kv: &KeyValue) {
        self.add(kv, kv.mod_revision);
    }

    fn add(&mut self, kv: &KeyValue, revision: i64) {
        // A clone would keep the whole page in memory.
        let mut value = Bytes::copy_from_slice(&kv.value);
        self.bytes += kv.key.len() + value.len();
        if kv.key.starts_with(REGISTRATIONS)
            && let Some(stand_in) = with_frozen_aliases(&value)
        {
            self.with_aliases.push((kv.key.clone(), Put { value, lease: kv.lease }));
            self.bytes += stand_in.len();
            value = stand_in;
        }

        let keys = match dependent_index(&kv.key) {
            Some(index) => &mut self.dependent[index],
            None => &mut self.ordered,
        };
        keys.entry(revision).or_default().push((kv.key.clone(), Put { value, lease: kv.lease }));
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Writes the keys, oldest first within each kind.
    pub(super) async fn write(mut self, destination: &mut Destination, leases: &Leases) -> Result<(), Error> {
        // These keys share a transaction only if they did at the source.
        let mut progress = Progress::new();
        while let Some((_, keys)) = self.ordered.pop_first() {
            destination.write(live_changes(keys, leases), destination.revision()).await?;
            progress.report(|| format!("{} ordered writes to go", self.ordered.len()));
        }
        progress.end();

        let dependent = self.dependent.into_iter().flat_map(ByRevision::into_values).chain([self.with_aliases]);
        destination.write_in_order(dependent.map(|keys| live_changes(keys, leases))).await
    }
}
