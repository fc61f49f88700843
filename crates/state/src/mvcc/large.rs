//! Stores each large value once, in the family `val`. The families `cur` (current versions) and `log` (history) hold a
//! reference in its place.
//!
//! A change that replaces a large value lists it in `superseded`, under the first revision that no longer needs it.
//! After a compaction, [`release_values`] deletes the listed values in bounded steps. Each step is a log entry, so all
//! members hold the same records, and a view keeps the values that it refers to.
//!
//! # Invariants
//!
//! - Every reference in `cur` and in readable history has its value.
//! - Every value is either current or listed in `superseded`, so none is leaked.
//!
//! `check_large_values` verifies both, in the model tests and in the simulator.

use std::ops::Deref;

use bytes::{Buf, BufMut, Bytes};
use conclave_storage::{
    engine::{Batch, Family, Key, MetaKey, Read, ValueId, fatal},
    types::{Revision, Sub},
};

use super::value::{ChangePosition, V1, corrupt, share};

/// The size from which a value is stored once. Below it, a range read's extra lookups cost more than the copies.
/// Members compare their records, so changing this size needs a new feature level.
pub const LARGE_VALUE_BYTES: usize = 3 << 10;
/// The feature level that an entry must require for its large values to be stored once.
pub const LARGE_VALUE_LEVEL: u32 = 3;

/// What a record holds in place of a large value: the revision and sub-revision of the put, and the value's length and
/// CRC-32C, all big-endian. Members detect divergence by comparing a digest of each log entry's writes, and the CRC
/// makes that digest depend on the value.
pub(super) type Reference = [u8; 20];

/// A user's value as a record holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Inline(&'a [u8]),
    Large(&'a Reference),
}

/// The bytes of a [`Value`].
pub(super) enum Loaded<'a> {
    Borrowed(&'a [u8]),
    Owned(Bytes),
}

impl Deref for Loaded<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }
}

impl<'a> Value<'a> {
    pub(super) fn decode(bytes: &'a [u8], is_large: bool) -> Option<Self> {
        if !is_large {
            return Some(Self::Inline(bytes));
        }
        <&Reference>::try_from(bytes).ok().filter(|reference| id_of(reference).revision.0 > 0).map(Self::Large)
    }

    /// The bytes that the record holds.
    pub(super) fn encoded(self) -> &'a [u8] {
        match self {
            Self::Inline(bytes) => bytes,
            Self::Large(reference) => reference,
        }
    }

    pub(super) fn is_large(self) -> bool {
        matches!(self, Self::Large(_))
    }

    /// The length of the user's value.
    pub(super) fn len(self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Large(reference) => id_of(reference).bytes as usize,
        }
    }

    /// The memory that loading takes in addition to the record.
    pub(super) fn referenced_bytes(self) -> usize {
        if self.is_large() { self.len() } else { 0 }
    }

    /// `read` must be the view or batch that the record came from.
    pub(super) fn load(self, read: &impl Read) -> Loaded<'a> {
        match self {
            Self::Inline(bytes) => Loaded::Borrowed(bytes),
            Self::Large(reference) => Loaded::Owned(fetch(read, reference)),
        }
    }

    /// As [`Value::load`], but empty unless the value is `needed`.
    pub(super) fn load_if(self, needed: bool, read: &impl Read) -> Loaded<'a> {
        if needed { self.load(read) } else { Loaded::Borrowed(&[]) }
    }

    pub(super) fn to_bytes(self, read: &impl Read) -> Bytes {
        match self {
            Self::Inline(bytes) => Bytes::copy_from_slice(bytes),
            Self::Large(reference) => fetch(read, reference),
        }
    }

    /// As [`Value::to_bytes`], but shares the memory of `holder`, which the record was decoded from.
    pub(super) fn to_shared(self, read: &impl Read, holder: &Bytes) -> Bytes {
        match self {
            Self::Inline(bytes) => share(holder, bytes),
            Self::Large(reference) => fetch(read, reference),
        }
    }
}

pub(super) fn id_of(reference: &Reference) -> ValueId {
    let mut fields = &reference[..];
    ValueId { revision: Revision(fields.get_i64()), sub: Sub(fields.get_u32()), bytes: fields.get_u32() }
}

pub(super) fn reference_to((revision, sub): ChangePosition, value: &[u8]) -> Reference {
    let mut reference = Reference::default();
    let mut fields = &mut reference[..];
    fields.put_i64(revision.0);
    fields.put_u32(sub.0);
    fields.put_u32(u32::try_from(value.len()).expect("a request is far smaller than 4 GiB"));
    fields.put_u32(crc32c::crc32c(value));
    reference
}

fn fetch(read: &impl Read, reference: &Reference) -> Bytes {
    let id = id_of(reference);
    read.get(&Key::Val(id)).unwrap_or_else(|| fatal("cannot read a large value", format_args!("{id:?} is missing")))
}

/// Writes the value of the change at `position`.
pub(super) fn store(batch: &mut Batch, position: ChangePosition, value: &Bytes) -> Reference {
    let reference = reference_to(position, value);
    batch.put(&Key::Val(id_of(&reference)), value.clone());
    reference
}

/// Records that a change of `revision` replaced or deleted `value`.
pub(super) fn supersede(batch: &mut Batch, revision: Revision, value: Value<'_>) {
    if let Value::Large(reference) = value {
        let value = id_of(reference);
        // The value is listed under the first revision at which a compaction may delete it. That is normally the
        // revision that replaced it. But if revision 7 both put and replaced the value, it is listed under 8: after a
        // compaction at 7, a watch from 7 must still receive that put.
        batch.put(&Key::Superseded { revision: revision.max(value.revision.next()), value }, Bytes::new());
    }
}

/// Returns the encoded key at which [`release_values`] continues, or `None` if it has nothing left to delete.
/// The key is stored after the format byte [`V1`].
pub fn pending_release(read: &impl Read) -> Option<Bytes> {
    let stored = read.get(&Key::Meta(MetaKey::Releasing))?;
    if stored.first() != Some(&V1) {
        corrupt("release position", &stored);
    }
    Some(stored.slice(1..))
}

/// Deletes at most `max` values that no read at or above `compacted` needs. `previous` is the compacted revision of the
/// last call.
pub fn release_values(batch: &mut Batch, previous: Revision, compacted: Revision, max: usize) {
    let pending = pending_release(batch);
    let from = first_superseded_after(previous);
    let to = first_superseded_after(compacted);

    let mut listed = batch.scan(Family::Superseded, pending.as_deref().unwrap_or(&from), Some(&to));
    let mut released = Vec::new();
    while listed.valid() && released.len() < max {
        let Ok(Key::Superseded { revision, value }) = Key::decode(Family::Superseded, listed.key()) else {
            corrupt("superseded value's key", listed.key())
        };
        released.push((revision, value));
        listed.next();
    }
    let next = listed.valid().then(|| [&[V1], listed.key()].concat());
    drop(listed);

    for (revision, value) in released {
        batch.delete(&Key::Superseded { revision, value });
        batch.delete(&Key::Val(value));
    }
    match next {
        Some(next) => batch.put(&Key::Meta(MetaKey::Releasing), next.into()),
        None if pending.is_some() => batch.delete(&Key::Meta(MetaKey::Releasing)),
        None => {}
    }
}

/// Returns the lowest key in `superseded` above those of `revision`.
pub(super) fn first_superseded_after(revision: Revision) -> Vec<u8> {
    let value = ValueId { revision: Revision(0), sub: Sub(0), bytes: 0 };
    Key::Superseded { revision: revision.next(), value }.encode()
}
