//! Converts the key space to and from etcd's layout, a single list ordered by revision.
//!
//! The list holds the versions valid at the compacted revision, that revision's deletions, and every later change.
//! [`export_compacted`] and [`export_history`] export it, and [`import_current`], [`import_indexes`] and
//! [`LogImporter`] encode its records for the store.
//!
//! Conclave spreads the same data over several column families: `cur` has the current version of each key, `log` has
//! the changes since the compaction, and `gone`, `heads` and `count` are indexes. The `feed` module reads `log`.
//! `etcd_file` calls this module for the records, and handles the file itself.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Family, Key, Read, View},
    types::{LeaseId, Revision, Sub},
};
use prost::encoding::encoded_len_varint;

use super::{
    Change, KeyRange, Kind, Position, feed, heads,
    large::Value,
    lost_history,
    past::{self, MissingHistory},
    value::{NewVersion, Record, Stored, encode_gone, put_varint},
    walk::ReadRevision,
};

// The first byte of each field of `mvccpb.KeyValue`: its number and wire type.
const KEY: u8 = 1 << 3 | 2;
const CREATE_REVISION: u8 = 2 << 3;
const MOD_REVISION: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = 5 << 3 | 2;
const LEASE: u8 = 6 << 3;

/// One record of the list.
#[derive(Clone, Copy)]
pub struct Exported<'a> {
    pub revision: Revision,
    /// The index of the change within its revision.
    pub sub: Sub,
    key: &'a [u8],
    /// `None` for a deletion.
    new: Option<NewVersion<'a>>,
}

impl<'a> Exported<'a> {
    /// `encoded` is a record of `log`.
    pub(super) fn of_change(revision: Revision, sub: Sub, encoded: &'a [u8]) -> Self {
        let Record { key, new, .. } = Record::decode(encoded);
        Self { revision, sub, key, new }
    }

    pub(super) fn of_version(key: &'a [u8], stored: Stored<'a>) -> Self {
        let Stored { create, modified: revision, sub, version, lease, value } = stored;
        Self { revision, sub, key, new: Some(NewVersion { create, version, lease, value }) }
    }

    #[must_use]
    pub fn kind(&self) -> Kind {
        if self.new.is_some() { Kind::Put } else { Kind::Delete }
    }

    /// Appends the key under which etcd stores the record.
    pub fn encode_key(&self, out: &mut Vec<u8>) {
        put_position(self.revision, self.sub, self.kind(), out);
    }

    /// The length that [`Self::encode`] produces. This does not read a large value.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let bytes_len = |len: usize| number_len(len as i64) + len;
        let Some(NewVersion { create, version, lease, value }) = self.new else { return bytes_len(self.key.len()) };
        let numbers_len: usize = [create.0, self.revision.0, version, lease.0].into_iter().map(number_len).sum();
        bytes_len(self.key.len()) + numbers_len + bytes_len(value.len())
    }

    /// Appends the `KeyValue` that etcd stores. Its bytes must be the same, because HashKV covers them.
    /// Building a `KeyValue` to encode it would copy the key and the value.
    pub fn encode(&self, read: &impl Read, out: &mut Vec<u8>) {
        put_bytes(KEY, self.key, out);
        let Some(NewVersion { create, version, lease, value }) = self.new else { return };
        put_number(CREATE_REVISION, create.0, out);
        put_number(MOD_REVISION, self.revision.0, out);
        put_number(VERSION, version, out);
        put_bytes(VALUE, &value.load(read), out);
        put_number(LEASE, lease.0, out);
    }
}

/// Appends etcd's form of a position: the revision, `_`, the sub, and `t` for a deletion.
pub fn put_position(revision: Revision, sub: Sub, kind: Kind, out: &mut Vec<u8>) {
    out.extend_from_slice(&revision.0.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&u64::from(sub.0).to_be_bytes());
    if kind == Kind::Delete {
        out.push(b't');
    }
}

/// The number of bytes that [`put_number`] appends.
fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number.cast_unsigned()) }
}

/// Appends a protobuf `int64` field. As in proto3, a zero is omitted.
fn put_number(field: u8, number: i64, out: &mut Vec<u8>) {
    if number != 0 {
        out.push(field);
        put_varint(out, number.cast_unsigned());
    }
}

/// Appends a protobuf `bytes` field. As in proto3, an empty one is omitted.
fn put_bytes(field: u8, bytes: &[u8], out: &mut Vec<u8>) {
    put_number(field, bytes.len() as i64, out);
    out.extend_from_slice(bytes);
}

