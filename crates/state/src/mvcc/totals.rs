//! Reuses the counts of earlier reads, because every limited range must also report how many keys it has in all.
//!
//! - A range that is read repeatedly at the current revision is counted once. Later reads correct that count with the
//!   changes since.
//! - A page at a fixed revision leaves the number of remaining keys for the page that follows it.

use conclave_storage::{
    engine::{Count, CountKey, Read, View},
    types::Revision,
};

use super::{
    Effort, Position,
    counter::{Growth, GrowthStep, has_partial_revision},
    query::{KeyRange, Span},
};

/// The most work, in the units of [`Effort`], that is spent on correcting a count. Counting again takes about as much.
const MAX_CORRECTION_UNITS: u64 = 512;

/// The counts available to one read.
pub(super) struct Totals<'r> {
    /// The view through which the cache of counts is reached. `None` during apply, which has no cached counts.
    view: Option<&'r View>,
    /// The store's current and compacted revisions.
    at: Position,
    /// The revision that the request names, if any.
    fixed: Option<Revision>,
}

impl<'r> Totals<'r> {
    pub(super) fn new(read: &'r impl Read, at: Position, requested: Revision) -> Self {
        Self { view: read.as_view(), at, fixed: (requested.0 > 0).then_some(requested) }
    }

    /// Returns the number of keys in `range`, if an earlier count helps.
    pub(super) fn get(&self, range: &KeyRange) -> Option<u64> {
        let view = self.view?;
        let known = view.counts().get(&self.key(range)?)?;
        if known.revision == self.revision() {
            return Some(known.keys);
        }

        let keys = self.corrected(view, range, known)?;
        self.insert(range, keys);
        Some(keys)
    }

    /// Caches the number of keys in `range` for later reads.
    ///
    /// After a crash, the store can hold the first part of the next revision. Nothing is cached then, because the
    /// count could include those changes.
    pub(super) fn insert(&self, range: &KeyRange, keys: u64) {
        if let Some(view) = self.view
            && let Some(key) = self.key(range)
            && !has_partial_revision(view, self.at)
        {
            view.counts().insert(key, Count { revision: self.revision(), keys });
        }
    }

    fn revision(&self) -> Revision {
        self.fixed.unwrap_or(self.at.revision)
    }

    /// Returns the range's key in the cache. An empty range and a single key are not cached, and get `None`.
    fn key(&self, range: &KeyRange) -> Option<CountKey> {
        let Span::List { from, to } = range.span() else { return None };
        Some(CountKey { from: from.to_vec(), to: to.map(<[u8]>::to_vec), revision: self.fixed })
    }

    /// Brings an older count up to the current revision, if that is cheaper than counting.
    fn corrected(&self, view: &View, range: &KeyRange, known: Count) -> Option<u64> {
        if known.revision < self.at.compacted {
            return None;
        }

        // `Growth` reads the change log since the known count, and sums the keys created minus those deleted. It gives
        // up after `max_units`, which is lower for a range with few keys. So the step needs no limit of its own.
        let max_units = known.keys.min(MAX_CORRECTION_UNITS);
        let mut growth = Growth::new(view, known.revision, self.at, max_units)?;
        let mut effort = Effort::UNLIMITED;
        let GrowthStep::Done(gained) = growth.step(view, range, &mut effort) else { return None };
        // A compaction may have dropped changes while they were read.
        if !view.counts().has_history_after(known.revision) {
            return None;
        }
        known.keys.checked_add_signed(gained)
    }
}
