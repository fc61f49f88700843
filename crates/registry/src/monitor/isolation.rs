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

use crate::{Health, probe::Outcome};

/// With fewer checks, the failure of one machine looks like isolation.
const MIN_CHECKS: usize = 20;
/// After this long an unreachable instance is critical, whatever the cause.
const MAX_HOLD: Duration = Duration::from_secs(60);

/// Whether a check's instance was registered before this member began to lead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An earlier leader determined the check's status.
    Inherited,
    New,
}

#[derive(Clone, Copy)]
enum State {
    /// The check gives no sign of isolation: it is new or already critical, or its last probe reached the target.
    Clear,
    /// The check is healthy, and its probe is queued or running. It may turn out to be a suspect.
    Undecided,
    /// The check is stored as healthy, but its target is unreachable. It stays a suspect during further probes.
    Suspect { since: Instant, is_first_failure: bool },
}

/// The reachability of all probe targets from this leader.
#[derive(Default)]
pub(crate) struct Isolation {
    /// The number of tracked checks.
    checks: Cell<usize>,
    /// How many are in [`State::Suspect`].
    suspects: Cell<usize>,
    /// How many are in [`State::Undecided`].
    undecided: Cell<usize>,
    reached_any: Cell<bool>,
}

impl Isolation {
    /// Tracks a check until the result is dropped.
    pub(crate) fn track(&self, origin: Origin) -> Reachability<'_> {
        self.checks.update(|checks| checks + 1);
        Reachability { all: self, origin, state: State::Clear }
    }

    fn counter_of(&self, state: State) -> Option<&Cell<usize>> {
        match state {
            State::Clear => None,
            State::Undecided => Some(&self.undecided),
            State::Suspect { .. } => Some(&self.suspects),
        }
    }

    pub(crate) fn suspects(&self) -> usize {
        self.suspects.get()
    }
}

/// The reachability of one check's target. The check's task records the start and the outcome of each probe, and then
/// asks [`Self::leader_may_be_isolated`].
pub(crate) struct Reachability<'a> {
    all: &'a Isolation,
    origin: Origin,
    /// Changed only by `set_state`, which keeps the counts in `all` correct.
    state: State,
}

impl Reachability<'_> {
    /// Records that a probe is due.
    ///
    /// The check counts as undecided until it has a result. Services take turns to probe, so a small one can fail twice
    /// before a large one has any result, and its failure would otherwise look like an isolated one.
    pub(crate) fn record_probe_start(&mut self, stored_status: Health) {
        if !matches!(self.state, State::Suspect { .. }) {
            self.set_state(if stored_status.is_healthy() { State::Undecided } else { State::Clear });
        }
    }

    pub(crate) fn record_outcome(&mut self, outcome: &Outcome, stored_status: Health, now: Instant) {
        let reached = !matches!(outcome, Outcome::Unreachable(_));
        self.all.reached_any.update(|any| any || reached);

        let next = if reached || !stored_status.is_healthy() {
            State::Clear
        } else if let State::Suspect { since, .. } = self.state {
            State::Suspect { since, is_first_failure: false }
        } else {
            State::Suspect { since: now, is_first_failure: true }
        };
        self.set_state(next);
    }

    /// Whether the last outcome may be the leader's fault, so that the check must keep its status for now.
    pub(crate) fn leader_may_be_isolated(&self, now: Instant) -> bool {
        let State::Suspect { since, is_first_failure } = self.state else { return false };
        let all = self.all;

        // The checks probe at different times within their interval. At this check's first failure, the others may not
        // have failed yet. How many fail is known only by this check's next probe.
        let silent = all.suspects.get() + all.undecided.get();
        let is_widespread = all.checks.get() >= MIN_CHECKS && (is_first_failure || 2 * silent > all.checks.get());
        let leader_is_untested = self.origin == Origin::Inherited && !all.reached_any.get();
        now - since < MAX_HOLD && (is_widespread || leader_is_untested)
    }

    fn set_state(&mut self, next: State) {
        if let Some(counter) = self.all.counter_of(self.state) {
            counter.update(|count| count - 1);
        }
        if let Some(counter) = self.all.counter_of(next) {
            counter.update(|count| count + 1);
        }
        self.state = next;
    }
}

impl Drop for Reachability<'_> {
    fn drop(&mut self) {
        self.set_state(State::Clear);
        self.all.checks.update(|checks| checks - 1);
    }
}
