//! Encodes the values of the MVCC column families. See `docs/internals/disk-format.md`.
//!
//! Each value starts with a layout version byte, and old layouts must stay readable. Numbers are LEB128 varints, with
//! lease IDs in two's complement. Decoding borrows from its input. The engine has already verified the checksum, so a
//! value that fails to decode was not written by this code, and the member stops before using it.
//!
//! | Family | Holds | Value |
//! |---|---|---|
//! | `cur` | The current version of each key | [`Stored`] |
//! | `log` | Each change, with the version that it replaced | [`Record`] |
//! | `gone` | The deleted keys | The revision of the deletion |
//! | `count` | Ranges of keys, called buckets | The number of keys in the bucket |
//!
//! A user's *large* value is stored separately, and these records hold a reference in its place.

use bytes::Bytes;
use conclave_storage::{
    engine::{Read, fatal},
    types::{LeaseId, Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;

use super::{Kind, large::Value};

/// The layout of a record without references.
pub(super) const V1: u8 = 1;
/// Added to the layout byte if the record's [`Stored`] version holds a reference to a large value.
const STORED_IS_LARGE: u8 = 1;
/// Added to the layout byte if the record's [`NewVersion`] holds a reference to a large value. The layout byte is thus
/// 1 to 4, and subtracting [`V1`] leaves these two flags as bits.
const NEW_IS_LARGE: u8 = 2;

// The kinds of change, in the second byte of a record of `log`.
const CREATED: u8 = 0;
const OVERWRITTEN: u8 = 1;
const DELETED: u8 = 2;
/// A deletion whose previous version was stripped by compaction.
const DELETED_WITHOUT_PREV: u8 = 3;

/// The position of a change in `log`.
pub(super) type ChangePosition = (Revision, Sub);

/// One version of a key without the key, either current (in `cur`) or replaced by a change (in `log`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stored<'a> {
    pub(super) create: Revision,
    pub(super) modified: Revision,
    /// Position among the changes of `modified`, needed for etcd's hash.
    pub(super) sub: Sub,
    pub(super) version: i64,
    pub(super) lease: LeaseId,
    pub(super) value: Value<'a>,
}

/// A change as stored in `log`. `new` is `None` for a delete. `before` is `None` for a creation and for all changes of
/// the compacted revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) key: &'a [u8],
    pub(super) new: Option<NewVersion<'a>>,
    pub(super) before: Option<Stored<'a>>,
}

/// The version written by a put. Its revision and sub-revision are in the record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NewVersion<'a> {
    pub(super) create: Revision,
    pub(super) version: i64,
    pub(super) lease: LeaseId,
    pub(super) value: Value<'a>,
}

/// Returns the user's value in a record of `cur`, unless the record is invalid or refers to a large value.
#[must_use]
pub fn inline_value(record: &[u8]) -> Option<&[u8]> {
    Stored::try_decode(record).filter(|stored| !stored.value.is_large()).map(|stored| stored.value.encoded())
}

/// Returns the length of the user's value in a record of `cur`, even if the record only refers to it.
#[must_use]
pub fn value_len(record: &[u8]) -> usize {
    Stored::decode(record).value.len()
}

