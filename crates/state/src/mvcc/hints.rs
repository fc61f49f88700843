//! Shortens the lookups of a list at an old revision, by reading the change log forwards.
//!
//! Following a key's changes backwards (`past`) takes up to eight scattered lookups. The one that matters, its first
//! change after the revision, usually lies near those of all other keys. One sequential pass finds them all, and leaves
//! their positions as hints for the rest of this page and for later ones.
//!
//! The pass may also find nothing, in a log full of other keys, so it runs on *credit*. Each lookup that a hint would
//! have saved adds [`LOOKUP_BYTES`]. Once the credit reaches [`STEP_BYTES`], the pass reads that much more of the log. A
//! list therefore costs at most about twice as much as without hints.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{HintScan, Key, Read, View},
    types::{Revision, Sub},
};

use super::{
    Effort, feed,
    value::{ChangePosition, Record},
};

/// One avoidable lookup costs about as much as reading this much of `log` in order.
const LOOKUP_BYTES: i64 = 16 << 10;
/// A short change costs as much as one of this size.
const MIN_CHANGE_BYTES: usize = 512;
/// A short list would end before it gains from the pass, so this many lookups earn no credit.
const FREE_LOOKUPS: i64 = 256;
/// The least that is read with one cursor.
const STEP_BYTES: i64 = 512 << 10;

/// The hints for one walk over a range.
pub(super) struct ListHints<'r> {
    view: &'r View,
    revision: Revision,
    from: &'r [u8],
    to: Option<&'r [u8]>,
    /// The pass over the log. It is taken over from the list's previous page, and left for the next one on drop.
    scan: Option<HintScan>,
}

impl<'r> ListHints<'r> {
    pub(super) fn new(view: &'r View, revision: Revision, from: &'r [u8], to: Option<&'r [u8]>) -> Self {
        Self { view, revision, from, to, scan: None }
    }

    /// Returns the change that replaced the version which `key` had at the revision, if a hint leads to it.
    pub(super) fn follow(&self, key: &[u8]) -> Option<(ChangePosition, Bytes)> {
        let (revision, sub) = self.view.hints().get(key, self.revision)?;
        let encoded = self.view.get(&Key::Log { revision, sub })?;
        let change = Record::decode(&encoded);
        // The table of hints does not store keys, so a hint may be wrong.
        let is_right = change.key == key && replaces_version_at(&change, self.revision);
        is_right.then_some(((revision, sub), encoded))
    }

    /// Records a lookup that a hint would have saved, and continues the pass if that is due.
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

/// Of the changes after `revision`, this holds for at most one per key.
fn replaces_version_at(change: &Record<'_>, revision: Revision) -> bool {
    change.before.is_some_and(|before| before.modified <= revision)
}

fn continue_scan(view: &View, scan: &mut HintScan, effort: &mut Effort) {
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
