//! Lists the keys that an entry ends, for the timeline of locks and instances. The state never depends on this list.
//!
//! A key *ends* when it is deleted or moved off its lease. Only these keys are listed:
//!
//! - leased keys, and the endpoint records of services,
//! - keys below the [`TrackedPrefixes`], which also end when they get another value,
//! - all keys that an entry deletes for a reason that its note states.

use std::sync::Arc;

use bytes::Bytes;
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{conclave::raft::v1::Note, mvccpb::KeyValue};

use crate::mvcc::LARGE_VALUE_BYTES;

/// The client libraries ignore longer endpoint records too.
const MAX_RECORD_BYTES: usize = 64 << 10;
/// Limits the memory of the lists that one call to `State::apply` returns.
const MAX_CALL_BYTES: usize = 4 << 20;
/// A tracked key's value is an ID. A longer one is left out.
const MAX_VALUE_BYTES: usize = 128;

/// The prefixes of keys whose value names their holder, as in Consul's locks.
pub type TrackedPrefixes = Arc<[Bytes]>;

/// The last version of a key that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedKey {
    pub key: Bytes,
    /// Empty unless the key is below one of the [`TrackedPrefixes`].
    pub value: Bytes,
    pub lease: LeaseId,
    pub created: Revision,
    pub modified: Revision,
    /// The key still exists, with another lease or holder.
    pub is_replaced: bool,
    /// Its value was an endpoint record of less than [`LARGE_VALUE_BYTES`]. A deletion does not read a larger one.
    pub is_endpoint: bool,
}

/// The keys that one entry ended.
#[derive(Clone, Debug, Default)]
pub struct Endings {
    pub keys: Vec<EndedKey>,
    /// Keys are missing: they were too many, or were deleted before a crash.
    pub is_incomplete: bool,
}

/// A cheap test that rejects most values that are not the endpoint record of a service's instance.
#[must_use]
pub fn is_endpoint_record(value: &[u8]) -> bool {
    value.len() <= MAX_RECORD_BYTES
        && value.trim_ascii_start().starts_with(b"{")
        && str::from_utf8(value).is_ok_and(|text| text.contains("\"Addr\""))
}

/// A member reads a large value only if a client needs it, so the answer must not depend on one.
fn is_small_endpoint(kv: &KeyValue) -> bool {
    kv.value.len() < LARGE_VALUE_BYTES && is_endpoint_record(&kv.value)
}

impl EndedKey {
    /// Returns the memory that this takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.value.len()
    }
}

/// Fills the list of one entry after another.
#[derive(Default)]
pub(super) struct Collector {
    /// `None` if no keys are listed.
    tracked_prefixes: Option<TrackedPrefixes>,
    /// The memory of all lists so far.
    bytes: usize,
    entry_has_reason: bool,
    endings: Endings,
}

impl Collector {
    pub(super) fn new(tracked_prefixes: Option<TrackedPrefixes>) -> Self {
        Self { tracked_prefixes, ..Self::default() }
    }

    pub(super) fn begin_entry(&mut self, note: Option<&Note>, is_resumed: bool) {
        self.entry_has_reason = note.is_some_and(|note| note.ending.is_some());
        self.endings.is_incomplete = is_resumed && self.tracked_prefixes.is_some();
    }

    pub(super) fn deleted(&mut self, kv: &KeyValue) {
        if self.tracked_prefixes.is_none() {
            return;
        }
        if kv.lease != 0 || self.entry_has_reason || self.is_tracked(kv) || is_small_endpoint(kv) {
            self.add(kv, /* is_replaced */ false);
        }
    }

    /// Reports that a put gave the key `before` a new value and lease.
    pub(super) fn replaced(&mut self, before: &KeyValue, value: &Bytes, lease: LeaseId) {
        let left_lease = before.lease != 0 && before.lease != lease.0;
        if self.tracked_prefixes.is_some() && (left_lease || (self.is_tracked(before) && before.value != value)) {
            self.add(before, /* is_replaced */ true);
        }
    }

    /// Returns the current entry's list.
    pub(super) fn take(&mut self) -> Endings {
        std::mem::take(&mut self.endings)
    }

    fn is_tracked(&self, kv: &KeyValue) -> bool {
        self.tracked_prefixes.as_ref().is_some_and(|prefixes| prefixes.iter().any(|prefix| kv.key.starts_with(prefix)))
    }

    fn add(&mut self, kv: &KeyValue, is_replaced: bool) {
        if self.bytes >= MAX_CALL_BYTES {
            self.endings.is_incomplete = true;
            return;
        }

        // The bytes are copied, because they may share the buffer of a large value or request.
        let keeps_value = kv.value.len() <= MAX_VALUE_BYTES && self.is_tracked(kv);
        let ended = EndedKey {
            key: Bytes::copy_from_slice(&kv.key),
            value: if keeps_value { Bytes::copy_from_slice(&kv.value) } else { Bytes::new() },
            lease: LeaseId(kv.lease),
            created: Revision(kv.create_revision),
            modified: Revision(kv.mod_revision),
            is_replaced,
            is_endpoint: is_small_endpoint(kv),
        };
        self.bytes += ended.bytes();
        self.endings.keys.push(ended);
    }
}
