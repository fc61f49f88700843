//! Decides which processes of a running program get a signal, and when its run is over.
//!
//! The program should behave as it does alone, so it alone gets the signals, and manages its own children. An *orphan*
//! is a process whose parent has exited. Orphans get signals only after the program has exited:
//!
//! - If it exited by itself, it was a launcher, and the orphans take its place. The run ends when only known
//!   helpers remain. After an exit code other than 0, daemons and helpers are stopped once nothing else remains, because
//!   a shell reports the crash of its command as an ordinary exit.
//! - If it was asked to stop, or died of a signal, each orphan gets SIGTERM. The run ends when no process remains.

use std::{
    io, mem,
    os::unix::process::ExitStatusExt,
    process::ExitStatus,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tokio::time::sleep;

use crate::{
    LAST_CALL, Stop, Tree,
    leftovers::{Leftovers, is_helper, without_ssh_proxies},
    processes::{Process, send_signal},
    signals::Terminal,
    watchdog::Report,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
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

pub enum Event {
    /// A signal that asks the program to stop. The caller passes it to [`Running::forward`].
    StopSignal(Signal),
    /// The run is over.
    Ended(io::Result<ExitStatus>),
}

/// One run of a program.
pub struct Running {
    pub tree: Tree,
    warn: Box<dyn Fn(Warning, Option<Process>)>,
    options: Options,
    terminal: Terminal,
    /// The end of the time limit, until it has been enforced.
    stop_at: Option<Instant>,
    is_stopping: bool,
    /// The time from which `--kill-after` counts.
    kill_timer_start: Option<Instant>,
    /// The processes that have been asked to stop. Many programs take a second request as "abort".
    asked_pids: Vec<i32>,
    has_asked_all: bool,
    /// When the program was first seen to have exited while its descendants still ran.
    background_since: Option<Instant>,
    has_warned: bool,
    /// A signal that may have cut the work short, but that the program's own exit status does not show.
    interrupted_by: Option<Signal>,
}

impl Running {
    /// `warn` gets each warning, with an example of the processes that it is about.
    pub fn new(
        mut tree: Tree,
        options: Options,
        warn: impl Fn(Warning, Option<Process>) + 'static,
    ) -> io::Result<Self> {
        tree.is_nested = options.is_nested;
        Ok(Self {
            tree,
            warn: Box::new(warn),
            options,
            terminal: Terminal::new()?,
            stop_at: options.time_limit.and_then(|limit| Instant::now().checked_add(limit)),
            is_stopping: false,
            kill_timer_start: None,
            asked_pids: Vec::new(),
            has_asked_all: false,
            background_since: None,
            has_warned: false,
            interrupted_by: None,
        })
    }

    /// Whether the program, or what it left behind, is being stopped.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// If the program has exited with an error, makes the next steps stop what it left behind.
    pub fn stop_if_failed(&mut self) {
        if let Some(Report::Outlived(status, _)) = self.tree.report() {
            self.is_stopping |= !ExitStatus::from_raw(status).success();
        }
    }

    /// Asks a program that has failed its health check to stop. The next steps kill it if it does not.
    pub fn stop_unhealthy(&mut self) {
        if self.options.kill_after.is_zero() || self.options.kill_after > UNHEALTHY_KILL_AFTER {
            self.options.kill_after = UNHEALTHY_KILL_AFTER;
            self.options.nested_drain = Duration::ZERO;
        }
        self.forward(Signal::TERM);
    }

    fn stop_at_time_limit(&mut self) {
        if self.stop_at.take_if(|at| *at <= Instant::now()).is_none() {
            return;
        }
        (self.warn)(Warning::TimeLimitReached, None);
        if self.options.kill_after.is_zero() {
            self.options.kill_after = UNHEALTHY_KILL_AFTER;
        }
        // The run has failed, even if the program answers the signal with exit code 0.
        self.interrupted_by.get_or_insert(Signal::TERM);
        if self.kill_timer_start.is_none() {
            self.forward(Signal::TERM);
        }
    }

    /// Supervises the program until the next event, or for a moment. Call it in a loop. Cancel safe.
    pub async fn step(&mut self, signals: &mut Stop) -> Option<Event> {
        let report = self.tree.report();
        if let Some(Report::Outlived(status, leftovers)) = report {
            let status = ExitStatus::from_raw(status);
            let has_abandoned_daemons =
                !status.success() && leftovers != Leftovers::Background && !self.options.wait_for_daemons;
            self.is_stopping |= status.signal().is_some() || has_abandoned_daemons;
            if !self.is_stopping && !self.is_work(leftovers) {
                return Some(Event::Ended(self.leave_daemons().map(|()| self.outcome(status))));
            }
            self.wait_for_orphans(leftovers);
        }
        if matches!(report, Some(Report::Running(_) | Report::Outlived(..))) {
            self.stop_at_time_limit();
        }
        self.kill_if_overdue();
        self.tree.reap_as_init();

        tokio::select! {
            biased;
            // Signals come first, because one that was sent to every process may have ended the tree already. A signal
            // stays queued until there is a program to forward it to.
            signal = signals.next(), if report.is_some() => {
                if signals.asks_to_stop(signal) {
                    return Some(Event::StopSignal(signal));
                }
                self.deliver(signal, /* asks_to_stop */ false);
                None
            }
            ended = self.tree.wait() => Some(Event::Ended(ended.map(|status| self.outcome(status)))),
            () = sleep(POLL_INTERVAL) => None,
        }
    }

    /// Passes a request to stop on to the program.
    pub fn forward(&mut self, signal: Signal) {
        self.deliver(signal, /* asks_to_stop */ true);
    }

    /// Sends a signal to the program, or to the orphans that have taken its place.
    fn deliver(&mut self, signal: Signal, asks_to_stop: bool) {
        let recipients = self.tree.program().map_or_else(|| self.tree.top_processes(), |program| vec![program]);
        let report = self.tree.report();

        // The terminal signals this process's whole group, so that group has the signal already.
        let is_from_terminal = self.terminal.has_sent(signal);
        let skipped_group = Process::own().filter(|_| is_from_terminal).map(|own| own.group);
        for process in recipients.iter().filter(|process| Some(process.group) != skipped_group) {
            process.signal(signal);
        }

        let has_background_work = match report {
            Some(Report::Outlived(_, leftovers)) => self.is_work(leftovers),
            _ => self.background_since.is_some(),
        };
        if has_background_work && signal != Signal::WINCH && self.interrupted_by != Some(Signal::KILL) {
            self.interrupted_by = Some(signal);
        }

        if asks_to_stop {
            self.is_stopping = true;
            // An interactive program handles Ctrl-C and continues, and a shell's background jobs ignore it.
            if !is_from_terminal {
                self.asked_pids = recipients.iter().map(|process| process.pid).collect();
                self.kill_timer_start.get_or_insert_with(Instant::now);
            }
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

    /// Handles the processes that remain after the program's exit.
    fn wait_for_orphans(&mut self, leftovers: Leftovers) {
        if self.is_stopping && !self.has_asked_all {
            self.kill_timer_start.get_or_insert_with(Instant::now);
            let orphans = self.tree.top_processes();
            for orphan in orphans.iter().filter(|orphan| !self.asked_pids.contains(&orphan.pid)) {
                orphan.signal(Signal::TERM);
            }
            self.asked_pids = orphans.iter().map(|orphan| orphan.pid).collect();
        }

        // Warn once, and not about processes that end right after the program.
        let since = *self.background_since.get_or_insert_with(Instant::now);
        if !self.has_warned && !self.options.wait_for_daemons && since.elapsed() >= WARNING_DELAY {
            let work = without_ssh_proxies(self.tree.top_processes()).into_iter().min_by_key(is_helper);
            let could_leave_daemons = leftovers == Leftovers::Daemons && !self.is_stopping;
            (self.warn)(Warning::Waiting { could_leave_daemons }, work);
            self.has_warned = true;
        }
    }

    /// Each call kills again, because a process can fork between being listed and being killed.
    fn kill_if_overdue(&mut self) {
        let limit = self.options.kill_after;
        let Some(start) = self.kill_timer_start.filter(|_| !limit.is_zero()) else { return };
        let remaining = limit.saturating_sub(start.elapsed());
        if !remaining.is_zero() {
            let warning_time = limit.saturating_sub(self.options.nested_drain) / 3;
            if remaining <= warning_time || (self.options.is_nested && remaining <= MIN_NESTED_WARNING) {
                self.ask_all_to_stop();
            }
            return;
        }

        if self.interrupted_by.replace(Signal::KILL) != Some(Signal::KILL) {
            (self.warn)(Warning::Killed, None);
        }
        self.tree.signal(Signal::KILL);
    }

    /// A shell does not pass a signal on to its foreground command, and runs its trap only after that has ended.
    pub fn ask_all_to_stop(&mut self) {
        if mem::replace(&mut self.has_asked_all, true) {
            return;
        }
        // Only a nested command knows which of its processes it has asked already.
        if let Some(command) = self.tree.nested_command() {
            command.signal(LAST_CALL);
            return;
        }
        self.tree.for_each_process(|pid| {
            if !self.asked_pids.contains(&pid) {
                send_signal(pid, Signal::TERM);
                self.interrupted_by = Some(Signal::TERM);
            }
        });
    }

    fn leave_daemons(&mut self) -> io::Result<()> {
        // Even a helper could be the real work, which now loses its lock or registration.
        if !self.options.leave_daemons {
            (self.warn)(Warning::HelperLeft, self.tree.top_processes().into_iter().next());
        }
        self.tree.detach()
    }

    fn outcome(&self, status: ExitStatus) -> ExitStatus {
        match self.interrupted_by {
            Some(signal) if status.success() => ExitStatus::from_raw(signal.as_raw()),
            _ => status,
        }
    }
}
