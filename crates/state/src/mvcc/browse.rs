//! Walks current keys without reading their values, for listings that skip parts of the key space.

use conclave_storage::{
    engine::{Family, Key, Read},
    types::{LeaseId, Revision},
};

use super::{
    KeyRange, Position, count,
    query::Span,
    value::{Stored, decode_gone},
};

/// The current version of a key, as far as its record has it.
#[derive(Clone, Copy, Debug)]
pub struct KeyInfo<'a> {
    pub key: &'a [u8],
    pub create: Revision,
    pub modified: Revision,
    pub lease: LeaseId,
    pub value_bytes: usize,
    /// `None` for a large value, which is stored separately.
    pub inline_value: Option<&'a [u8]>,
}

/// How [`browse`] continues after a key.
#[derive(Clone, Copy, Debug)]
pub enum Browse {
    Next,
    /// Skip all keys that share this many leading bytes with the current one.
    SkipPrefix(usize),
    Stop,
}

/// Visits the keys of ascending, disjoint `ranges` in order.
pub fn browse(read: &impl Read, ranges: &[KeyRange], visit: &mut dyn FnMut(KeyInfo<'_>) -> Browse) {
    // The first key after the last skipped prefix. It is kept across ranges, because a prefix may span several.
    let mut resume = Vec::new();
    for range in ranges {
        let (from, to) = match range.span() {
            Span::Empty => continue,
            Span::One(key) => (key, Some([key, &[0]].concat())),
            Span::List { from, to } => (from, to.map(<[u8]>::to_vec)),
        };
        let is_past_end = |key: &[u8]| to.as_deref().is_some_and(|to| key >= to);
        let from = from.max(resume.as_slice()).to_vec();
        if is_past_end(&from) {
            continue;
        }

        let mut cursor = read.scan(Family::Cur, &from, to.as_deref());
        while cursor.valid() {
            let key = cursor.key();
            let Stored { create, modified, lease, value, .. } = Stored::decode(cursor.value());
            let inline_value = (!value.is_large()).then(|| value.encoded());
            match visit(KeyInfo { key, create, modified, lease, value_bytes: value.len(), inline_value }) {
                Browse::Next => cursor.next(),
                Browse::Stop => return,
                Browse::SkipPrefix(length) => {
                    // The first key after a prefix: drop its trailing 0xff bytes, and increment the last byte.
                    let Some(last) = key[..length].iter().rposition(|byte| *byte < 0xff) else { return };
                    resume = [&key[..last], &[key[last] + 1]].concat();
                    if is_past_end(&resume) {
                        break;
                    }
                    cursor.seek(&resume);
                }
            }
        }
    }
}

/// Counts the current keys of disjoint `ranges`, using the count index.
pub fn count_in(read: &impl Read, ranges: &[KeyRange]) -> u64 {
    ranges.iter().map(|range| count::count(read, range)).sum()
}

/// Returns the revision of the last deletion since the compaction, among the first `max_keys` deleted keys of `range`.
pub fn last_deletion(read: &impl Read, at: Position, range: &KeyRange, max_keys: usize) -> Option<Revision> {
    let last = match range.span() {
        Span::Empty => None,
        Span::One(key) => read.get(&Key::Gone(key)).map(|value| decode_gone(&value)),
        Span::List { from, to } => {
            let mut cursor = read.scan(Family::Gone, from, to);
            let deletions = std::iter::from_fn(|| {
                let revision = cursor.valid().then(|| decode_gone(cursor.value()))?;
                cursor.next();
                Some(revision)
            });
            deletions.take(max_keys).max()
        }
    };
    last.filter(|revision| *revision > at.compacted)
}
