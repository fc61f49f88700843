//! Decides which processes of a running program get a signal, and when its run is over. Pure: the caller owns
//! the clock and the processes.
//!
//! The program should behave as it does alone, so it alone gets the signals, and manages its own children. An *orphan*
//! is a process whose parent has exited. Orphans get signals only after the program has exited:
//!
//! - If it exited by itself, it was a launcher, and the orphans take its place. The run ends when only known
//!   helpers remain. After an exit code other than 0, daemons and helpers are stopped once nothing else remains, because
//!   a shell reports the crash of its command as an ordinary exit.
//! - If it was asked to stop, or died of a signal, each orphan gets SIGTERM. The run ends when no process remains.
//!
//! *Invariant:* an [`Action`] names its recipients, and no [`Input`] lists processes. Under a CPU limit, a search of
//! the tree at each step would delay SIGKILL beyond the lock's release.

use std::{mem, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use rustix::process::Signal;

use crate::leftovers::Leftovers;

/// The time from the program's exit until its remaining processes are reported.
const WARNING_DELAY: Duration = Duration::from_secs(1);
/// The longest `--kill-after` for a program that has failed its check, and so may never react to a signal. It also applies
/// after a time limit, if `--kill-after` has none.
const UNHEALTHY_KILL_AFTER: Duration = Duration::from_secs(10);
/// However short `--kill-after` is, a nested command needs this long to pass a signal on.
const MIN_NESTED_WARNING: Duration = Duration::from_millis(500);

/// How a program is stopped, and what counts as its work.
#[derive(Clone, Copy, Default)]
pub struct Options {
    /// The time from a request to stop until SIGKILL. Zero means no limit.
    pub kill_after: Duration,
    /// Whether even helpers count as work, and even after the program has failed.
    pub wait_for_daemons: bool,
    /// Whether daemons do not count as work.
    pub leave_daemons: bool,
    /// The time after which the program is stopped.
    pub time_limit: Option<Duration>,
    /// Whether the program is `conclavectl` again, which passes signals on to a program of its own.
    pub is_nested: bool,
    /// The part of `kill_after` that was added for a nested command's drain.
    pub nested_drain: Duration,
}

/// Something that the user should know about a run.
#[derive(Clone, Copy, Debug)]
pub enum Warning {
    TimeLimitReached,
    /// The program has not stopped within [`Options::kill_after`].
    Killed,
    /// The program has exited, and the run waits for its other processes.
    Waiting {
        /// Whether [`Options::leave_daemons`] would have ended the run.
        could_leave_daemons: bool,
    },
    /// The run is over, and any remaining helper continues unsupervised.
    HelperLeft,
}

/// The program's state, as the watchdog reports it.
#[derive(Clone, Copy)]
pub(crate) enum Program {
    /// It has not started yet, or the whole tree is ending.
    Absent,
    Running,
    /// It has exited, and these processes remain.
    Outlived(ExitStatus, Leftovers),
}

pub(crate) enum Input {
    /// Time has passed. This comes several times a second.
    Tick(Program),
    /// A signal that is meant for the program.
    Signal { signal: Signal, asks_to_stop: bool, is_from_terminal: bool },
    /// The program has failed its health check.
    CheckFailed,
    /// The program's lock is being handed over. Only the first request counts.
    Handover,
    /// The caller has no use for the processes of a program that has failed.
    StopIfFailed(Program),
    /// The lock above this command is about to kill it.
    LastCall,
    /// Follows each signal for [`Recipients::Program`], with the state in which it found the program.
    Delivered(Signal, Program),
    /// Follows a signal for [`Recipients::Others`], if it was sent to any process but a nested command.
    ReachedOthers,
}

#[derive(Clone, Copy)]
pub(crate) enum Recipients {
    /// The program, or the orphans that have taken its place.
    Program {
        /// The terminal signals this process's whole group, so that group has the signal already.
        skips_own_group: bool,
        /// Whether the recipients count as *asked* from now on. Many programs take a second request as "abort".
        counts_as_asked: bool,
    },
    /// The orphans that have not been asked yet.
    NewOrphans,
    /// Every process that has not been asked yet. A nested command gets the last call instead, because only it knows
    /// which of its processes it has asked.
    Others,
    Tree,
}

pub(crate) enum Action {
    Signal(Recipients, Signal),
    Warn(Warning),
    /// The run is over. The remaining processes continue.
    End(ExitStatus),
}

/// The phases follow in this order, and a run can end in any of them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// Nothing may outlive the program any more, but no timer runs: an interactive program handles Ctrl-C and continues.
    Interrupted,
    /// `--kill-after` counts from `since`.
    Stopping {
        since: Duration,
    },
    /// Each tick kills again, because a process can fork between being listed and being killed.
    Killing,
}

