//! A cursor that jumps over the ranges known to be empty, and reports new ones (see `empty_ranges`).
//!
//! A backend's cursor steps over tombstones until it finds an entry or reaches its upper bound. The only way to keep it
//! out of an empty range is therefore to end it there. If `d..k` is known to be empty, a scan of `a..z` has two *parts*,
//! `a..d` and `k..z`, and opens a backend cursor for each.

use super::{
    Family, View,
    backend::{BoxedCursor, RawCursor},
    empty_ranges::{End, Gap},
};

/// Opening a backend cursor costs about as much as stepping over this many tombstones.
const OPEN_COST: u64 = 16;

/// Moves only forward.
pub(super) struct SkippingCursor<'a> {
    view: &'a View,
    family: Family,
    end: End,
    /// The cursor over the current part, and the end of that part. `None` after the last entry.
    part: Option<(BoxedCursor<'a>, End)>,
    /// The lowest key on which the current move could land.
    target: Vec<u8>,
}

impl<'a> SkippingCursor<'a> {
    pub(super) fn new(view: &'a View, family: Family, from: &[u8], to: Option<&[u8]>) -> Self {
        let end = to.map_or(End::Unbounded, |to| End::Before(to.to_vec()));
        let mut cursor = Self { view, family, end, part: None, target: Vec::new() };
        cursor.seek(from);
        cursor
    }

    /// Opens the first part at or above `from`. Returns `None` if the rest of the scan is known to be empty.
    ///
    /// All views share the known ranges, so the number of write batches that the view includes decides
    /// which of them hold for this one. `view.gave_up` is the flag that a bounded scan sets at too many tombstones.
    fn open_part(&self, from: &[u8]) -> Option<(BoxedCursor<'a>, End)> {
        let view = self.view;
        let (from, end) =
            view.caches.empty_ranges.first_unknown(self.family, from, &self.end, view.included_batches)?;
        Some((view.raw.scan(self.family, &from, end.key(), view.gave_up.as_deref()), end))
    }

    /// Completes a `seek` or `next`. `skipped_before` is the backend's running count of tombstones before that move.
    fn finish_move(&mut self, skipped_before: u64) {
        let view = self.view;

        // While the current part is exhausted, drop it and open the next one, if any.
        let mut reopened = 0;
        while let Some((_, end)) = self.part.take_if(|(cursor, _)| !cursor.valid()) {
            // A bounded scan has stopped at too many tombstones. Entries may follow, so no gap may be reported.
            if view.has_given_up() {
                return;
            }
            if end < self.end {
                self.part = end.key().and_then(|from| self.open_part(from));
                reopened += 1;
            }
        }

        debug_assert!(
            !self.valid() || (self.key() >= self.target.as_slice() && self.end.is_after(self.key())),
            "a move lands between its target and the end of the scan"
        );

        // No entry lies between `target` and the new position. Report that gap if it was expensive to cross.
        let tombstones = view.raw.tombstones_skipped() - skipped_before + reopened * OPEN_COST;
        if tombstones >= view.caches.empty_ranges.min_tombstones {
            let end = if self.valid() { End::Before(self.key().to_vec()) } else { self.end.clone() };
            view.caches.empty_ranges.record(
                self.family,
                &Gap { from: self.target.clone(), end, tombstones },
                view.included_batches,
            );
        }
    }

    fn current(&self) -> &BoxedCursor<'a> {
        &self.part.as_ref().expect("the caller checked `valid`").0
    }
}

impl RawCursor for SkippingCursor<'_> {
    fn valid(&self) -> bool {
        self.part.is_some()
    }

    fn key(&self) -> &[u8] {
        self.current().key()
    }

    fn value(&self) -> &[u8] {
        self.current().value()
    }

    fn next(&mut self) {
        let Some((cursor, _)) = &mut self.part else { return };
        let skipped = self.view.raw.tombstones_skipped();
        // Appending a zero byte gives the next possible key.
        cursor.key().clone_into(&mut self.target);
        self.target.push(0);
        cursor.next();
        self.finish_move(skipped);
    }

    fn seek(&mut self, key: &[u8]) {
        let skipped = self.view.raw.tombstones_skipped();
        key.clone_into(&mut self.target);
        match &mut self.part {
            Some((cursor, end)) if end.is_after(key) => cursor.seek(key),
            _ => self.part = self.open_part(key),
        }
        self.finish_move(skipped);
    }
}
