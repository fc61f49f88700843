//! Detects that the leader, and not the instances, may be cut off from the network.
//!
//! Such a leader would mark every instance critical. So a healthy check whose target is unreachable first becomes a
//! *suspect*. It keeps its status, for at most [`MAX_HOLD`], while either of these is true:
//!
//! - The failure may be widespread: there are at least [`MIN_CHECKS`] checks, and more than half of them are suspects
//!   or still wait for their probe. A check's first failure is always assumed to be widespread among that many checks.
//! - The status comes from an earlier leader, and this leader has not reached any target yet.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

/// With fewer checks, the failure of one machine looks like isolation.
const MIN_CHECKS: usize = 20;
/// After this long an unreachable instance is critical, whatever the cause.
const MAX_HOLD: Duration = Duration::from_secs(60);

/// The reachability of all probe targets from this leader.
#[derive(Default)]
pub(crate) struct Isolation {
    /// The number of tracked checks.
    checks: Cell<usize>,
    /// Checks that are stored as healthy, but whose target is unreachable.
    suspects: Cell<usize>,
    /// Other healthy checks whose probe is queued or running. They may turn out to be suspects too.
    undecided: Cell<usize>,
    reached_any: Cell<bool>,
}

impl Isolation {
    /// Starts tracking a check. `inherited` means that an earlier leader determined its status.
    pub(crate) fn track(&self, inherited: bool) -> Reachability<'_> {
        self.checks.update(|checks| checks + 1);
        Reachability { all: self, inherited, is_undecided: false, suspect_since: None }
    }

    pub(crate) fn suspects(&self) -> usize {
        self.suspects.get()
    }
}

/// The reachability of one check's target.
pub(crate) struct Reachability<'a> {
    all: &'a Isolation,
    inherited: bool,
    is_undecided: bool,
    suspect_since: Option<Instant>,
}

impl Reachability<'_> {
    /// Records that a probe is due. `is_healthy` is the check's stored status.
    ///
    /// The check counts as undecided until it has a result. Services take turns to probe, so a small one can fail twice
    /// before a large one has any result, and its failure would otherwise look like an isolated one.
    pub(crate) fn begin(&mut self, is_healthy: bool) {
        self.set_undecided(is_healthy && self.suspect_since.is_none());
    }

    /// Records a probe, and returns whether the check must keep its status for now.
    pub(crate) fn holds(&mut self, reached: bool, is_healthy: bool, now: Instant) -> bool {
        self.set_undecided(false);
        let all = self.all;
        all.reached_any.update(|any| any || reached);
        if reached || !is_healthy {
            self.clear_suspicion();
            return false;
        }

        // The checks probe at different times within their interval. At this check's first failure, the others may not
        // have failed yet. How many fail is known only by this check's next probe.
        let is_first_failure = self.suspect_since.is_none();
        all.suspects.update(|suspects| suspects + usize::from(is_first_failure));
        let silent = all.suspects.get() + all.undecided.get();
        let is_widespread = all.checks.get() >= MIN_CHECKS && (is_first_failure || 2 * silent > all.checks.get());
        let leader_is_untested = self.inherited && !all.reached_any.get();

        let suspect_since = *self.suspect_since.get_or_insert(now);
        now - suspect_since < MAX_HOLD && (is_widespread || leader_is_untested)
    }

    fn set_undecided(&mut self, is_undecided: bool) {
        let was_undecided = std::mem::replace(&mut self.is_undecided, is_undecided);
        self.all.undecided.update(|count| count + usize::from(is_undecided) - usize::from(was_undecided));
    }

    fn clear_suspicion(&mut self) {
        if self.suspect_since.take().is_some() {
            self.all.suspects.update(|suspects| suspects - 1);
        }
    }
}

impl Drop for Reachability<'_> {
    fn drop(&mut self) {
        self.set_undecided(false);
        self.clear_suspicion();
        self.all.checks.update(|checks| checks - 1);
    }
}
