//! What the writer found where it asked for the first entry from some key on.
//!
//! Each key that is created or deleted asks so for its piece of the count index. There are few pieces and each is overwritten all the
//! time, so the store would search thousands of versions for what the writer wrote there itself (`docs/decisions/storage.md`).

use std::{
    collections::BTreeMap,
    ops::Bound::{Included, Unbounded},
};

use bytes::Bytes;

/// What an entry takes beside its bytes: three allocations and its place in the tree.
const OVERHEAD: usize = 128;

/// Entries of one family, each with a stretch in front of it in which the store has none. Stretches do not overlap.
pub(super) struct Firsts {
    entries: BTreeMap<Vec<u8>, First>,
    bytes: usize,
    /// Beyond so many bytes all is forgotten.
    most: usize,
}

struct First {
    /// The least key from which it is known to be the first.
    from: Vec<u8>,
    value: Bytes,
}

impl First {
    fn bytes(&self, key: &[u8]) -> usize {
        key.len() + self.from.len() + self.value.len() + OVERHEAD
    }
}

impl Firsts {
    pub(super) fn new(most: usize) -> Self {
        Self { entries: BTreeMap::new(), bytes: 0, most }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The first entry at or above `at`; none: that is not known.
    pub(super) fn get(&self, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        let (key, first) = self.entries.range::<[u8], _>((Included(at), Unbounded)).next()?;
        (first.from.as_slice() <= at).then(|| (key.clone(), first.value.clone()))
    }

    /// The store said that this is the first entry at or above `from`.
    pub(super) fn found(&mut self, from: Vec<u8>, key: Vec<u8>, value: Bytes) {
        self.forget(&key);
        let first = First { from, value };
        self.bytes += first.bytes(&key);
        self.entries.insert(key, first);
        self.keep_bound();
    }

    /// The key is put or deleted.
    pub(super) fn written(&mut self, key: &[u8], value: Option<&Bytes>) {
        let Some(value) = value else { return self.forget(key) };
        let Some((next, first)) = self.entries.range_mut::<[u8], _>((Included(key), Unbounded)).next() else { return };
        if next == key {
            self.bytes = self.bytes + value.len() - first.value.len();
            first.value = value.clone();
            self.keep_bound();
        } else if first.from.as_slice() <= key {
            // It cuts the stretch in two.
            let from = std::mem::replace(&mut first.from, [key, &[0]].concat());
            self.bytes = self.bytes + first.from.len() - from.len();
            self.found(from, key.to_vec(), value.clone());
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.most);
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.entries.iter().map(|(key, first)| first.bytes(key)).sum()
    }

    fn forget(&mut self, key: &[u8]) {
        self.bytes -= self.entries.remove(key).map_or(0, |first| first.bytes(key));
    }

    fn keep_bound(&mut self) {
        if self.bytes > self.most {
            self.clear();
        }
    }
}
