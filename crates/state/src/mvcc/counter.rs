//! Counts the keys of a range at any revision, for the `count` of a range response. `range_read` calls
//! [`Counter::step`] until it returns a number. Each step does a bounded amount of work, measured in the *units* of
//! [`Effort`]: about one for each record that it reads.
//!
//! The *count index* stores the current number of keys in each of a series of key ranges, called buckets. It answers a
//! count at the current revision. A count at a past revision uses one of two methods:
//!
//! - *Undo* corrects the current number with the change log. If the range has 100 keys now, and 5 were created and 2
//!   deleted since the revision, it had 97. This reads all changes since, also those outside the range.
//! - *Walk* visits each key that the range had at the revision. It is cheaper if the store has changed a lot since.

use std::ops::ControlFlow;

use conclave_storage::{
    engine::{Key, Read},
    types::{Revision, Sub},
};

use super::{
    Effort, Position, count, feed,
    past::MissingHistory,
    query::KeyRange,
    value::{ChangePosition, Record},
    walk::{Fields, ReadRevision},
};

/// The effort of using the count index, which cannot pause: it walks parts of two buckets.
const INDEX_UNITS: usize = 1000;
/// The cost of undoing all changes is extrapolated once they have taken this much.
const SAMPLE_UNITS: u64 = 512;

/// A count in progress.
///
/// The first step chooses the method:
///
/// - A single key is looked up, as a walk of one key.
/// - A range at the current revision needs only the index.
/// - A range at a past revision uses the index and then `Undo`. If that proves too costly, it starts again with `Walk`.
#[derive(Clone, Debug)]
pub(super) struct Counter {
    /// While walking, only the part that remains.
    range: KeyRange,
    method: Method,
}

#[derive(Clone, Debug)]
enum Method {
    NotStarted,
    /// The count has paused once for lack of effort. The next step uses the index however little effort it has, or else
    /// a caller whose steps are all below [`INDEX_UNITS`] would never get a result.
    Deferred,
    /// Subtracts from the current number what the range has gained since the revision.
    Undo {
        current_keys: u64,
        growth: Growth,
    },
    /// Counts the keys one by one.
    Walk {
        keys: u64,
    },
}

impl Counter {
    pub(super) fn new(range: KeyRange) -> Self {
        Self { range, method: Method::NotStarted }
    }

    /// Continues until `effort` is spent. Returns the number of keys once it is known.
    ///
    /// `at` is the current position of the store that `read` shows. `revision` is the revision at which to count.
    pub(super) fn step(
        &mut self,
        read: &impl Read,
        at: Position,
        revision: ReadRevision,
        effort: &mut Effort,
    ) -> Result<Option<u64>, MissingHistory> {
        loop {
            self.method = match &mut self.method {
                Method::NotStarted if matches!(self.range, KeyRange::One(_)) => Method::Walk { keys: 0 },
                Method::NotStarted if !effort.covers(INDEX_UNITS) => {
                    self.method = Method::Deferred;
                    return Ok(None);
                }
                Method::NotStarted | Method::Deferred => {
                    effort.spend(INDEX_UNITS);
                    let current_keys = count::count(read, &self.range);
                    let ReadRevision::Past(past) = revision else { return Ok(Some(current_keys)) };
                    // A walk costs about one unit per key, so undoing is worth no more than that.
                    let max_units = current_keys;
                    match Growth::new(read, past, at, max_units) {
                        Some(growth) => Method::Undo { current_keys, growth },
                        None => Method::Walk { keys: 0 },
                    }
                }
                Method::Undo { current_keys, growth } => match growth.step(read, &self.range, effort) {
                    GrowthStep::Paused => return Ok(None),
                    GrowthStep::Done(gained) => return Ok(Some(current_keys.saturating_add_signed(-gained))),
                    GrowthStep::Abandoned => Method::Walk { keys: 0 },
                },
                Method::Walk { keys } => {
                    let next = revision.walk_part(read, &self.range, Fields::Creation, effort, &mut |_, _| {
                        *keys += 1;
                        ControlFlow::Continue(())
                    })?;
                    let Some(next) = next else { return Ok(Some(*keys)) };
                    self.range = self.range.at_or_above(next);
                    return Ok(None);
                }
            };
        }
    }
}

/// Returns whether the store holds the first part of the next revision, as it can after a crash.
pub(super) fn has_partial_revision(read: &impl Read, at: Position) -> bool {
    read.get(&Key::Log { revision: at.revision.next(), sub: Sub(0) }).is_some()
}

/// Adds up how many keys a range has gained between two revisions, from the change log.
#[derive(Clone, Debug)]
pub(super) struct Growth {
    /// The changes of the revisions above `after`, up to and including `until`, are added up.
    after: Revision,
    until: Revision,
    next: ChangePosition,
    /// Creations minus deletions in the range so far.
    gained: i64,
    spent_units: u64,
    max_units: u64,
}

pub(super) enum GrowthStep {
    Paused,
    /// The number of keys gained, which is negative if the range has shrunk.
    Done(i64),
    /// The changes cost too much, or the log has a gap.
    Abandoned,
}

impl Growth {
    /// Covers the changes after `after`, up to the store's position `at`.
    ///
    /// Returns `None` if they are sure to cost more than `max_units`. Also returns `None` if the store holds part of a
    /// revision after `at`: the count index includes those changes, but they would not be undone.
    pub(super) fn new(read: &impl Read, after: Revision, at: Position, max_units: u64) -> Option<Self> {
        let revisions = u64::try_from(at.revision.0 - after.0).ok()?;
        let next = (after.next(), Sub(0));
        let growth = Self { after, until: at.revision, next, gained: 0, spent_units: 0, max_units };
        (revisions <= max_units && !has_partial_revision(read, at)).then_some(growth)
    }

    pub(super) fn step(&mut self, read: &impl Read, range: &KeyRange, effort: &mut Effort) -> GrowthStep {
        let mut interruption = None;
        let walked = feed::walk_from(read, self.next, self.until, &mut |revision, sub, encoded| {
            self.next = (revision, sub);
            if self.expected_units() > self.max_units {
                interruption = Some(GrowthStep::Abandoned);
                return ControlFlow::Break(());
            }
            if effort.is_spent() {
                interruption = Some(GrowthStep::Paused);
                return ControlFlow::Break(());
            }

            let units = Effort::of_record(encoded.len());
            effort.spend(units);
            self.spent_units += units as u64;
            let change = Record::decode(encoded);
            if range.contains(change.key) {
                // +1 for a creation, -1 for a deletion, and 0 for an overwrite.
                self.gained += i64::from(change.new.is_some()) - i64::from(change.before.is_some());
            }
            ControlFlow::Continue(())
        });
        if walked.is_err() { GrowthStep::Abandoned } else { interruption.unwrap_or(GrowthStep::Done(self.gained)) }
    }

    /// Estimates the total cost from the share of the revisions that has been read.
    fn expected_units(&self) -> u64 {
        if self.spent_units < SAMPLE_UNITS {
            return self.spent_units;
        }
        let (reached, _) = self.next;
        let all_revisions = self.until.0.abs_diff(self.after.0);
        let revisions_read = reached.0.abs_diff(self.after.0);
        self.spent_units.saturating_mul(all_revisions) / revisions_read
    }
}
