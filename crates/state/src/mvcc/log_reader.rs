//! Reads single changes from the change log, with a cursor while they follow each other.
//!
//! A range deletion writes its changes in key order, and so do most imports and bulk updates. A list at an earlier
//! revision then needs one change after the other, and a step of a cursor costs a fraction of a lookup.

use bytes::Bytes;
use conclave_storage::engine::{Cursor, Family, Key, Read};

use super::{Effort, value::ChangePosition};

/// A cursor steps over at most this many changes.
const MAX_GAP: u32 = 4;
/// Opening a cursor costs several lookups, so this many changes must have followed each other first.
const MIN_RUN: usize = 3;

pub(super) struct LogReader<'r, R> {
    read: &'r R,
    /// The change that was last asked for.
    position: Option<ChangePosition>,
    /// How many changes in a row were shortly after the one before.
    run: usize,
    source: Source<'r>,
}

/// Where the record of the last change is.
enum Source<'r> {
    Cursor(Cursor<'r>),
    Lookup(Option<Bytes>),
}

impl<'r, R: Read> LogReader<'r, R> {
    pub(super) fn new(read: &'r R) -> Self {
        Self { read, position: None, run: 0, source: Source::Lookup(None) }
    }

    pub(super) fn move_to(&mut self, position: ChangePosition, effort: &mut Effort) {
        let follows = self.position.replace(position).is_some_and(|last| is_shortly_after(position, last));
        self.run = if follows { self.run + 1 } else { 0 };

        let (revision, sub) = position;
        let key = Key::Log { revision, sub };
        if self.run < MIN_RUN || !self.step_to(&key.bytes(), effort) {
            effort.spend(Effort::LOOKUP_UNITS);
            self.source = Source::Lookup(self.read.get(&key));
        }
    }

    /// Returns the encoded record of the change that the reader was moved to, unless it is missing.
    pub(super) fn record(&self) -> Option<&[u8]> {
        match &self.source {
            Source::Cursor(cursor) => Some(cursor.value()),
            Source::Lookup(record) => record.as_deref(),
        }
    }

    /// Returns whether the cursor has reached `key`. If not, the run ends.
    fn step_to(&mut self, key: &[u8], effort: &mut Effort) -> bool {
        if matches!(self.source, Source::Lookup(_)) {
            effort.spend(Effort::LOOKUP_UNITS);
            self.source = Source::Cursor(self.read.scan(Family::Log, key, None));
        }
        let Source::Cursor(cursor) = &mut self.source else { return false };

        for _ in 0..=MAX_GAP {
            if !cursor.valid() || cursor.key() >= key {
                break;
            }
            effort.spend(Effort::of_record(cursor.value().len()));
            cursor.next();
        }
        let has_reached = cursor.valid() && cursor.key() == key;
        if !has_reached {
            self.run = 0;
        }
        has_reached
    }
}

/// This is a guess across revisions, because the number of changes in each is unknown.
fn is_shortly_after((revision, sub): ChangePosition, (last_revision, last_sub): ChangePosition) -> bool {
    match revision.0 - last_revision.0 {
        0 => sub > last_sub && sub.0 - last_sub.0 <= MAX_GAP,
        revisions => (1..=MAX_GAP.into()).contains(&revisions) && sub.0 < MAX_GAP,
    }
}
