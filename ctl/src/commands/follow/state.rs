//! Decides when the files are written, and whether the command may run. It does no I/O, and the caller gives the time.
//!
//! Each attempt to write the files ends in [`Phase::Current`], or in the phase for its [`Cause`]. An update of the keys
//! starts an attempt at once, except after an empty prefix. The *timer* starts one that compares all files.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// The least time between two comparisons of all files with their keys. They repair the changes of other programs,
/// and retry the files that could not be written.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// With many files, the interval is this multiple of a comparison's duration, which bounds their share of the time.
const COMPARISON_PAUSE_FACTOR: u32 = 100;
/// The keys of an empty prefix often return in many transactions, as from `revert`. Applying the first would remove the
/// files of all others, so the writes must pause for this long first.
const REFILL_QUIET_TIME: Duration = Duration::from_secs(2);
/// The longest wait for that pause.
const MAX_REFILL_TIME: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// The prefix has not been read yet.
    #[default]
    Starting,
    /// All files are of this revision. Only now may the command run.
    Current { revision: i64 },
    /// The prefix has no keys, so the files stay. An update leads to `Refilling`.
    Empty,
    /// Keys are returning. The files are written when the updates pause, or at the deadline.
    Refilling { deadline: Instant },
    /// Some file does not have its key's value.
    Stale,
}

/// Why an attempt has not made the files current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    EmptyPrefix,
    /// A file could not be written.
    Directory,
}

/// The event that has started an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    Update,
    Timer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Write(Trigger),
    Wait,
}

#[derive(Default)]
pub(super) struct State {
    phase: Phase,
    timer: Option<Instant>,
}

impl State {
    /// Returns the revision of all files, if they are current.
    pub(super) fn revision(&self) -> Option<i64> {
        if let Phase::Current { revision } = self.phase { Some(revision) } else { None }
    }

    /// Returns the time of the next attempt that needs no update.
    pub(super) fn timer(&self) -> Option<Instant> {
        self.timer
    }

    pub(super) fn on_update(&mut self, now: Instant) -> Action {
        let deadline = match self.phase {
            Phase::Empty => now + MAX_REFILL_TIME,
            Phase::Refilling { deadline } if now < deadline => deadline,
            _ => return Action::Write(Trigger::Update),
        };
        self.phase = Phase::Refilling { deadline };
        self.timer = Some(deadline.min(now + REFILL_QUIET_TIME));
        Action::Wait
    }

    /// Records an attempt that has made the files current. `time` is its start and end.
    pub(super) fn on_written(&mut self, trigger: Trigger, revision: i64, has_changed: bool, time: Range<Instant>) {
        self.timer = match (trigger, self.phase) {
            // Frequent updates must not postpone the comparison.
            (Trigger::Update, Phase::Current { .. }) => self.timer,
            // Writing takes far longer than comparing, and says nothing about the next comparison.
            (Trigger::Timer, _) if !has_changed => {
                Some(time.end + COMPARISON_INTERVAL.max((time.end - time.start) * COMPARISON_PAUSE_FACTOR))
            }
            _ => Some(time.end + COMPARISON_INTERVAL),
        };
        self.phase = Phase::Current { revision };
    }

    pub(super) fn on_problem(&mut self, cause: Cause, now: Instant) {
        self.phase = match cause {
            Cause::EmptyPrefix => Phase::Empty,
            Cause::Directory => Phase::Stale,
        };
        self.timer = Some(now + COMPARISON_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn updates_do_not_postpone_the_comparison_but_a_slow_one_does() {
        let (mut state, start) = (State::default(), Instant::now());
        assert_eq!((state.revision(), state.timer()), (None, None));
        for (revision, now) in [(1, start), (2, start + SECOND)] {
            assert_eq!(state.on_update(now), Action::Write(Trigger::Update));
            state.on_written(Trigger::Update, revision, true, now..now);
            assert_eq!((state.revision(), state.timer()), (Some(revision), Some(start + COMPARISON_INTERVAL)));
        }

        let end = start + SECOND;
        state.on_written(Trigger::Timer, 2, false, start..end);
        assert_eq!(state.timer(), Some(end + SECOND * COMPARISON_PAUSE_FACTOR));
        state.on_problem(Cause::Directory, end);
        assert_eq!((state.revision(), state.timer()), (None, Some(end + COMPARISON_INTERVAL)));
    }

    #[test]
    fn returning_keys_wait_for_a_pause_or_the_deadline() {
        let (mut state, start) = (State::default(), Instant::now());
        state.on_problem(Cause::EmptyPrefix, start);
        let deadline = start + MAX_REFILL_TIME;
        for (now, timer) in [(start, start + REFILL_QUIET_TIME), (deadline - SECOND, deadline)] {
            assert_eq!(state.on_update(now), Action::Wait);
            assert_eq!((state.revision(), state.timer()), (None, Some(timer)));
        }
        assert_eq!(state.on_update(deadline), Action::Write(Trigger::Update));
    }
}
