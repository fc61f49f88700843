//! Writes the puts and deletes of one revision, with the data needed by historical reads and watchers.
//!
//! A change appends a record to `log` and updates the key's current version in `cur`. It also maintains the indexes:
//! `count` (keys per range), `heads` (versions without their values), `idx` (changes by key) and `gone` (deleted keys).
//! These names are column families of the store. A *sub-revision* (`Sub`) is a change's index within its revision.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Family, Key, Read},
    types::{LeaseId, Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;

use super::{
    count, heads,
    large::{self, LARGE_VALUE_BYTES, Value},
    past,
    query::{KeyRange, Span},
    value::{ChangePosition, NewVersion, Record, Stored, encode_gone},
};

/// The size of one *chunk*: the keys that one call deletes, measured by [`delete_cost`]. The last key may exceed it.
/// With the copies in `log`, a chunk adds about twice this to the batch, well below the 16 MiB at which `state` writes
/// a batch.
const DELETE_BYTES: usize = 1 << 20;

/// Extra bytes charged per deleted key, so that a million tiny keys do not form one chunk.
const DELETE_OVERHEAD: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Put,
    Delete,
}

/// A change to one key, with the version it replaced. For a delete, `kv` holds only the key and mod revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub kind: Kind,
    pub sub: Sub,
    pub kv: KeyValue,
    pub prev: Option<KeyValue>,
}

/// The result of one chunk of a deletion.
#[derive(Debug, Default)]
pub struct Deleted {
    /// The deleted key-values, in key order.
    pub kvs: Vec<KeyValue>,
    /// The remainder of the range to delete next, if any.
    pub rest: Option<KeyRange>,
}

/// The changes of one revision, written into a batch as they are made.
///
/// A revision too large for one batch is written in chunks. The caller stores [`Changes::count`] in a resume point,
/// writes the batch, and continues with a new `Changes`. A large deletion continues with the last chunk's `rest`. After
/// a crash between chunks, the entry is reapplied from the resume point. An interrupted deletion then runs over its
/// whole range again, which is correct because only the keys that it has not deleted yet remain.
///
/// As in etcd, some transactions may change a key more than once. Responses then show the immediately preceding
/// version, and watchers see the version from before the revision.
pub struct Changes<'b> {
    batch: &'b mut Batch,
    revision: Revision,
    next_sub: Sub,
    collecting: bool,
    separating_large_values: bool,
    returning_values: bool,
    changes: Vec<Change>,
}

impl<'b> Changes<'b> {
    /// Starts or resumes `revision` (current + 1). `from` is the first free sub-revision: 0, or the previous chunk's
    /// `count`.
    pub fn new(batch: &'b mut Batch, revision: Revision, from: Sub) -> Self {
        Self {
            batch,
            revision,
            next_sub: from,
            collecting: true,
            separating_large_values: true,
            returning_values: true,
            changes: Vec::new(),
        }
    }

    /// Sets whether changes are collected for [`Changes::take`]. Only watchers need them.
    #[must_use]
    pub fn collecting(self, collecting: bool) -> Self {
        Self { collecting, ..self }
    }

    /// Sets whether a large value is stored once, in a record of its own. That needs feature level 3.
    ///
    /// Even with `false`, a large value gets its own record if the value that it replaces had one. That record proves
    /// that the cluster has reached the level.
    #[must_use]
    pub fn separating_large_values(self, separating_large_values: bool) -> Self {
        Self { separating_large_values, ..self }
    }

    /// Sets whether the caller needs the values of the previous versions. If not, large ones may be returned empty.
    #[must_use]
    pub fn returning_values(self, returning_values: bool) -> Self {
        Self { returning_values, ..self }
    }

    /// Returns the batch, whose reads see all changes so far.
    #[must_use]
    pub fn batch(&self) -> &Batch {
        self.batch
    }

    /// Returns the number of changes so far, including earlier chunks.
    #[must_use]
    pub fn count(&self) -> Sub {
        self.next_sub
    }

    /// Returns this chunk's changes in sub-revision order. Empty if collection is disabled.
    #[must_use]
    pub fn take(self) -> Vec<Change> {
        self.changes
    }

