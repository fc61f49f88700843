//! Stores the replicated leases and their attached keys, entirely in the engine.
//!
//! A *checkpoint* records how much of a lease's TTL was left, so that a new leader need not start the TTL afresh.
//!
//! A lease's value consists of varints: the TTL in milliseconds and the log index of the grant (version 1), followed by
//! the remaining milliseconds if it has a checkpoint (version 2). An attached key's value has no payload (version 1).

use std::ops::{ControlFlow, RangeInclusive};

use bytes::{BufMut, Bytes, BytesMut};
use conclave_storage::{
    engine::{self, Batch, Cursor, Family, Key, Read},
    types::{LeaseId, LogIndex},
};
use prost::encoding::{decode_varint, encode_varint};

/// First byte of the value of a lease without a checkpoint.
const PLAIN_VERSION: u8 = 1;
/// First byte of a checkpointed lease's value.
const CHECKPOINTED_VERSION: u8 = 2;
/// The whole value of an attached key's record: its format version.
pub(crate) const ATTACHED: Bytes = Bytes::from_static(&[1]);
/// Room for a lease's value: the version byte and three varints.
const VALUE_CAPACITY: usize = 30;

/// A lease as it was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    pub ttl_ms: i64,
    /// Log index of the grant. Distinguishes the lease from an earlier one with the same ID.
    pub index: LogIndex,
}

/// A lease as stored in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredLease {
    pub grant: Grant,
    /// The checkpointed remaining TTL, unless the lease has been renewed since.
    pub remaining_ms: Option<i64>,
}

/// Returns the lease's grant, if the lease exists.
#[must_use]
pub fn get(read: &impl Read, id: LeaseId) -> Option<Grant> {
    get_stored(read, id).map(|stored| stored.grant)
}

/// Returns the lease's grant and checkpoint, if the lease exists.
#[must_use]
pub fn get_stored(read: &impl Read, id: LeaseId) -> Option<StoredLease> {
    read.get(&Key::Lease(id)).map(|value| read_stored(id, &value))
}

/// Like [`get_stored`], for each of `ids`.
#[must_use]
pub fn get_each_stored(batch: &Batch, ids: &[LeaseId]) -> Vec<Option<StoredLease>> {
    let keys: Vec<_> = ids.iter().copied().map(Key::Lease).collect();
    let no_byte_limit = usize::MAX;
    let values = batch.get_each(&keys, no_byte_limit).into_iter().zip(ids);
    values.map(|(value, id)| value.map(|value| read_stored(*id, &value))).collect()
}

pub fn grant(batch: &mut Batch, id: LeaseId, grant: Grant) {
    put_checkpoint(batch, id, StoredLease { grant, remaining_ms: None });
}

/// Stores a lease's grant and checkpoint.
pub fn put_checkpoint(batch: &mut Batch, id: LeaseId, stored: StoredLease) {
    batch.put(&Key::Lease(id), encode(stored));
}

/// Deletes the lease record. Its keys must already be detached.
pub fn remove(batch: &mut Batch, id: LeaseId) {
    batch.delete(&Key::Lease(id));
}

pub fn attach(batch: &mut Batch, id: LeaseId, key: &[u8]) {
    batch.put(&Key::LeaseKey { lease: id, key }, ATTACHED);
}

pub fn detach(batch: &mut Batch, id: LeaseId, key: &[u8]) {
    batch.delete(&Key::LeaseKey { lease: id, key });
}

/// Returns the keys attached to the lease, in order.
#[must_use]
pub fn keys(read: &impl Read, id: LeaseId) -> Vec<Bytes> {
    attached_keys(read, &[id], &[], usize::MAX).into_iter().map(|(_, key)| key).collect()
}

/// Returns up to `max` keys attached to `leases`, ordered by lease and key, starting at `from` in the first lease.
/// `leases` must be ascending.
#[must_use]
pub fn attached_keys(read: &impl Read, leases: &[LeaseId], from: &[u8], max: usize) -> Vec<(LeaseId, Bytes)> {
    let (Some(first), Some(last)) = (leases.first(), leases.last()) else { return Vec::new() };
    let mut cursor = AttachedKeys::starting_at(read, *first..=*last, from);
    let mut attached = Vec::new();
    let _ = leases.iter().try_for_each(|&id| {
        cursor.visit(id, &mut |key| {
            if attached.len() == max {
                return ControlFlow::Break(());
            }
            attached.push((id, Bytes::copy_from_slice(key)));
            ControlFlow::Continue(())
        })
    });
    attached
}

