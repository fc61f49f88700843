//! Many keys of one family, read together.
//!
//! Leases that end together, and often their keys, are neighbours. To step from one to the next costs a fraction of looking each up in
//! the index and a block of every table (`docs/decisions/storage.md`). So a cursor reads them for as long as they turn out to be neighbours, and the rest
//! is looked up.

use std::borrow::Cow;

use bytes::Bytes;

use super::{Family, Key, Read, Seen, View};

/// Fewer do not pay for making a cursor.
const FEWEST_WALKED: usize = 8;
/// With more than so many other entries between them, two keys are no neighbours.
const MOST_BETWEEN: usize = 3;
/// Keys that are looked up in one call, at most: RocksDB takes so many at a time, and of the largest size they are 48 MiB.
const MOST_AT_ONCE: usize = 32;

/// The values of the first keys.
#[derive(Default)]
struct Found {
    values: Vec<Option<Bytes>>,
    bytes: usize,
    largest: usize,
}

impl Found {
    fn push(&mut self, value: Option<Bytes>) {
        let bytes = value.as_ref().map_or(0, Bytes::len);
        (self.bytes, self.largest) = (self.bytes + bytes, self.largest.max(bytes));
        self.values.push(value);
    }

    /// How many more are likely to make it `enough`. The first one comes alone.
    fn next_at_once(&self, enough: usize) -> usize {
        if self.values.is_empty() { 1 } else { ((enough - self.bytes) / self.largest.max(1)).clamp(1, MOST_AT_ONCE) }
    }
}

impl View {
    /// See [`super::Batch::get_each`].
    pub(super) fn get_each(&self, keys: &[&Key<'_>], enough: usize) -> Vec<Option<Bytes>> {
        let Some(family) = keys.first().map(|key| key.family()) else { return Vec::new() };
        let encoded: Vec<_> = keys.iter().map(|key| key.bytes()).collect();
        let may_be_neighbours = keys.len() >= FEWEST_WALKED && encoded.is_sorted();
        let walked = may_be_neighbours.then(|| self.hastily(|view| view.neighbours(family, &encoded, enough)));
        let mut found = walked.flatten().unwrap_or_default();
        while found.values.len() < keys.len() && found.bytes < enough {
            let from = found.values.len();
            let next = from..keys.len().min(from + found.next_at_once(enough));
            match &*self.seen {
                Seen::Rocks(view) if next.len() > 1 => {
                    let values = view.get_each(family, encoded[next].iter().map(AsRef::as_ref));
                    values.into_iter().for_each(|value| found.push(value));
                }
                _ => keys[next].iter().for_each(|key| found.push(self.get(key))),
            }
        }
        found.values
    }

    /// The first of `keys`, which ascend, and those that follow it closely.
    fn neighbours(&self, family: Family, keys: &[Cow<'_, [u8]>], enough: usize) -> Found {
        let behind_last = [&keys[keys.len() - 1][..], &[0]].concat();
        let mut cursor = self.scan(family, &keys[0], Some(&behind_last));
        let mut found = Found { values: Vec::with_capacity(keys.len()), ..Found::default() };
        for key in keys.iter().map(AsRef::as_ref) {
            let mut steps = 0;
            while cursor.valid() && cursor.key() < key {
                if steps > MOST_BETWEEN {
                    return found;
                }
                cursor.next();
                steps += 1;
            }
            found.push((cursor.valid() && cursor.key() == key).then(|| Bytes::copy_from_slice(cursor.value())));
            if found.bytes >= enough {
                break;
            }
        }
        found
    }
}
