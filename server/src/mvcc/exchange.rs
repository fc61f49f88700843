//! The key space as etcd keeps it, one list by revision: the versions that were valid at the compacted revision and the
//! deletions of that revision itself, then every change. [`retell`] makes the list, [`Adoption`] takes it in.

use std::{collections::BinaryHeap, ops::ControlFlow};

use bytes::Bytes;
use conclave_proto::mvccpb::KeyValue;

use super::{
    Change, KeyRange, Kind, Position, count, feed, lost_history,
    past::{self, Vanished},
    range::Moment,
    value::{New, Place, Record, Stored, encode_gone},
};
use crate::{
    engine::{Batch, Key, Read},
    types::{LeaseId, Revision, Sub},
};

/// How [`retell`] goes.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// As is quickest.
    Any,
    /// Old versions lie by key: they are walked once for each `memory` bytes of their keys.
    Revisions { memory: usize },
}

type Visit<'v> = dyn FnMut(Change) -> ControlFlow<()> + 'v;
/// Of a deletion there is no version.
type VisitOld<'v> = dyn FnMut(Place, &[u8], Option<Stored<'_>>) -> ControlFlow<()> + 'v;
/// Where it stands, whether it is a deletion, and its key.
type Named = (Place, bool, Box<[u8]>);

/// Visits the list. No history that `at` has may be dropped meanwhile.
pub fn retell(read: &impl Read, at: Position, order: Order, visit: &mut Visit<'_>) {
    let mut told = || {
        let flow = match order {
            _ if at.compacted <= Revision::FIRST => ControlFlow::Continue(()),
            Order::Any => old(read, at, &mut |place, key, stored| visit(change(place, key, stored)))?,
            Order::Revisions { memory } => old_in_order(read, at, memory, visit)?,
        };
        if flow.is_break() {
            return Ok(());
        }
        feed::walk(read, at.compacted.max(Revision::FIRST).next(), at.revision, &mut |revision, sub, encoded| {
            visit(feed::change(revision, sub, &Bytes::copy_from_slice(encoded), false))
        })
    };
    told().unwrap_or_else(|Vanished| lost_history(at, at.compacted));
}

fn change((revision, sub): Place, key: &[u8], stored: Option<Stored<'_>>) -> Change {
    let key = Bytes::copy_from_slice(key);
    let (kind, kv) = match stored {
        Some(stored) => (Kind::Put, stored.with_value(key, Bytes::copy_from_slice(stored.value))),
        None => (Kind::Delete, KeyValue { key, mod_revision: revision.0, ..KeyValue::default() }),
    };
    Change { kind, sub, kv, prev: None }
}

/// What the list has up to the compacted revision.
fn old(read: &impl Read, at: Position, visit: &mut VisitOld<'_>) -> Result<ControlFlow<()>, Vanished> {
    let mut flow = ControlFlow::Continue(());
    let moment = Moment::of(at, at.compacted).expect("the compacted revision can be read");
    moment.walk(read, &KeyRange::From(Bytes::from_static(&[0])), &mut |key, stored| {
        flow = visit(stored.made_by(), key, Some(stored));
        flow
    })?;
    if flow.is_continue() && feed::changed_anything(read, at.compacted) {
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

fn version(read: &impl Read, key: &[u8], revision: Revision) -> Result<Option<Change>, Vanished> {
    let mut found = None;
    past::walk_one(read, key, revision, &mut |key, stored| {
        found = Some(change(stored.made_by(), key, Some(stored)));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

fn old_in_order(
    read: &impl Read,
    at: Position,
    memory: usize,
    visit: &mut Visit<'_>,
) -> Result<ControlFlow<()>, Vanished> {
    let weight = |key: &[u8]| size_of::<Named>() + key.len();
    let mut next = Some(((Revision(0), Sub(0)), false));
    while let Some(from) = next.take() {
        // The latest is on top, and makes way for earlier ones; the next pass begins at the earliest that did.
        let (mut earliest, mut held) = (BinaryHeap::<Named>::new(), 0);
        let _ = old(read, at, &mut |place, key, stored| {
            let rank = (place, stored.is_none());
            if rank >= from && next.is_none_or(|next| rank < next) {
                earliest.push((rank.0, rank.1, key.into()));
                held += weight(key);
            }
            while held > memory && earliest.len() > 1 {
                let (place, deleted, key) = earliest.pop().expect("there are several");
                (next, held) = (Some((place, deleted)), held - weight(&key));
            }
            ControlFlow::Continue(())
        })?;
        for (place, deleted, key) in earliest.into_sorted_vec() {
            let found = if deleted { Some(change(place, &key, None)) } else { version(read, &key, at.compacted)? };
            if visit(found.ok_or(Vanished)?).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Fills an empty key space from the list. Below the compacted revision it may have more than is needed, as etcd's has while
/// it compacts; above, it has no gap, and deletes only what is there.
pub struct Adoption {
    compacted: Revision,
    /// etcd keeps only some changes of the compacted revision, and `log` has no gaps: there they are numbered anew.
    next: Sub,
}

impl Adoption {
    #[must_use]
    pub fn new(compacted: Revision) -> Self {
        Self { compacted, next: Sub(0) }
    }

    /// The next of the list, with the revisions and the version that it has. Returns the lease that the key hung on before.
    pub fn add(&mut self, batch: &mut Batch, Change { kind, sub, kv, .. }: &Change) -> LeaseId {
        let (key, revision, sub) = (&kv.key[..], Revision(kv.mod_revision), *sub);
        let (create, version, lease, value) =
            (Revision(kv.create_revision), kv.version, LeaseId(kv.lease), &kv.value[..]);
        let holder = batch.get(&Key::Cur(key));
        let before = holder.as_deref().map(Stored::decode);
        let new = (*kind == Kind::Put).then_some(New { create, version, lease, value });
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
