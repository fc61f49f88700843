//! Remembers key ranges that hold only tombstones, so that scans can jump over them.
//!
//! A deleted key slows scans down until it is compacted away. Without this cache, reading the head of a queue would
//! step over every job completed before it.
//!
//! Readers find the ranges, but a reader's view may be outdated. A range therefore goes through two states:
//!
//! 1. *Watched*: the writer removes each key from the range before it puts that key.
//! 2. *Confirmed*: a reader found the range empty in a view that includes all batches from before it was watched.
//!
//! For example, a scan of the view after batch 5 finds `a..m` empty when the writer is at batch 7. Batch 6 or 7 may have
//! put a key there, so the range is only watched, since 7. A scan of view 7 or later that finds it empty confirms it.
//!
//! Scans use only confirmed ranges, and only in views at least as new as the confirmation. Forgetting a range is always
//! safe.
//!
//! A view's batch number (`view_batches`) is only a lower bound, because `Engine::view` reads the count before it takes
//! the snapshot. It can prove that a view includes a batch, but never that the view lacks one.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::Mutex,
};

use super::{Batch, Family};
use crate::sync::lock;

/// Per family. The range with the fewest tombstones is evicted first.
const MAX_RANGES: usize = 256;
/// An eviction leaves some room, so that the ranges are sorted rarely.
const RANGES_AFTER_EVICTION: usize = MAX_RANGES * 3 / 4;
/// Longer keys are not stored, which bounds the memory.
const MAX_KEY_BYTES: usize = 4096;
/// Adjacent ranges are merged once both are this many batches old. The result is only valid from the later
/// confirmation, so merging at once would hide the older range from views that are still in use.
const MERGE_AFTER_BATCHES: u64 = 32;

/// The exclusive end of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Before(Vec<u8>),
    Unbounded,
}

impl End {
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Before(key) => Some(key),
            Self::Unbounded => None,
        }
    }

    pub(super) fn is_after(&self, key: &[u8]) -> bool {
        self.key().is_none_or(|end| key < end)
    }
}

/// A key range without entries, as found by one scan.
pub(super) struct Gap {
    pub(super) from: Vec<u8>,
    pub(super) end: End,
    pub(super) tombstones: u64,
}

#[derive(Clone, Debug)]
struct Range {
    end: End,
    is_confirmed: bool,
    /// The writer's latest batch when the range entered its current state. No later batch has put a key in the range.
    ///
    /// A view that includes this batch may confirm a watched range, and may skip a confirmed one.
    since: u64,
    /// An estimate of the work that skipping the range saves. It only decides which ranges are forgotten.
    tombstones: u64,
}

/// The disjoint ranges of one family, by their first key.
#[derive(Default)]
struct Ranges(BTreeMap<Vec<u8>, Range>);

struct State {
    families: [Ranges; Family::STORED.len()],
    /// The number of batches so far. It includes the batch being written, so no view is newer.
    batches: u64,
}

pub(super) struct EmptyRanges {
    state: Mutex<State>,
    /// The shortest run of tombstones that is worth a range.
    pub(super) min_tombstones: u64,
}

impl EmptyRanges {
    pub(super) fn new(min_tombstones: u64) -> Self {
        Self { state: Mutex::new(State { families: Default::default(), batches: 0 }), min_tombstones }
    }

    /// Removes the keys that a batch puts from all ranges. Must be called before the batch is written.
    pub(super) fn before_write(&self, batch: &Batch) {
        let mut state = lock(&self.state);
        state.batches += 1;
        for (family, ranges) in Family::STORED.into_iter().zip(&mut state.families) {
            if ranges.0.is_empty() {
                continue;
            }
            for (key, _) in batch.written(family).filter(|(_, value)| value.is_some()) {
                ranges.remove_key(key, self.min_tombstones);
            }
            ranges.evict();
        }
    }

    /// Forgets all ranges. Must be called before the store is replaced, which counts as a batch.
    pub(super) fn before_replace(&self) {
        let mut state = lock(&self.state);
        *state = State { families: Default::default(), batches: state.batches + 1 };
    }

    /// Records a gap found in a view with at least `view_batches` batches.
    pub(super) fn record(&self, family: Family, gap: &Gap, view_batches: u64) {
        let has_long_key = gap.from.len() > MAX_KEY_BYTES || gap.end.key().is_some_and(|end| end.len() > MAX_KEY_BYTES);
        let is_zero_width = !gap.end.is_after(&gap.from);
        if has_long_key || is_zero_width {
            return;
        }
        let mut state = lock(&self.state);
        let latest_batch = state.batches;
        debug_assert!(view_batches <= latest_batch, "no view is newer than the writer's latest batch");
        let ranges = &mut state.families[family as usize];
        ranges.cover(gap, view_batches, latest_batch);
        ranges.evict();
    }

    /// Returns the first part of `from..end` that may have entries in a view with at least `view_batches` batches.
    ///
    /// If `a..d` and `k..p` are confirmed, the result is `d..k` for `b..z`, and `None` for `b..c`.
    pub(super) fn first_unknown(
        &self,
        family: Family,
        from: &[u8],
        end: &End,
        view_batches: u64,
    ) -> Option<(Vec<u8>, End)> {
        let state = lock(&self.state);
        let ranges = &state.families[family as usize];
        let first = ranges.containing(from).map_or(from, |(start, _)| start);
        let overlapping =
            ranges.0.range::<[u8], _>((Included(first), Unbounded)).take_while(|(start, _)| end.is_after(start));

        let mut from = from;
        for (start, range) in overlapping.filter(|(_, range)| range.is_confirmed && range.since <= view_batches) {
            if from < start.as_slice() {
                return Some((from.to_vec(), End::Before(start.clone())));
            }
            // Skip the empty range. Nothing follows an unbounded one.
            from = range.end.key()?;
        }
        end.is_after(from).then(|| (from.to_vec(), end.clone()))
    }
}

