//! Converts the key space to and from etcd's layout, a single list ordered by revision.
//!
//! The list holds the versions valid at the compacted revision, that revision's deletions, and every later change.
//! [`visit_records`] exports it, and [`Adoption`] imports it.

use std::{collections::BinaryHeap, ops::ControlFlow};

use bytes::Bytes;
use conclave_proto::mvccpb::KeyValue;
use conclave_storage::{
    engine::{Batch, Key, Read},
    types::{LeaseId, Revision, Sub},
};

use super::{
    Change, KeyRange, Kind, Position, count, feed,
    large::Value,
    lost_history,
    past::{self, MissingHistory},
    range::ReadRevision,
    value::{ChangePosition, NewVersion, Record, Stored, encode_gone},
};

/// The order in which [`visit_records`] visits records.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// The fastest order.
    Any,
    /// Revision order. Old versions are stored by key, so this takes one scan per `memory` bytes of keys.
    Revisions { memory: usize },
}

type Visit<'v> = dyn FnMut(Change) -> ControlFlow<()> + 'v;
/// The version is `None` for a deletion.
type VisitOld<'v> = dyn FnMut(ChangePosition, &[u8], Option<Stored<'_>>) -> ControlFlow<()> + 'v;
/// A record's revision and sub-revision, deletion flag and key.
type RecordId = (ChangePosition, bool, Box<[u8]>);

/// Visits each record of the list. History readable at `at` must not be dropped meanwhile.
pub fn visit_records(read: &impl Read, at: Position, order: Order, visit: &mut Visit<'_>) {
    let mut reported = || {
        let flow = match order {
            _ if at.compacted <= Revision::FIRST => ControlFlow::Continue(()),
            Order::Any => old(read, at, &mut |position, key, stored| visit(change(read, position, key, stored)))?,
            Order::Revisions { memory } => old_in_order(read, at, memory, visit)?,
        };
        if flow.is_break() {
            return Ok(());
        }
        feed::walk(read, at.compacted.max(Revision::FIRST).next(), at.revision, &mut |revision, sub, encoded| {
            visit(feed::change(read, revision, sub, &Bytes::copy_from_slice(encoded), false))
        })
    };
    reported().unwrap_or_else(|MissingHistory| lost_history(at, at.compacted));
}

fn change(read: &impl Read, (revision, sub): ChangePosition, key: &[u8], stored: Option<Stored<'_>>) -> Change {
    let key = Bytes::copy_from_slice(key);
    let (kind, kv) = match stored {
        Some(stored) => (Kind::Put, stored.with_value(key, stored.value.to_bytes(read))),
        None => (Kind::Delete, KeyValue { key, mod_revision: revision.0, ..KeyValue::default() }),
    };
    Change { kind, sub, kv, prev: None }
}

/// Visits the records up to the compacted revision.
fn old(read: &impl Read, at: Position, visit: &mut VisitOld<'_>) -> Result<ControlFlow<()>, MissingHistory> {
    let mut flow = ControlFlow::Continue(());
    let read_revision = ReadRevision::of(at, at.compacted).expect("the compacted revision can be read");
    read_revision.walk(read, &KeyRange::From(Bytes::from_static(&[0])), &mut |key, stored| {
        flow = visit(stored.change_position(), key, Some(stored));
        flow
    })?;
    if flow.is_continue() && feed::has_changes(read, at.compacted) {
        feed::walk(read, at.compacted, at.compacted, &mut |revision, sub, encoded| {
            let Record { key, new, .. } = Record::decode(encoded);
            if new.is_none() && version(read, key, revision) == Ok(None) {
                flow = visit((revision, sub), key, None);
            }
            flow
        })?;
    }
    Ok(flow)
}

fn version(read: &impl Read, key: &[u8], revision: Revision) -> Result<Option<Change>, MissingHistory> {
    let mut found = None;
    past::walk_one(read, key, revision, &mut |key, stored| {
        found = Some(change(read, stored.change_position(), key, Some(stored)));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

fn old_in_order(
    read: &impl Read,
    at: Position,
    memory: usize,
    visit: &mut Visit<'_>,
) -> Result<ControlFlow<()>, MissingHistory> {
    let weight = |key: &[u8]| size_of::<RecordId>() + key.len();
    let mut next = Some(((Revision(0), Sub(0)), false));
    while let Some(from) = next.take() {
        // The max-heap evicts the latest records. The next pass starts at the earliest one evicted.
        let (mut earliest, mut held) = (BinaryHeap::<RecordId>::new(), 0);
        let _ = old(read, at, &mut |position, key, stored| {
            let rank = (position, stored.is_none());
            if rank >= from && next.is_none_or(|next| rank < next) {
                earliest.push((rank.0, rank.1, key.into()));
                held += weight(key);
            }
            while held > memory && earliest.len() > 1 {
                let (position, deleted, key) = earliest.pop().expect("the list is not empty");
                (next, held) = (Some((position, deleted)), held - weight(&key));
            }
            ControlFlow::Continue(())
        })?;
        for (position, deleted, key) in earliest.into_sorted_vec() {
            let found =
                if deleted { Some(change(read, position, &key, None)) } else { version(read, &key, at.compacted)? };
            if visit(found.ok_or(MissingHistory)?).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Imports the list into an empty key space.
///
/// Below the compacted revision the list may have extra records, as etcd's does during compaction. Above it, the list
/// must have no gaps and delete only existing keys.
pub struct Adoption {
    compacted: Revision,
    /// Next sub-revision of the compacted revision. Its changes are renumbered, because etcd keeps only some and `log`
    /// allows no gaps.
    next: Sub,
}

impl Adoption {
    #[must_use]
    pub fn new(compacted: Revision) -> Self {
        Self { compacted, next: Sub(0) }
    }

    /// Imports the next record, keeping its revisions and version. Returns the key's previous lease.
    pub fn add(&mut self, batch: &mut Batch, Change { kind, sub, kv, .. }: &Change) -> LeaseId {
        let (key, revision, sub) = (&kv.key[..], Revision(kv.mod_revision), *sub);
        let (create, version, lease, value) =
            (Revision(kv.create_revision), kv.version, LeaseId(kv.lease), Value::Inline(&kv.value));
        let holder = batch.get(&Key::Cur(key));
        let before = holder.as_deref().map(Stored::decode);
        let new = (*kind == Kind::Put).then_some(NewVersion { create, version, lease, value });
        if revision > self.compacted {
            super::change::log(batch, (revision, sub), Record { key, new, before });
        } else if revision == self.compacted {
            batch.put(&Key::Log { revision, sub: self.next }, Record { key, new, before: None }.encode());
            self.next = self.next.next();
        }
        if new.is_some() {
            batch.put(&Key::Cur(key), Stored { create, modified: revision, sub, version, lease, value }.encode());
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
