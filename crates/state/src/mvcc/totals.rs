//! Reuses the counts of earlier reads, because every limited range must also report how many keys it has in all.
//!
//! - A range that is read repeatedly at the current revision is counted once. Later reads correct that count with the
//!   changes since.
//! - A page at a fixed revision leaves the number of remaining keys for the page that follows it.

use conclave_storage::{
    engine::{Count, CountKey, Counts, Key, Read},
    types::{Revision, Sub},
};

use super::{
    Position,
    past::{self, MissingHistory},
    query::{KeyRange, Span},
};

/// The most changes that are read to correct a count. Counting again visits about as many keys.
const MAX_CHANGES: u64 = 512;

/// The counts available to one read.
pub(super) struct Totals<'r, R> {
    read: &'r R,
    at: Position,
    /// The revision that the request names, if any.
    fixed: Option<Revision>,
}

impl<'r, R: Read> Totals<'r, R> {
    pub(super) fn new(read: &'r R, at: Position, requested: Revision) -> Self {
        Self { read, at, fixed: (requested.0 > 0).then_some(requested) }
    }

    /// Returns the number of keys in `range`. Calls `count` if no earlier count helps.
    pub(super) fn get_or(
        &self,
        range: &KeyRange,
        count: impl FnOnce() -> Result<u64, MissingHistory>,
    ) -> Result<u64, MissingHistory> {
        let Some((counts, key)) = self.slot(range) else { return count() };
        let keys = match counts.get(&key) {
            Some(known) if known.revision == self.revision() => return Ok(known.keys),
            known => known.and_then(|known| self.corrected(counts, range, known)).map_or_else(count, Ok)?,
        };
        self.insert(range, keys);
        Ok(keys)
    }

    pub(super) fn insert(&self, range: &KeyRange, keys: u64) {
        // After a crash, a view can hold the first part of the next revision.
        let next_change = Key::Log { revision: self.at.revision.next(), sub: Sub(0) };
        if let Some((counts, key)) = self.slot(range)
            && self.read.get(&next_change).is_none()
        {
            counts.insert(key, Count { revision: self.revision(), keys });
        }
    }

    fn revision(&self) -> Revision {
        self.fixed.unwrap_or(self.at.revision)
    }

    fn slot(&self, range: &KeyRange) -> Option<(Counts<'r>, CountKey)> {
        let Span::List { from, to } = range.span() else { return None };
        Some((self.read.counts()?, CountKey { from: from.to_vec(), to: to.map(<[u8]>::to_vec), revision: self.fixed }))
    }

    /// Brings an older count up to the current revision, if that is cheaper than counting.
    fn corrected(&self, counts: Counts<'_>, range: &KeyRange, known: Count) -> Option<u64> {
        let allowance = known.keys.min(MAX_CHANGES);
        let revisions = u64::try_from(self.at.revision.0 - known.revision.0).ok()?;
        if revisions > allowance || known.revision < self.at.compacted {
            return None;
        }
        let (growth, last) = past::growth_since(self.read, range, known.revision, allowance)?;
        let is_complete = last == self.at.revision && counts.has_history_after(known.revision);
        known.keys.checked_add_signed(growth).filter(|_| is_complete)
    }
}