impl Ranges {
    fn containing(&self, key: &[u8]) -> Option<(&[u8], &Range)> {
        let (start, range) = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        range.end.is_after(key).then_some((start, range))
    }

    /// Splits the range around `key`. Each side is assumed to get half of the tombstones, so a range that fills up with
    /// keys again is dropped before its fragments cost more than they save.
    fn remove_key(&mut self, key: &[u8], min_tombstones: u64) {
        let Some((start, range)) = self.containing(key) else { return };
        let start = start.to_vec();
        let half = Range { tombstones: range.tombstones / 2, ..range.clone() };
        self.0.remove(&start);
        // The threshold is halved like the count, so a range that was just worth recording survives its first put. That
        // put is often at the range's edge, as at the tail of a queue, and leaves all tombstones on one side.
        if half.tombstones < min_tombstones / 2 || key.len() > MAX_KEY_BYTES {
            return;
        }

        if start.as_slice() < key {
            self.0.insert(start, Range { end: End::Before(key.to_vec()), ..half });
        }
        // Appending a zero byte gives the next possible key.
        let next = [key, &[0]].concat();
        if half.end.is_after(&next) {
            self.0.insert(next, half);
        }
    }

    /// Ensures that no range extends across `key`.
    fn split_at(&mut self, key: &[u8]) {
        let before = self.0.range_mut::<[u8], _>((Unbounded, Excluded(key))).next_back();
        if let Some((_, range)) = before.filter(|(_, range)| range.end.is_after(key)) {
            range.tombstones /= 2;
            let rest = Range { end: std::mem::replace(&mut range.end, End::Before(key.to_vec())), ..*range };
            self.0.insert(key.to_vec(), rest);
        }
    }

    /// Watches all of a gap, and confirms the parts that were already watched at `view_batches`.
    ///
    /// Ranges that cross the gap's ends are split first, because the scan proves nothing about keys outside it. Each
    /// part of the gap is then taken out of the map or created, confirmed if possible, and merged with the previous
    /// part if both were confirmed long enough ago. Finally the parts go back into the map.
    ///
    /// Confirming is safe because no put can be missed: the view includes the batches up to `since`, and later batches
    /// have removed their keys from the range. If the view includes `latest_batch`, a new part is confirmed at once.
    fn cover(&mut self, gap: &Gap, view_batches: u64, latest_batch: u64) {
        self.split_at(&gap.from);
        if let Some(end) = gap.end.key() {
            self.split_at(end);
        }

        // Walk the gap from left to right. Each part is a known range, or the space before the next one.
        let may_merge = |range: &Range| range.is_confirmed && range.since + MERGE_AFTER_BATCHES <= latest_batch;
        let mut parts = Vec::<(Vec<u8>, Range)>::new();
        let mut next = Some(gap.from.clone());
        while let Some(start) = next.filter(|start| gap.end.is_after(start)) {
            let mut range = self.0.remove(&start).unwrap_or_else(|| self.new_watched(&start, gap, latest_batch));
            debug_assert!(self.containing(&start).is_none(), "the ranges are disjoint");
            debug_assert!(
                range.end.is_after(&start) && range.end <= gap.end,
                "each part is a nonempty range within the gap"
            );
            if !range.is_confirmed && range.since <= view_batches {
                // The scan's view may be newer than `view_batches`, and the range may have become empty only in
                // between. Only views from `latest_batch` on are sure to include those deletes.
                range.is_confirmed = true;
                range.since = latest_batch;
            }

            next = range.end.key().map(<[u8]>::to_vec);
            match parts.last_mut() {
                Some((_, last)) if may_merge(last) && may_merge(&range) => {
                    let tombstones = last.tombstones.saturating_add(range.tombstones);
                    *last = Range { since: last.since.max(range.since), tombstones, ..range };
                }
                _ => parts.push((start, range)),
            }
        }
        self.0.extend(parts);
    }

    /// Returns a watched range from `start` up to the next known range or the end of the gap.
    ///
    /// The scan reports only a total, and any one part may hold all the tombstones, so each new part gets the gap's
    /// whole count. An overestimate only keeps a range for longer.
    fn new_watched(&self, start: &[u8], gap: &Gap, latest_batch: u64) -> Range {
        let following = self.0.range::<[u8], _>((Included(start), Unbounded)).next();
        let before_following = following.map_or(End::Unbounded, |(key, _)| End::Before(key.clone()));
        let end = before_following.min(gap.end.clone());
        Range { end, is_confirmed: false, since: latest_batch, tombstones: gap.tombstones }
    }

    /// Drops the ranges with the fewest tombstones once there are too many.
    fn evict(&mut self) {
        if self.0.len() > MAX_RANGES {
            let mut all: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
            all.sort_by_key(|(_, range)| std::cmp::Reverse(range.tombstones));
            self.0.extend(all.into_iter().take(RANGES_AFTER_EVICTION));
        }
    }
}