    /// Puts a key and returns its previous version.
    pub fn put(&mut self, key: &Bytes, value: &Bytes, lease: LeaseId) -> Option<KeyValue> {
        let encoded = self.batch.get(&Key::Cur(key));
        let before = encoded.as_ref().map(|bytes| Stored::decode(bytes));
        let needs_own_record = value.len() >= LARGE_VALUE_BYTES
            && (self.separating_large_values || before.is_some_and(|before| before.value.is_large()));
        // `cur` and `log` then hold this reference instead of the value.
        let reference = needs_own_record.then(|| large::store(self.batch, (self.revision, self.next_sub), value));
        let new = NewVersion {
            create: before.map_or(self.revision, |before| before.create),
            version: before.map_or(1, |before| before.version + 1),
            lease,
            value: reference.as_ref().map_or(Value::Inline(value), Value::Large),
        };

        let sub = self.append_to_log(Record { key, new: Some(new), before });
        let stored =
            Stored { create: new.create, modified: self.revision, sub, version: new.version, lease, value: new.value };
        self.batch.put(&Key::Cur(key), stored.encode());
        heads::update(self.batch, key, before, Some(stored));

        if before.is_none() {
            count::created(self.batch, key);
        }

        let prev = match (before, &encoded) {
            (Some(before), Some(encoded)) => Some(self.replaced_version(key.clone(), &before, encoded)),
            _ => None,
        };
        if self.collecting {
            let kv = KeyValue {
                key: key.clone(),
                create_revision: new.create.0,
                mod_revision: self.revision.0,
                version: new.version,
                value: value.clone(),
                lease: lease.0,
            };
            self.collect(Kind::Put, sub, kv, prev.as_ref());
        }
        prev
    }

    /// Deletes the keys in the range, up to one chunk.
    pub fn delete(&mut self, range: &KeyRange) -> Deleted {
        self.delete_parts(range, std::iter::once(range.clone()))
    }

    /// As [`Changes::delete`], but scans only `parts`: ascending subranges that hold all existing keys of the range.
    pub fn delete_parts(&mut self, range: &KeyRange, parts: impl Iterator<Item = KeyRange>) -> Deleted {
        let (to_delete, rest) = match range.span() {
            Span::Empty => return Deleted::default(),
            Span::One(key) => {
                let found = self.batch.get(&Key::Cur(key)).map(|bytes| (Bytes::copy_from_slice(key), bytes));
                (found.into_iter().collect(), None)
            }
            Span::List { .. } => self.next_chunk(range, parts),
        };

        let kvs: Vec<KeyValue> = to_delete.into_iter().map(|(key, bytes)| self.delete_one(key, &bytes)).collect();
        count::deleted(self.batch, &kvs.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>());
        Deleted { kvs, rest }
    }

    /// Deletes `keys` in order, up to one chunk. The keys must exist and be distinct.
    ///
    /// This is faster than one call per key. `count` has a counter for each range of keys, and finding a key's counter
    /// costs as much as deleting the key, so the counters are updated for all keys together.
    pub fn delete_each(&mut self, keys: &[&Bytes]) -> Vec<KeyValue> {
        let records = self.batch.get_each(&keys.iter().map(|key| Key::Cur(key)).collect::<Vec<_>>(), DELETE_BYTES);
        let mut kvs = Vec::with_capacity(records.len());
        let mut bytes = 0;
        for (key, encoded) in keys.iter().zip(records) {
            let encoded = encoded.expect("a key that is to be deleted exists");
            bytes += delete_cost(key, &encoded);
            kvs.push(self.delete_one(Bytes::clone(key), &encoded));
            // `get_each` may stop anywhere after `DELETE_BYTES` of records, depending on the engine. A key's cost is at
            // least the size of its record, so this limit is reached no later, and all members delete the same keys.
            if bytes >= DELETE_BYTES {
                break;
            }
        }

        let mut deleted_keys: Vec<_> = kvs.iter().map(|kv| &kv.key[..]).collect();
        deleted_keys.sort_unstable();
        count::deleted(self.batch, &deleted_keys);
        kvs
    }

