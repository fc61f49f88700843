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
/// A check can fail for a passing reason, so rejected files are tried again. That puts them in place for a moment, so the
/// pause begins long, and doubles.
const FIRST_RECHECK_PAUSE: Duration = Duration::from_secs(30);
const MAX_RECHECK_PAUSE: Duration = Duration::from_secs(15 * 60);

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
    /// The previous files are back. The next attempt needs a changed key, or the end of the pause.
    Rejected { pause: Duration },
}

/// Why an attempt has not made the files current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    EmptyPrefix,
    /// A file could not be written.
    Directory,
    /// The new files were in place, but have not passed `--check`.
    Check,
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

    /// Returns whether the probe of `--ready-url` passes, and its text.
    pub(super) fn readiness(&self, has_command_failed: bool) -> (bool, &'static str) {
        match self.phase {
            Phase::Starting => (false, "starting"),
            Phase::Current { .. } if has_command_failed => (false, "the command has failed"),
            Phase::Current { .. } => (true, "the files are current"),
            Phase::Empty | Phase::Refilling { .. } => (false, "the prefix is empty, or its keys are returning"),
            Phase::Stale => (false, "a file cannot be written"),
            Phase::Rejected { .. } => (false, "the new files have not passed the check"),
        }
    }

    /// `has_changed` is false if the update changes no key, as after a new connection.
    pub(super) fn on_update(&mut self, has_changed: bool, now: Instant) -> Action {
        let deadline = match self.phase {
            Phase::Rejected { .. } if !has_changed => return Action::Wait,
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

    pub(super) fn on_problem(&mut self, trigger: Trigger, cause: Cause, now: Instant) {
        self.phase = match (cause, trigger, self.phase) {
            (Cause::EmptyPrefix, ..) => Phase::Empty,
            (Cause::Directory, ..) => Phase::Stale,
            (Cause::Check, Trigger::Timer, Phase::Rejected { pause }) => {
                Phase::Rejected { pause: MAX_RECHECK_PAUSE.min(pause * 2) }
            }
            (Cause::Check, ..) => Phase::Rejected { pause: FIRST_RECHECK_PAUSE },
        };
        let pause = if let Phase::Rejected { pause } = self.phase { pause } else { COMPARISON_INTERVAL };
        self.timer = Some(now + pause);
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
            assert_eq!(state.on_update(true, now), Action::Write(Trigger::Update));
            state.on_written(Trigger::Update, revision, true, now..now);
            assert_eq!((state.revision(), state.timer()), (Some(revision), Some(start + COMPARISON_INTERVAL)));
        }

        let end = start + SECOND;
        state.on_written(Trigger::Timer, 2, false, start..end);
        assert_eq!(state.timer(), Some(end + SECOND * COMPARISON_PAUSE_FACTOR));
        state.on_problem(Trigger::Update, Cause::Directory, end);
        assert_eq!((state.revision(), state.timer()), (None, Some(end + COMPARISON_INTERVAL)));
    }

    #[test]
    fn returning_keys_wait_for_a_pause_or_the_deadline() {
        let (mut state, start) = (State::default(), Instant::now());
        state.on_problem(Trigger::Update, Cause::EmptyPrefix, start);
        let deadline = start + MAX_REFILL_TIME;
        for (now, timer) in [(start, start + REFILL_QUIET_TIME), (deadline - SECOND, deadline)] {
            assert_eq!(state.on_update(true, now), Action::Wait);
            assert_eq!((state.revision(), state.timer()), (None, Some(timer)));
        }
        assert_eq!(state.on_update(true, deadline), Action::Write(Trigger::Update));
    }

    #[test]
    fn rejected_files_are_tried_again_ever_more_rarely_until_a_key_changes() {
        let (mut state, now) = (State::default(), Instant::now());
        for seconds in [30, 60, 120, 240, 480, 900, 900] {
            state.on_problem(Trigger::Timer, Cause::Check, now);
            assert_eq!(state.on_update(false, now), Action::Wait);
            assert_eq!((state.revision(), state.timer()), (None, Some(now + SECOND * seconds)));
        }

        assert_eq!(state.on_update(true, now), Action::Write(Trigger::Update));
        state.on_problem(Trigger::Update, Cause::Check, now);
        assert_eq!(state.timer(), Some(now + FIRST_RECHECK_PAUSE));
        state.on_written(Trigger::Update, 2, true, now..now);
        assert_eq!((state.revision(), state.timer()), (Some(2), Some(now + COMPARISON_INTERVAL)));
    }
}
