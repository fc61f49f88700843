//! Converts the key space to and from etcd's layout, a single list ordered by revision.
//!
//! The list holds the versions valid at the compacted revision, that revision's deletions, and every later change.
//! [`export_compacted`] and [`export_history`] export it, and [`KeyImporter`] imports it.
//!
//! Conclave spreads the same data over several column families: `cur` has the current version of each key, `log` has
//! the changes since the compaction, and `gone`, `heads` and `count` are indexes. The `feed` module reads `log`.
//! `etcd_file` calls this module for the records, and handles the file itself.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Key, Read, View},
    types::{LeaseId, Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};

use super::{
    Change, KeyRange, Kind, Position, count, feed, heads,
    large::Value,
    lost_history,
    past::{self, MissingHistory},
    value::{NewVersion, Record, Stored, encode_gone},
    walk::ReadRevision,
};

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

impl Exported<'_> {
    #[must_use]
    pub fn kind(&self) -> Kind {
        if self.new.is_some() { Kind::Put } else { Kind::Delete }
    }

    /// The length that [`Self::encode`] produces. This does not read a large value.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let key_len = field_len(self.key.len());
        let Some(new) = self.new else { return key_len };
        let numbers_len: usize = self.numeric_fields(new).iter().map(Message::encoded_len).sum();
        key_len + numbers_len + field_len(new.value.len())
    }

    /// Replaces `out` with the `KeyValue` that etcd stores. Its bytes must be the same, because HashKV covers them.
    pub fn encode(&self, read: &impl Read, out: &mut Vec<u8>) {
        const KEY_TAG: u32 = 1;
        const VALUE_TAG: u32 = 5;
        out.clear();
        put_field(KEY_TAG, self.key, out);
        if let Some(new) = self.new {
            let [before, after] = self.numeric_fields(new);
            before.encode_raw(out);
            put_field(VALUE_TAG, &new.value.load(read), out);
            after.encode_raw(out);
        }
    }

    /// Returns two partial messages: the numeric fields that are encoded before the value, and those after it. Writing
    /// the key and the value separately avoids copying them into a `KeyValue`.
    fn numeric_fields(&self, NewVersion { create, version, lease, .. }: NewVersion<'_>) -> [KeyValue; 2] {
        [
            KeyValue { create_revision: create.0, mod_revision: self.revision.0, version, ..KeyValue::default() },
            KeyValue { lease: lease.0, ..KeyValue::default() },
        ]
    }
}

/// The number of bytes that [`put_field`] appends for `len` bytes of content.
fn field_len(len: usize) -> usize {
    const TAG_BYTES: usize = 1;
    if len == 0 { 0 } else { TAG_BYTES + prost::length_delimiter_len(len) + len }
}

/// Appends a protobuf `bytes` field. As in proto3, an empty one is omitted.
fn put_field(tag: u32, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        encode_key(tag, WireType::LengthDelimited, out);
        encode_varint(bytes.len() as u64, out);
        out.extend_from_slice(bytes);
    }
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
        let Stored { create, modified: revision, sub, version, lease, value } = stored;
        visit(Exported { revision, sub, key, new: Some(NewVersion { create, version, lease, value }) });
        ControlFlow::Continue(())
    });

    // etcd also keeps the deletions of the compacted revision. Skip a key that the same revision created again.
    if walked.is_ok() && feed::has_changes(read, at.compacted) {
        walked = feed::walk(read, at.compacted, at.compacted, &mut |revision, sub, encoded| {
            let Record { key, new, .. } = Record::decode(encoded);
            if new.is_none() && existed_at(read, key, revision) == Ok(false) {
                visit(Exported { revision, sub, key, new });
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
        let Record { key, new, .. } = Record::decode(encoded);
        visit(Exported { revision, sub, key, new })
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

/// Imports the list into an empty key space.
///
/// Below the compacted revision the list may have extra records, as etcd's does during compaction. Above it, the list
/// must have no gaps and delete only existing keys.
pub struct KeyImporter {
    compacted: Revision,
    /// Next sub-revision of the compacted revision. Its changes are renumbered, because etcd keeps only some and `log`
    /// allows no gaps.
    next_compacted_sub: Sub,
}

impl KeyImporter {
    #[must_use]
    pub fn new(compacted: Revision) -> Self {
        Self { compacted, next_compacted_sub: Sub(0) }
    }

    /// Imports the next record, keeping its revisions and version. Returns the key's previous lease.
    pub fn add(&mut self, batch: &mut Batch, change: &Change) -> LeaseId {
        let Change { kind, sub, kv, .. } = change;
        let key = &kv.key[..];
        let revision = Revision(kv.mod_revision);
        let sub = *sub;
        let create = Revision(kv.create_revision);
        let version = kv.version;
        let lease = LeaseId(kv.lease);
        let value = Value::Inline(&kv.value);

        let encoded = batch.get(&Key::Cur(key));
        let before = encoded.as_deref().map(Stored::decode);
        let new = (*kind == Kind::Put).then_some(NewVersion { create, version, lease, value });
        // The log has nothing below the compacted revision, and no replaced versions at it.
        if revision > self.compacted {
            super::change::log(batch, (revision, sub), Record { key, new, before });
        } else if revision == self.compacted {
            batch.put(&Key::Log { revision, sub: self.next_compacted_sub }, Record { key, new, before: None }.encode());
            self.next_compacted_sub = self.next_compacted_sub.next();
        }

        let after = new.map(|_| Stored { create, modified: revision, sub, version, lease, value });
        heads::update(batch, key, before, after);
        if let Some(after) = after {
            batch.put(&Key::Cur(key), after.encode());
            if before.is_none() {
                count::created(batch, key);
            }
        } else if before.is_some() {
            batch.delete(&Key::Cur(key));
            batch.put(&Key::Gone(key), encode_gone(revision));
            count::deleted(batch, &[key]);
        }
        before.map_or(LeaseId::NONE, |before| before.lease)
    }
}