/// Counts the leases with a full scan.
#[must_use]
pub fn count(read: &impl Read) -> u64 {
    let mut cursor = read.scan(Family::Leases, &[], None);
    let mut leases = 0;
    while cursor.valid() {
        leases += 1;
        cursor.next();
    }
    leases
}

/// All leases, by id.
#[must_use]
pub fn all(read: &impl Read) -> Vec<(LeaseId, Grant)> {
    all_stored(read).into_iter().map(|(id, stored)| (id, stored.grant)).collect()
}

/// Returns all leases with their checkpoints, ordered by ID.
#[must_use]
pub fn all_stored(read: &impl Read) -> Vec<(LeaseId, StoredLease)> {
    starting_at(read, LeaseId(i64::MIN)).collect()
}

/// Iterates over the leases from `first` on, ordered by ID.
pub fn starting_at(read: &impl Read, first: LeaseId) -> impl Iterator<Item = (LeaseId, StoredLease)> {
    let mut cursor = read.scan(Family::Leases, &Key::Lease(first).encode(), None);
    std::iter::from_fn(move || {
        if !cursor.valid() {
            return None;
        }
        let Ok(Key::Lease(id)) = Key::decode(Family::Leases, cursor.key()) else {
            engine::fatal("reading the lease table", "invalid lease ID key")
        };
        let stored = read_stored(id, cursor.value());
        cursor.next();
        Some((id, stored))
    })
}

/// Visits the keys attached to the lease in order, without copying them.
pub fn visit_keys(read: &impl Read, id: LeaseId, visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> ControlFlow<()> {
    AttachedKeys::of(read, id..=id).visit(id, visit)
}

/// A cursor over the keys of several leases. Opening one for each lease would cost more than reading its few keys.
pub struct AttachedKeys<'r>(Cursor<'r>);

impl<'r> AttachedKeys<'r> {
    pub fn of(read: &'r impl Read, leases: RangeInclusive<LeaseId>) -> Self {
        Self::starting_at(read, leases, &[])
    }

    /// Leaves out the first lease's keys below `key`.
    fn starting_at(read: &'r impl Read, leases: RangeInclusive<LeaseId>, key: &[u8]) -> Self {
        let from = Key::LeaseKey { lease: *leases.start(), key }.encode();
        let to = leases.end().0.checked_add(1).map(|next| Self::start_of(LeaseId(next)));
        Self(read.scan(Family::LeaseKeys, &from, to.as_deref()))
    }

    /// As [`visit_keys`]. The IDs of successive calls must ascend.
    pub fn visit(&mut self, id: LeaseId, visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> ControlFlow<()> {
        let Self(cursor) = self;
        cursor.seek(&Self::start_of(id));
        while cursor.valid() {
            let Ok(Key::LeaseKey { lease, key }) = Key::decode(Family::LeaseKeys, cursor.key()) else {
                engine::fatal("reading the lease key table", format!("invalid key for lease {:x}", id.0))
            };
            if lease != id {
                break;
            }
            visit(key)?;
            cursor.next();
        }
        ControlFlow::Continue(())
    }

    fn start_of(lease: LeaseId) -> Vec<u8> {
        Key::LeaseKey { lease, key: &[] }.encode()
    }
}

fn read_stored(id: LeaseId, value: &[u8]) -> StoredLease {
    decode(value).unwrap_or_else(|| {
        engine::fatal("reading the lease table", format!("the value of lease {:x} cannot be read", id.0))
    })
}

pub(super) fn encode(stored: StoredLease) -> Bytes {
    let StoredLease { grant, remaining_ms } = stored;
    let mut out = BytesMut::with_capacity(VALUE_CAPACITY);
    out.put_u8(if remaining_ms.is_some() { CHECKPOINTED_VERSION } else { PLAIN_VERSION });
    encode_varint(u64::try_from(grant.ttl_ms).expect("a granted TTL is positive"), &mut out);
    encode_varint(grant.index.0, &mut out);
    if let Some(remaining_ms) = remaining_ms {
        encode_varint(u64::try_from(remaining_ms).expect("the remaining TTL is positive"), &mut out);
    }
    out.freeze()
}

pub(super) fn decode(value: &[u8]) -> Option<StoredLease> {
    let (&version, mut rest) = value.split_first()?;
    if !matches!(version, PLAIN_VERSION | CHECKPOINTED_VERSION) {
        return None;
    }

    let mut number = || decode_varint(&mut rest).ok();
    let ttl_ms = i64::try_from(number()?).ok()?;
    let index = LogIndex(number()?);
    let remaining_ms = if version == CHECKPOINTED_VERSION { Some(i64::try_from(number()?).ok()?) } else { None };
    rest.is_empty().then_some(StoredLease { grant: Grant { ttl_ms, index }, remaining_ms })
}
