//! Decides how much of a read runs on the thread that serves its connection.
//!
//! Handing a read to the pool costs more than a short read does. But the thread also serves other clients, including
//! their renewals, so each read has a bounded effort there, and heavy ones get only a share of its time.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use conclave_state::mvcc::{Effort, KeyRange, Query, ReadView};

/// The most that one read does on the connection's thread, in the units of work that [`Effort`] counts.
const MAX_UNITS: usize = 2048;
/// The effort that every read gets on that thread, even one that looks expensive, since most ranges are small.
const TRIAL_UNITS: usize = 128;

/// The highest limit of a [`ReadCost::Scan`]: twice kube-apiserver's page size.
const MAX_SCAN_LIMIT: usize = 1000;

/// A scan is *heavy* if it exceeds both `HEAVY_UNITS` and `HEAVY_TIME`. Units alone would overrate a count of few keys,
/// which is charged a fixed amount. Time alone would blame the scan when the thread is preempted.
const HEAVY_UNITS: usize = 768;
const HEAVY_TIME: Duration = Duration::from_micros(300);
/// After a heavy scan, scans get only [`TRIAL_UNITS`] for this many times as long as it took.
const REST_FACTOR: u32 = 4;

/// The expected cost of a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadCost {
    /// One key.
    Lookup,
    /// A count or a page of current keys.
    Scan,
    /// It grows with the range.
    Unbounded,
}

impl ReadCost {
    pub(crate) fn of(query: &Query, view: &ReadView) -> Self {
        let is_current = query.revision.0 == 0 || query.revision == view.position.revision;
        let returns_few = query.count_only || (1..=MAX_SCAN_LIMIT).contains(&query.limit);
        match &query.range {
            KeyRange::One(_) => Self::Lookup,
            // A plain query has no sort and no revision filter, either of which may read far beyond the limit. A read
            // at a past revision may need lookups for every key.
            _ if is_current && query.is_plain() && returns_few => Self::Scan,
            _ => Self::Unbounded,
        }
    }
}

/// The reads of one runtime.
#[derive(Default)]
pub(crate) struct InlineReads {
    /// The end of the *rest* that follows a heavy scan.
    resting_until: Cell<Option<Instant>>,
}

impl InlineReads {
    /// Calls `read` with the effort that it may spend now. Returns `None` as [`with_bounded_scans`] does.
    ///
    /// - A lookup always gets [`MAX_UNITS`].
    /// - A scan gets the same, and starts a rest if it turns out heavy. During a rest, it gets only [`TRIAL_UNITS`].
    /// - An unbounded read always gets only [`TRIAL_UNITS`].
    ///
    /// If the effort does not suffice, the caller moves the read to the pool.
    pub(crate) fn attempt<T>(
        &self,
        cost: ReadCost,
        view: &ReadView,
        read: impl FnOnce(&ReadView, &mut Effort) -> T,
    ) -> Option<T> {
        let mut effort = Effort::new(MAX_UNITS);
        if cost == ReadCost::Lookup {
            return Some(read(view, &mut effort));
        }

        let started = Instant::now();
        if cost == ReadCost::Unbounded || self.resting_until.get().is_some_and(|until| started < until) {
            return with_bounded_scans(view, |view| read(view, &mut Effort::new(TRIAL_UNITS)));
        }

        let result = with_bounded_scans(view, |view| read(view, &mut effort));
        let elapsed = started.elapsed();
        // `effort` holds the units that are left, so the second test means that more than `HEAVY_UNITS` were spent.
        let is_heavy = elapsed > HEAVY_TIME && !effort.covers(MAX_UNITS - HEAVY_UNITS);
        if is_heavy {
            self.resting_until.set(Some(started + elapsed * (1 + REST_FACTOR)));
        }
        result
    }
}

/// Returns `None` if a scan met many recently deleted keys. No effort counts them, and skipping 100,000 takes 20 ms.
pub(crate) fn with_bounded_scans<T>(view: &ReadView, read: impl FnOnce(&ReadView) -> T) -> Option<T> {
    view.view.with_bounded_scans(|bounded| read(&ReadView { view: bounded, ..*view }))
}