/// The progress of a request to hand the program's lock over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handover {
    None,
    /// The program has not started yet, or is already being stopped for another reason.
    Requested,
    /// The program has got SIGTERM for it.
    Signalled,
    /// That signal has also stood in for a later SIGTERM of the user.
    Merged,
}

/// The decisions of one run.
pub(crate) struct Rules {
    options: Options,
    phase: Phase,
    handover: Handover,
    has_asked_all: bool,
    /// When the program was first seen to have exited while its descendants still ran.
    background_since: Option<Duration>,
    has_warned: bool,
    /// A signal that may have cut the work short, but that the program's own exit status does not show.
    interrupted_by: Option<Signal>,
    /// The result of the current step.
    actions: Vec<Action>,
}

impl Rules {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            phase: Phase::Serving,
            handover: Handover::None,
            has_asked_all: false,
            background_since: None,
            has_warned: false,
            interrupted_by: None,
            actions: Vec::new(),
        }
    }

    /// Returns the actions to take, in order. `now` is the time since the run began.
    pub(crate) fn step(&mut self, input: Input, now: Duration) -> Vec<Action> {
        match input {
            Input::Tick(program) => self.tick(program, now),
            // A drain of the machine often follows a handover, and the program would take its signal for a second one.
            Input::Signal { signal: Signal::TERM, .. } if self.handover == Handover::Signalled => {
                self.handover = Handover::Merged;
            }
            Input::Signal { signal, asks_to_stop, is_from_terminal } => {
                self.forward(signal, asks_to_stop, is_from_terminal, now);
            }
            Input::CheckFailed => self.stop_unhealthy(now),
            Input::Handover if self.handover == Handover::None => self.handover = Handover::Requested,
            Input::Handover => {}
            Input::StopIfFailed(Program::Outlived(status, _)) if !status.success() => self.interrupt(),
            Input::StopIfFailed(_) => {}
            Input::LastCall => self.ask_all_to_stop(),
            Input::Delivered(signal, program) => self.record_delivery(signal, program),
            Input::ReachedOthers => self.interrupted_by = Some(Signal::TERM),
        }
        mem::take(&mut self.actions)
    }

    /// Whether the program, or what it left behind, is being stopped.
    pub(crate) fn is_stopping(&self) -> bool {
        self.phase != Phase::Serving
    }

    /// Whether the program was asked to stop because of a handover.
    pub(crate) fn is_handed_over(&self) -> bool {
        matches!(self.handover, Handover::Signalled | Handover::Merged)
    }

    /// Returns the status of a run whose program has exited with `status`.
    pub(crate) fn outcome(&self, status: ExitStatus) -> ExitStatus {
        match self.interrupted_by {
            Some(signal) if status.success() => ExitStatus::from_raw(signal.as_raw()),
            _ => status,
        }
    }

    fn tick(&mut self, program: Program, now: Duration) {
        if let Program::Outlived(status, leftovers) = program {
            let has_abandoned_daemons =
                !status.success() && leftovers != Leftovers::Background && !self.options.wait_for_daemons;
            if status.signal().is_some() || has_abandoned_daemons {
                self.interrupt();
            }
            if !self.is_stopping() && !self.is_work(leftovers) {
                return self.leave_daemons(status);
            }
            self.wait_for_orphans(leftovers, now);
        }

        let can_be_signalled = !matches!(program, Program::Absent);
        if can_be_signalled && self.options.time_limit.take_if(|limit| *limit <= now).is_some() {
            self.stop_at_time_limit(now);
        }
        if can_be_signalled && self.handover == Handover::Requested && !self.has_kill_timer() {
            self.handover = Handover::Signalled;
            self.ask_program_to_stop(now);
        }
        self.enforce_kill_after(now);
    }

    fn interrupt(&mut self) {
        if self.phase == Phase::Serving {
            self.phase = Phase::Interrupted;
        }
    }

    fn has_kill_timer(&self) -> bool {
        matches!(self.phase, Phase::Stopping { .. } | Phase::Killing)
    }

    fn start_kill_timer(&mut self, now: Duration) {
        if !self.has_kill_timer() {
            self.phase = Phase::Stopping { since: now };
        }
    }

    fn forward(&mut self, signal: Signal, asks_to_stop: bool, is_from_terminal: bool, now: Duration) {
        // An interactive program handles Ctrl-C and continues, and a shell's background jobs ignore it.
        let counts_as_asked = asks_to_stop && !is_from_terminal;
        let recipients = Recipients::Program { skips_own_group: is_from_terminal, counts_as_asked };
        self.actions.push(Action::Signal(recipients, signal));

        if counts_as_asked {
            self.start_kill_timer(now);
        } else if asks_to_stop {
            self.interrupt();
        }
    }

    fn ask_program_to_stop(&mut self, now: Duration) {
        self.forward(Signal::TERM, /* asks_to_stop */ true, /* is_from_terminal */ false, now);
    }

    /// The exit status of a launcher cannot show what a later signal did to its work.
    fn record_delivery(&mut self, signal: Signal, program: Program) {
        let has_background_work = match program {
            Program::Outlived(_, leftovers) => self.is_work(leftovers),
            Program::Absent | Program::Running => self.background_since.is_some(),
        };
        if has_background_work && signal != Signal::WINCH && self.interrupted_by != Some(Signal::KILL) {
            self.interrupted_by = Some(signal);
        }
    }

    fn stop_unhealthy(&mut self, now: Duration) {
        if self.options.kill_after.is_zero() || self.options.kill_after > UNHEALTHY_KILL_AFTER {
            self.options.kill_after = UNHEALTHY_KILL_AFTER;
            self.options.nested_drain = Duration::ZERO;
        }
        self.ask_program_to_stop(now);
    }

    fn stop_at_time_limit(&mut self, now: Duration) {
        self.actions.push(Action::Warn(Warning::TimeLimitReached));
        if self.options.kill_after.is_zero() {
            self.options.kill_after = UNHEALTHY_KILL_AFTER;
        }

        // The run has failed, even if the program answers the signal with exit code 0.
        self.interrupted_by.get_or_insert(Signal::TERM);
        if !self.has_kill_timer() {
            self.ask_program_to_stop(now);
        }
    }

    /// Whether the run must wait for these processes.
    fn is_work(&self, leftovers: Leftovers) -> bool {
        match leftovers {
            Leftovers::Background => true,
            Leftovers::Daemons => !self.options.leave_daemons,
            Leftovers::Helpers => self.options.wait_for_daemons,
        }
    }

    fn leave_daemons(&mut self, status: ExitStatus) {
        // Even a helper could be the real work, which now loses its lock or registration.
        if !self.options.leave_daemons {
            self.actions.push(Action::Warn(Warning::HelperLeft));
        }
        self.actions.push(Action::End(self.outcome(status)));
    }

    /// Handles the processes that remain after the program's exit.
    fn wait_for_orphans(&mut self, leftovers: Leftovers, now: Duration) {
        if self.is_stopping() && !self.has_asked_all {
            self.start_kill_timer(now);
            self.actions.push(Action::Signal(Recipients::NewOrphans, Signal::TERM));
        }

        // Warn once, and not about processes that end right after the program.
        let since = *self.background_since.get_or_insert(now);
        if !self.has_warned && !self.options.wait_for_daemons && now.saturating_sub(since) >= WARNING_DELAY {
            let could_leave_daemons = leftovers == Leftovers::Daemons && !self.is_stopping();
            self.actions.push(Action::Warn(Warning::Waiting { could_leave_daemons }));
            self.has_warned = true;
        }
    }

    fn enforce_kill_after(&mut self, now: Duration) {
        let limit = self.options.kill_after;
        if let Phase::Stopping { since } = self.phase
            && !limit.is_zero()
        {
            let remaining = limit.saturating_sub(now.saturating_sub(since));
            let warning_time = limit.saturating_sub(self.options.nested_drain) / 3;
            if remaining.is_zero() {
                self.phase = Phase::Killing;
            } else if remaining <= warning_time || (self.options.is_nested && remaining <= MIN_NESTED_WARNING) {
                self.ask_all_to_stop();
            }
        }

        if self.phase == Phase::Killing {
            if self.interrupted_by.replace(Signal::KILL) != Some(Signal::KILL) {
                self.actions.push(Action::Warn(Warning::Killed));
            }
            self.actions.push(Action::Signal(Recipients::Tree, Signal::KILL));
        }
    }

    /// A shell does not pass a signal on to its foreground command, and runs its trap only after that has ended.
    fn ask_all_to_stop(&mut self) {
        if !mem::replace(&mut self.has_asked_all, true) {
            self.actions.push(Action::Signal(Recipients::Others, Signal::TERM));
        }
    }
}