/// Visits the records up to the compacted revision, in no particular order. History readable at `at` must not be
/// dropped meanwhile.
pub fn export_compacted(read: &impl Read, at: Position, visit: &mut dyn FnMut(Exported<'_>)) {
    if at.compacted <= Revision::FIRST {
        return;
    }

    let read_revision = ReadRevision::of(at, at.compacted).expect("the compacted revision can be read");
    let all_keys = KeyRange::From(Bytes::from_static(&[0]));
    let mut walked = read_revision.walk(read, &all_keys, &mut |key, stored| {
        visit(Exported::of_version(key, stored));
        ControlFlow::Continue(())
    });

    // etcd also keeps the deletions of the compacted revision. Skip a key that the same revision created again.
    if walked.is_ok() && feed::has_changes(read, at.compacted) {
        walked = feed::walk(read, at.compacted, at.compacted, &mut |revision, sub, encoded| {
            let change = Exported::of_change(revision, sub, encoded);
            if change.kind() == Kind::Delete && existed_at(read, change.key, revision) == Ok(false) {
                visit(change);
            }
            ControlFlow::Continue(())
        });
    }
    walked.unwrap_or_else(|MissingHistory| lost_history(at, at.compacted));
}

/// Visits the records after the compacted revision, in order. They must not be dropped meanwhile.
pub fn export_history(view: &View, at: Position, visit: &mut dyn FnMut(Exported<'_>) -> ControlFlow<()>) {
    // `Revision::FIRST` is the empty store, and has no changes.
    let first_exported = at.compacted.max(Revision::FIRST).next();
    let walked = feed::sweep(view, first_exported, at.revision, &mut |revision, sub, encoded| {
        visit(Exported::of_change(revision, sub, encoded))
    });
    walked.unwrap_or_else(|MissingHistory| lost_history(at, at.compacted));
}

fn existed_at(read: &impl Read, key: &[u8], revision: Revision) -> Result<bool, MissingHistory> {
    let mut found = false;
    past::walk_one(read, key, revision, &mut |_, _| {
        found = true;
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

/// Receives an encoded record of the store: its family, key and value.
pub type RecordSink<'s> = dyn FnMut(Family, &[u8], &[u8]) + 's;

/// Returns the version that a put made.
fn stored(Change { sub, kv, .. }: &Change) -> Stored<'_> {
    Stored {
        create: Revision(kv.create_revision),
        modified: Revision(kv.mod_revision),
        sub: *sub,
        version: kv.version,
        lease: LeaseId(kv.lease),
        value: Value::Inline(&kv.value),
    }
}

fn record<'a>(change: &'a Change, replaced: Option<&'a Change>) -> Record<'a> {
    let Stored { create, version, lease, value, .. } = stored(change);
    let new = (change.kind == Kind::Put).then_some(NewVersion { create, version, lease, value });
    Record { key: &change.kv.key, new, before: replaced.map(stored) }
}

/// Encodes the records of `cur` and `heads` for a key's last change, which is a put.
pub fn import_current(put: &Change, out: &mut RecordSink<'_>) {
    let version = stored(put);
    out(Family::Cur, &put.kv.key, &version.encode());
    if let Some(head) = heads::head_of(&put.kv.key, version) {
        out(Family::Heads, &put.kv.key, &head);
    }
}

/// Encodes the records of `idx` and `gone` for a change above the compacted revision.
pub fn import_indexes(change: &Change, out: &mut RecordSink<'_>) {
    let key = &change.kv.key[..];
    let revision = Revision(change.kv.mod_revision);
    if past::is_indexed(&record(change, None)) {
        out(Family::Idx, &Key::Idx { key: key.into(), revision, sub: change.sub }.bytes(), &[]);
    }
    if change.kind == Kind::Delete {
        out(Family::Gone, key, &encode_gone(revision));
    }
}

/// Encodes the records of `log`, in order.
///
/// Below the compacted revision the list may have extra records, as etcd's does during compaction. Above it, the list
/// must have no gaps and delete only existing keys.
pub struct LogImporter {
    compacted: Revision,
    /// Next sub-revision of the compacted revision. Its changes are renumbered, because etcd keeps only some and `log`
    /// allows no gaps.
    next_compacted_sub: Sub,
}

impl LogImporter {
    #[must_use]
    pub fn new(compacted: Revision) -> Self {
        Self { compacted, next_compacted_sub: Sub(0) }
    }

    /// Imports the list's next record. `replaced` is the put of the version that it replaces.
    pub fn add(&mut self, change: &Change, replaced: Option<&Change>, out: &mut RecordSink<'_>) {
        let revision = Revision(change.kv.mod_revision);
        // The log has nothing below the compacted revision, and no replaced versions at it.
        if revision > self.compacted {
            out(Family::Log, &Key::Log { revision, sub: change.sub }.bytes(), &record(change, replaced).encode());
        } else if revision == self.compacted {
            let key = Key::Log { revision, sub: self.next_compacted_sub };
            out(Family::Log, &key.bytes(), &record(change, None).encode());
            self.next_compacted_sub = self.next_compacted_sub.next();
        }
    }
}
