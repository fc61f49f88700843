//! Speeds up a list (a range read) at an old revision, by reading the change log forwards.
//!
//! For each key that has changed since the revision, the list needs the key's first later change, because that change
//! stores the version that it replaced. `past` finds it by following the key's changes backwards, which takes up to
//! eight scattered lookups. But the first changes of all keys usually lie close together, just after the revision. One
//! sequential *scan* over the log finds them all, and caches the position of each as a *hint*. `past` tries
//! [`ListHints::follow`] first, for the rest of this page of the list and for later pages.
//!
//! The scan is wasted if the log is full of other keys, so it may read only as much as the list has already lost on
//! lookups. Each lookup that a hint would have saved adds [`LOOKUP_BYTES`] to a *credit*. Once the credit reaches
//! [`STEP_BYTES`], the scan reads that much more of the log. A list therefore costs at most about twice as much as
//! without hints.

use std::ops::ControlFlow;

use conclave_storage::{
    engine::{HintScan, Read, View},
    types::{Revision, Sub},
};

use super::{
    Effort, feed,
    log_reader::LogReader,
    value::{ChangePosition, Record},
};

/// One avoidable lookup costs about as much as reading this much of `log` in order.
const LOOKUP_BYTES: i64 = 16 << 10;
/// A short change costs as much as one of this size.
const MIN_CHANGE_BYTES: usize = 512;
/// The credit starts this many lookups below zero, because a short list would end before it gains from the scan.
const FREE_LOOKUPS: i64 = 256;
/// The least that is read with one cursor.
const STEP_BYTES: i64 = 512 << 10;

/// The hints for one walk over a range.
pub(super) struct ListHints<'r> {
    view: &'r View,
    revision: Revision,
    from: &'r [u8],
    to: Option<&'r [u8]>,
    /// The scan over the log. It is taken over from the list's previous page, and left for the next one on drop.
    scan: Option<HintScan>,
}

impl<'r> ListHints<'r> {
    pub(super) fn new(view: &'r View, revision: Revision, from: &'r [u8], to: Option<&'r [u8]>) -> Self {
        Self { view, revision, from, to, scan: None }
    }

    /// Moves `log` to the change that replaced the version which `key` had at the revision, if a hint leads to it.
    pub(super) fn follow(
        &self,
        key: &[u8],
        log: &mut LogReader<'_, impl Read>,
        effort: &mut Effort,
    ) -> Option<ChangePosition> {
        let position = self.view.hints().get(key, self.revision)?;
        log.move_to(position, effort);
        let change = Record::decode(log.record()?);
        // The table of hints does not store keys, so a hint may be wrong.
        (change.key == key && replaces_version_at(&change, self.revision)).then_some(position)
    }

    /// Records a lookup that a hint would have saved, and continues the scan if that is due.
    pub(super) fn add_avoidable_lookup(&mut self, effort: &mut Effort) {
        let Self { view, revision, from, to, .. } = *self;
        let scan = self.scan.get_or_insert_with(|| {
            view.hints().take_scan(revision, from, to).unwrap_or_else(|| HintScan {
                revision,
                from: from.to_vec(),
                to: to.map(<[u8]>::to_vec),
                next: (revision.next(), Sub(0)),
                credit_bytes: -FREE_LOOKUPS * LOOKUP_BYTES,
            })
        });
        scan.credit_bytes += LOOKUP_BYTES;
        if scan.credit_bytes >= STEP_BYTES {
            continue_scan(view, scan, effort);
        }
    }
}

impl Drop for ListHints<'_> {
    fn drop(&mut self) {
        if let Some(scan) = self.scan.take() {
            self.view.hints().leave_scan(scan);
        }
    }
}

/// Returns whether `change`, which is newer than `revision`, replaced the version that its key had at `revision`. That
/// can be true only of the key's first change after the revision.
fn replaces_version_at(change: &Record<'_>, revision: Revision) -> bool {
    change.before.is_some_and(|before| before.modified <= revision)
}

fn continue_scan(view: &View, scan: &mut HintScan, effort: &mut Effort) {
    // One below the maximum, because `walk_from` adds one to get its exclusive bound.
    const END_OF_LOG: Revision = Revision(i64::MAX - 1);
    let walked = feed::walk_from(view, scan.next, END_OF_LOG, &mut |revision, sub, encoded| {
        let change = Record::decode(encoded);
        let is_listed = scan.from.as_slice() <= change.key && scan.to.as_deref().is_none_or(|to| change.key < to);
        if is_listed && replaces_version_at(&change, scan.revision) {
            view.hints().insert(change.key, scan.revision, (revision, sub));
        }

        effort.spend(Effort::of_record(encoded.len()));
        scan.next = (revision, sub.next());
        scan.credit_bytes -= encoded.len().max(MIN_CHANGE_BYTES) as i64;
        if scan.credit_bytes > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });

    // The log has ended, or a compaction has overtaken the list.
    if walked.is_err() {
        scan.credit_bytes = 0;
    }
}
