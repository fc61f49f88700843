//! A batch's writes to one family, in key order.
//!
//! Writes mostly arrive sorted, as changes and lease expiry always do. That is a B-tree's worst case, because each key
//! is compared with the whole last node of every level, so sorted writes are appended to a vector instead.

use std::{
    collections::{BTreeMap, btree_map},
    iter::{Chain, Map},
    ops::Bound::{self, Excluded, Included, Unbounded},
    slice,
};

use bytes::Bytes;

/// An encoded key and its value, or `None` for a delete.
type Write = (Vec<u8>, Option<Bytes>);
type BorrowedWrite<'a> = (&'a Vec<u8>, &'a Option<Bytes>);

/// Writes within bounds, ascending.
pub(super) type Range<'a> = Chain<
    btree_map::Range<'a, Vec<u8>, Option<Bytes>>,
    Map<slice::Iter<'a, Write>, fn(&'a Write) -> BorrowedWrite<'a>>,
>;

#[derive(Default)]
pub(super) struct Writes {
    tree: BTreeMap<Vec<u8>, Option<Bytes>>,
    /// Ascending, and above all of `tree`.
    appended: Vec<Write>,
}

impl Writes {
    /// Inserts a write, and returns the earlier write to the same key, if any. `Some(None)` is an earlier delete.
    pub(super) fn insert(&mut self, key: Vec<u8>, value: Option<Bytes>) -> Option<Option<Bytes>> {
        let last = self.appended.last().map(|(last, _)| last).or_else(|| self.tree.keys().next_back());
        if last.is_none_or(|last| *last < key) {
            self.appended.push((key, value));
            return None;
        }
        // The key is out of order. Empty `appended` first, because its keys must stay above all of `tree`.
        self.tree.extend(self.appended.drain(..));
        self.tree.insert(key, value)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        let appended = self.appended.binary_search_by(|(other, _)| other.as_slice().cmp(key));
        appended.map_or_else(|_| self.tree.get(key), |at| Some(&self.appended[at].1))
    }

    /// # Panics
    /// May panic if `from` is above `to`.
    pub(super) fn range<'a>(&'a self, from: &[u8], to: Bound<&[u8]>) -> Range<'a> {
        let below = |key: &[u8]| self.appended.partition_point(|(other, _)| other.as_slice() < key);
        let at_or_below = |key: &[u8]| self.appended.partition_point(|(other, _)| other.as_slice() <= key);
        let end = match to {
            Included(to) => at_or_below(to),
            Excluded(to) => below(to),
            Unbounded => self.appended.len(),
        };
        let borrow: fn(&'a Write) -> BorrowedWrite<'a> = |(key, value)| (key, value);
        self.tree.range::<[u8], _>((Included(from), to)).chain(self.appended[below(from)..end].iter().map(borrow))
    }

    pub(super) fn len(&self) -> usize {
        self.tree.len() + self.appended.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns all writes in ascending order.
    pub(super) fn into_all(self) -> impl Iterator<Item = Write> {
        self.tree.into_iter().chain(self.appended)
    }
}