impl<'a> Stored<'a> {
    /// The change that made this version.
    pub(super) fn change_position(&self) -> ChangePosition {
        (self.modified, self.sub)
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(1 + self.len());
        out.push(self.layout());
        self.write(&mut out);
        out.into()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Self {
        Self::try_decode(bytes).unwrap_or_else(|| corrupt("current version", bytes))
    }

    pub(super) fn try_decode(bytes: &'a [u8]) -> Option<Self> {
        let (&layout, rest) = bytes.split_first()?;
        let is_large = layout == V1 + STORED_IS_LARGE;
        let stored = Reader { rest }.stored(is_large)?;
        // An unknown layout byte differs from the recomputed one.
        (stored.layout() == layout).then_some(stored)
    }

    fn layout(&self) -> u8 {
        V1 + STORED_IS_LARGE * u8::from(self.value.is_large())
    }

    fn numbers(&self) -> [u64; 5] {
        [
            positive(self.create.0),
            positive(self.modified.0),
            u64::from(self.sub.0),
            positive(self.version),
            self.lease.0 as u64,
        ]
    }

    fn len(&self) -> usize {
        self.numbers().into_iter().map(varint_len).sum::<usize>() + self.value.encoded().len()
    }

    fn write(&self, out: &mut Vec<u8>) {
        for number in self.numbers() {
            put_varint(out, number);
        }
        out.extend_from_slice(self.value.encoded());
    }

    /// Converts to a `KeyValue`. An inline value shares the memory of `holder`, which `self` was decoded from.
    pub(super) fn key_value(&self, read: &impl Read, key: Bytes, holder: &Bytes) -> KeyValue {
        self.with_value(key, self.value.to_shared(read, holder))
    }

    /// Converts to a `KeyValue`, with a `value` that the caller supplies.
    pub(super) fn with_value(&self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create.0,
            mod_revision: self.modified.0,
            version: self.version,
            value,
            lease: self.lease.0,
        }
    }
}

impl<'a> Record<'a> {
    pub(super) fn kind(&self) -> Kind {
        if self.new.is_some() { Kind::Put } else { Kind::Delete }
    }

    /// The length of the large values that the record refers to.
    pub(super) fn referenced_bytes(&self) -> usize {
        self.new.map_or(0, |new| new.value.referenced_bytes())
            + self.before.map_or(0, |before| before.value.referenced_bytes())
    }

    fn layout(&self) -> u8 {
        let new_is_large = self.new.is_some_and(|new| new.value.is_large());
        self.before.as_ref().map_or(V1, Stored::layout) + NEW_IS_LARGE * u8::from(new_is_large)
    }

    pub(super) fn encode(&self) -> Bytes {
        let new = self.new.as_ref();
        let numbers = new.map(|new| {
            [positive(new.create.0), positive(new.version), new.lease.0 as u64, new.value.encoded().len() as u64]
        });
        let key_len = self.key.len() as u64;
        // The layout and the kind take a byte each.
        let len = 2
            + varint_len(key_len)
            + self.key.len()
            + numbers.iter().flatten().copied().map(varint_len).sum::<usize>()
            + new.map_or(0, |new| new.value.encoded().len())
            + self.before.as_ref().map_or(0, Stored::len);

        let mut out = Vec::with_capacity(len);
        out.push(self.layout());
        out.push(match (new, &self.before) {
            (Some(_), None) => CREATED,
            (Some(_), Some(_)) => OVERWRITTEN,
            (None, Some(_)) => DELETED,
            (None, None) => DELETED_WITHOUT_PREV,
        });
        put_varint(&mut out, key_len);
        out.extend_from_slice(self.key);
        for number in numbers.iter().flatten() {
            put_varint(&mut out, *number);
        }
        if let Some(new) = new {
            out.extend_from_slice(new.value.encoded());
        }
        if let Some(before) = &self.before {
            before.write(&mut out);
        }
        debug_assert_eq!(out.len(), len, "the vector becomes `Bytes` without another allocation");
        out.into()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Self {
        Self::try_decode(bytes).unwrap_or_else(|| corrupt("change", bytes))
    }

    pub(super) fn try_decode(bytes: &'a [u8]) -> Option<Self> {
        let (&layout, rest) = bytes.split_first()?;
        let mut reader = Reader { rest };
        let large_flags = layout.checked_sub(V1)?;
        let kind = reader.byte()?;
        let key_len = usize::try_from(reader.varint()?).ok()?;
        let key = reader.take(key_len)?;

        let new = match kind {
            CREATED | OVERWRITTEN => {
                let create = reader.revision()?;
                let version = reader.number()?;
                let lease = reader.lease()?;
                let len = usize::try_from(reader.varint()?).ok()?;
                let value = Value::decode(reader.take(len)?, large_flags & NEW_IS_LARGE != 0)?;
                Some(NewVersion { create, version, lease, value })
            }
            DELETED | DELETED_WITHOUT_PREV => None,
            _ => return None,
        };

        let before = match kind {
            CREATED | DELETED_WITHOUT_PREV if reader.rest.is_empty() => None,
            CREATED | DELETED_WITHOUT_PREV => return None,
            _ => Some(reader.stored(large_flags & STORED_IS_LARGE != 0)?),
        };
        let record = Self { key, new, before };
        (record.layout() == layout).then_some(record)
    }
}

/// The value in `gone`: when its key was deleted.
pub(super) fn encode_gone(deleted: Revision) -> Bytes {
    encode_number(positive(deleted.0))
}

pub(super) fn decode_gone(bytes: &[u8]) -> Revision {
    decode_number(bytes).and_then(revision).unwrap_or_else(|| corrupt("deletion", bytes))
}

/// Encodes a value of `count`: the number of keys in a bucket.
pub(super) fn encode_count(keys: u64) -> Bytes {
    encode_number(keys)
}

pub(super) fn decode_count(bytes: &[u8]) -> u64 {
    decode_number(bytes).unwrap_or_else(|| corrupt("count", bytes))
}

/// A slice of `holder` that keeps it alive instead of copying.
pub(super) fn share(holder: &Bytes, part: &[u8]) -> Bytes {
    if part.is_empty() { Bytes::new() } else { holder.slice_ref(part) }
}

fn encode_number(number: u64) -> Bytes {
    let mut out = Vec::with_capacity(1 + varint_len(number));
    out.push(V1);
    put_varint(&mut out, number);
    out.into()
}

fn decode_number(bytes: &[u8]) -> Option<u64> {
    let mut reader = Reader::v1(bytes)?;
    let number = reader.varint()?;
    reader.rest.is_empty().then_some(number)
}

/// Converts a revision or version for unsigned storage. Those of real changes are positive.
fn positive(number: i64) -> u64 {
    u64::try_from(number).expect("revisions and versions of changes are above zero")
}

fn revision(number: u64) -> Option<Revision> {
    i64::try_from(number).ok().map(Revision)
}

fn varint_len(number: u64) -> usize {
    // Seven bits a byte; zero takes one byte too.
    let significant_bits = u64::BITS - (number | 1).leading_zeros();
    significant_bits.div_ceil(7) as usize
}

pub(super) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn v1(bytes: &'a [u8]) -> Option<Self> {
        let (version, rest) = bytes.split_first()?;
        (*version == V1).then_some(Self { rest })
    }

