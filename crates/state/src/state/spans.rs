//! Sets of key ranges.
//!
//! A transaction uses them to track the ranges that it deletes: to reject a put of a deleted key, and to avoid scanning
//! a range that an earlier delete has emptied. A key followed by a zero byte is the next possible key, so the span
//! `k..k\0` holds only `k`.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use crate::mvcc::KeyRange;

/// A set of keys stored as disjoint half-open ranges, possibly unbounded. Checking a key takes one lookup, so a request
/// with many nested deletes and puts cannot tie up a thread.
#[derive(Default)]
pub(super) struct Spans(BTreeMap<Vec<u8>, End>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Vec<u8>),
    Open,
}

impl Spans {
    /// Adds a range, or one key if `range_end` is empty. An end at or before the key covers nothing. That includes `"\0"`,
    /// as in etcd's check for duplicate writes.
    pub(super) fn insert_range(&mut self, key: &[u8], range_end: &[u8]) {
        if range_end.is_empty() {
            self.insert(key.to_vec(), End::Before([key, &[0]].concat()));
        } else if key < range_end {
            self.insert(key.to_vec(), End::Before(range_end.to_vec()));
        }
    }

    /// Like `insert_range`, but a `range_end` of `"\0"` means the end of the key space.
    pub(super) fn insert_open_range(&mut self, key: &[u8], range_end: &[u8]) {
        if range_end == b"\0" {
            self.insert(key.to_vec(), End::Open);
        } else {
            self.insert_range(key, range_end);
        }
    }

    /// Joins the span with those that it overlaps or touches.
    fn insert(&mut self, mut from: Vec<u8>, mut to: End) {
        loop {
            // Spans are disjoint, so if the last one that starts at or before `to` does not reach `from`, none does.
            let below = match &to {
                End::Before(to) => self.0.range(..=to.clone()).next_back(),
                End::Open => self.0.last_key_value(),
            };
            let touching = below.filter(|(_, end)| match end {
                End::Before(end) => *end >= from,
                End::Open => true,
            });
            let Some(start) = touching.map(|(start, _)| start.clone()) else { break };
            let end = self.0.remove(&start).expect("it was just found");
            from = from.min(start);
            to = to.max(end);
        }
        self.0.insert(from, to);
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (from, to) in other.0 {
            self.insert(from, to);
        }
    }

    /// Adds a range, unless it names a single key.
    pub(super) fn insert_unless_single_key(&mut self, range: &KeyRange) {
        match range {
            KeyRange::One(_) => {}
            KeyRange::Between { from, to } => self.insert_range(from, to),
            KeyRange::From(from) => self.insert(from.to_vec(), End::Open),
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some((start, end)) = self.covering(key).map(|(start, end)| (start.clone(), end.clone())) else { return };
        self.0.remove(&start);

        // Keep the parts before and after the key, unless they are empty.
        for (from, to) in [(start, End::Before(key.to_vec())), ([key, &[0]].concat(), end)] {
            if to.is_after(&from) {
                self.0.insert(from, to);
            }
        }
    }

    /// The parts of a range that are not in the set, ascending. There are none for a range that names a single key.
    ///
    /// For example, if the set holds `b..d` and `f..h`, the gaps of `c..k` are `d..f` and `h..k`.
    pub(super) fn gaps(&self, range: &KeyRange) -> impl Iterator<Item = KeyRange> {
        // `next` is where the search for a gap continues, or `None` when it is over. `to` is `None` for an open range.
        let (mut next, to) = match range {
            KeyRange::One(_) => (None, None),
            KeyRange::Between { from, to } => (Some(from.clone()), Some(to.clone())),
            KeyRange::From(from) => (Some(from.clone()), None),
        };
        std::iter::from_fn(move || {
            // Spans never touch, so a gap begins where the span that covers `from` ends.
            let mut from = next.take()?;
            match self.covering(&from) {
                Some((_, End::Open)) => return None,
                Some((_, End::Before(end))) => from = Bytes::copy_from_slice(end),
                None => {}
            }

            // The gap ends at the next span within the range, or else with the range.
            let above = self.0.range::<[u8], _>((Bound::Excluded(&from[..]), Bound::Unbounded)).next();
            let inside = above.filter(|(start, _)| to.as_ref().is_none_or(|to| start[..] < to[..]));
            next = inside.map(|(start, _)| Bytes::copy_from_slice(start));
            match next.clone().or_else(|| to.clone()) {
                Some(to) => (from < to).then_some(KeyRange::Between { from, to }),
                None => Some(KeyRange::From(from)),
            }
        })
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.covering(key).is_some()
    }

    fn covering(&self, key: &[u8]) -> Option<(&Vec<u8>, &End)> {
        let below = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        below.filter(|(_, end)| end.is_after(key))
    }
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_slice(),
            Self::Open => true,
        }
    }
}