    /// Returns the next chunk of keys, each with its encoded record in `cur`, and the remainder of the range.
    fn next_chunk(
        &self,
        range: &KeyRange,
        parts: impl Iterator<Item = KeyRange>,
    ) -> (Vec<(Bytes, Bytes)>, Option<KeyRange>) {
        let mut to_delete = Vec::new();
        let mut bytes = 0;
        for part in parts {
            let Span::List { from, to } = part.span() else { continue };
            let mut current = self.batch.scan(Family::Cur, from, to);
            while current.valid() {
                if bytes >= DELETE_BYTES {
                    return (to_delete, Some(range.at_or_above(Bytes::copy_from_slice(current.key()))));
                }
                bytes += delete_cost(current.key(), current.value());
                to_delete.push((Bytes::copy_from_slice(current.key()), Bytes::copy_from_slice(current.value())));
                current.next();
            }
        }
        (to_delete, None)
    }

    /// Deletes a key whose record in `cur` is `encoded`, and returns that version. Unlike `put`, this leaves `count` to
    /// the caller, which updates it once for the whole chunk.
    fn delete_one(&mut self, key: Bytes, encoded: &Bytes) -> KeyValue {
        let before = Stored::decode(encoded);
        let sub = self.append_to_log(Record { key: &key, new: None, before: Some(before) });
        self.batch.delete(&Key::Cur(&key));
        heads::update(self.batch, &key, Some(before), None);
        self.batch.put(&Key::Gone(&key), encode_gone(self.revision));

        let prev = self.replaced_version(key, &before, encoded);
        if self.collecting {
            let kv = KeyValue { key: prev.key.clone(), mod_revision: self.revision.0, ..KeyValue::default() };
            self.collect(Kind::Delete, sub, kv, Some(&prev));
        }
        prev
    }

    /// Returns the replaced version, which was decoded from `encoded`. Loads a large value only if it is needed.
    fn replaced_version(&self, key: Bytes, before: &Stored<'_>, encoded: &Bytes) -> KeyValue {
        if before.value.is_large() && !self.collecting && !self.returning_values {
            return before.with_value(key, Bytes::new());
        }
        before.key_value(self.batch(), key, encoded)
    }

    /// Writes the change at the next sub-revision.
    fn append_to_log(&mut self, record: Record<'_>) -> Sub {
        let sub = self.next_sub;
        log(self.batch, (self.revision, sub), record);
        if let Some(before) = record.before {
            // If the old value has a record of its own, list that record for deletion by a later compaction.
            large::supersede(self.batch, self.revision, before.value);
        }
        self.next_sub = sub.next();
        sub
    }

    /// Records a change for watchers.
    ///
    /// Watchers see the version from before the revision, even if the revision already changed the key. A key created
    /// in this revision has no previous version, even if the revision deleted it first.
    fn collect(&mut self, kind: Kind, sub: Sub, kv: KeyValue, just_before: Option<&KeyValue>) {
        let prev = match just_before {
            Some(_) if kv.create_revision == self.revision.0 => None,
            Some(before) if before.mod_revision == self.revision.0 => self.before_revision(&kv.key),
            before => before.cloned(),
        };
        self.changes.push(Change { kind, sub, kv, prev });
    }

    /// Returns the version that a changed key had before this revision.
    fn before_revision(&self, key: &Bytes) -> Option<KeyValue> {
        let mut found = None;
        let previous_revision = Revision(self.revision.0 - 1);
        let walked = past::walk_one(self.batch, key, previous_revision, &mut |_, stored| {
            found = Some(stored.with_value(key.clone(), stored.value.to_bytes(self.batch())));
            ControlFlow::Continue(())
        });
        walked.expect("all changes of the current revision are present");
        found
    }
}

/// The bytes that deleting a key with this record of `cur` adds to a chunk.
fn delete_cost(key: &[u8], record: &[u8]) -> usize {
    key.len() + record.len() + Stored::decode(record).value.referenced_bytes() + DELETE_OVERHEAD
}

/// Writes a change to `log` and, if it is indexed, to `idx`.
fn log(batch: &mut Batch, (revision, sub): ChangePosition, record: Record<'_>) {
    batch.put(&Key::Log { revision, sub }, record.encode());
    if past::is_indexed(&record) {
        batch.put(&Key::Idx { key: record.key.into(), revision, sub }, Bytes::new());
    }
}