    fn byte(&mut self) -> Option<u8> {
        let (byte, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(*byte)
    }

    fn varint(&mut self) -> Option<u64> {
        let mut number = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            // The tenth byte can hold only one bit.
            if shift == 63 && bits > 1 {
                return None;
            }
            number |= bits << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    fn number(&mut self) -> Option<i64> {
        i64::try_from(self.varint()?).ok()
    }

    fn revision(&mut self) -> Option<Revision> {
        revision(self.varint()?)
    }

    fn lease(&mut self) -> Option<LeaseId> {
        Some(LeaseId(self.varint()? as i64))
    }

    /// Decodes the remaining bytes as a version.
    fn stored(mut self, is_large: bool) -> Option<Stored<'a>> {
        Some(Stored {
            create: self.revision()?,
            modified: self.revision()?,
            sub: Sub(u32::try_from(self.varint()?).ok()?),
            version: self.number()?,
            lease: self.lease()?,
            value: Value::decode(self.rest, is_large)?,
        })
    }
}

/// Stops the member because stored data is corrupt.
#[cold]
pub(super) fn corrupt(description: &str, bytes: &[u8]) -> ! {
    let displayed = &bytes[..bytes.len().min(64)];
    fatal(&format!("cannot decode {description}"), format_args!("{} bytes, {displayed:02x?}", bytes.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(value: &[u8]) -> Stored<'_> {
        let value = Value::Inline(value);
        Stored { create: Revision(2), modified: Revision(300), sub: Sub(1), version: 7, lease: LeaseId(-1), value }
    }

    #[test]
    fn current_version_encoding_is_stable() {
        let bytes = stored(b"hi").encode();
        assert_eq!(
            &bytes[..],
            [&[1, 2, 0xac, 2, 1, 7][..], &[0xff; 9], &[1], b"hi"].concat(),
            "layout 1 of `cur` must be readable for ever"
        );
        assert_eq!(Stored::decode(&bytes), stored(b"hi"));
    }

    #[test]
    fn change_encoding_is_stable() {
        let new = NewVersion { create: Revision(2), version: 8, lease: LeaseId(5), value: Value::Inline(b"new") };
        let before = Stored { lease: LeaseId::NONE, ..stored(b"old") };
        let cases: [(Record<'_>, &[u8]); 4] = [
            (Record { key: b"k", new: None, before: None }, b"\x01\x03\x01k"),
            (Record { key: b"k", new: Some(new), before: None }, b"\x01\x00\x01k\x02\x08\x05\x03new"),
            (
                Record { key: b"k", new: Some(new), before: Some(before) },
                b"\x01\x01\x01k\x02\x08\x05\x03new\x02\xac\x02\x01\x07\x00old",
            ),
            (Record { key: b"k", new: None, before: Some(before) }, b"\x01\x02\x01k\x02\xac\x02\x01\x07\x00old"),
        ];
        for (record, golden) in cases {
            assert_eq!(&record.encode()[..], golden, "layout 1 of `log` must be readable for ever");
            assert_eq!(Record::decode(golden), record);
        }
    }

    #[test]
    fn reference_encoding_is_stable() {
        let reference = crate::mvcc::large::reference_to((Revision(300), Sub(1)), b"123456789");
        assert_eq!(&reference, b"\0\0\0\0\0\0\x01\x2c\0\0\0\x01\0\0\0\x09\xe3\x06\x92\x83");
        let large = Stored { value: Value::Large(&reference), ..stored(b"") };
        assert_eq!(large.encode(), [&[2], &stored(&reference).encode()[1..]].concat());
        assert_eq!(Stored::decode(&large.encode()), large);
        let small = stored(&reference);
        let change = |value, before| {
            let new = NewVersion { create: Revision(2), version: 8, lease: LeaseId(5), value };
            Record { key: b"k", new: Some(new), before: Some(before) }
        };
        for (layout, new, before) in [(2, small, large), (3, large, small), (4, large, large)] {
            let record = change(new.value, before);
            assert_eq!(record.encode(), [&[layout], &change(small.value, small).encode()[1..]].concat());
            assert_eq!(Record::decode(&record.encode()), record);
        }
    }

    #[test]
    fn number_encoding_is_stable() {
        assert_eq!(&encode_gone(Revision(300))[..], b"\x01\xac\x02");
        assert_eq!(decode_gone(b"\x01\xac\x02"), Revision(300));
        assert_eq!(&encode_count(0)[..], b"\x01\x00");
        assert_eq!(decode_count(b"\x01\xe8\x07"), 1000);
    }

    #[test]
    fn varint_len_matches_the_encoding() {
        for shift in 0..64 {
            for number in [1_u64 << shift, (1_u64 << shift) - 1, u64::MAX >> shift] {
                let mut out = Vec::new();
                put_varint(&mut out, number);
                assert_eq!(out.len(), varint_len(number), "{number}");
                assert_eq!(Reader { rest: &out }.varint(), Some(number));
            }
        }
    }

    #[test]
    fn truncated_values_and_unknown_layouts_are_rejected() {
        let new = NewVersion { create: Revision(2), version: 8, lease: LeaseId(5), value: Value::Inline(b"") };
        let record = Record { key: b"key", new: Some(new), before: Some(stored(b"")) }.encode();
        for cut in 0..record.len() {
            assert_eq!(Record::try_decode(&record[..cut]), None, "cut at {cut}");
        }
        let current = stored(b"").encode();
        for cut in 0..current.len() {
            assert_eq!(Stored::try_decode(&current[..cut]), None, "cut at {cut}");
        }
        let mut later = current.to_vec();
        later[0] = 3;
        assert_eq!(Stored::try_decode(&later), None);
        assert_eq!(decode_number(b"\x01\x05\x00"), None, "nothing may follow a number");
        assert_eq!(Reader { rest: &[0xff; 11] }.varint(), None, "more than 64 bits");
    }
}
