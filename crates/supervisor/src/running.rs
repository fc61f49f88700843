//! Supervises one run of a program. It gives [`Rules`] the time and the program's state, and carries out their actions.

use std::{
    io,
    os::unix::process::ExitStatusExt,
    process::ExitStatus,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tokio::time::sleep;

use crate::{
    LAST_CALL, Stop, Tree,
    leftovers::{is_helper, without_ssh_proxies},
    processes::{Process, send_signal},
    rules::{Action, Input, Options, Program, Recipients, Rules, Warning},
    signals::Terminal,
    watchdog::Report,
};

pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(100);

pub enum Event {
    /// A signal that asks the program to stop. The caller passes it to [`Running::forward`].
    StopSignal(Signal),
    /// The run is over.
    Ended(io::Result<ExitStatus>),
}

/// One run of a program.
pub struct Running {
    pub tree: Tree,
    rules: Rules,
    started_at: Instant,
    terminal: Terminal,
    /// The processes that have been asked to stop.
    asked_pids: Vec<i32>,
    warn: Box<dyn Fn(Warning, Option<Process>)>,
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
            rules: Rules::new(options),
            terminal: Terminal::new()?,
            started_at: Instant::now(),
            asked_pids: Vec::new(),
            warn: Box::new(warn),
        })
    }

    /// Supervises the program until the next event, or for a moment. Call it in a loop. Cancel safe.
    pub async fn step(&mut self, signals: &mut Stop) -> Option<Event> {
        let report = self.tree.report();
        if let Some(status) = self.apply(Input::Tick(program_in(report))) {
            return Some(Event::Ended(self.tree.detach().map(|()| status)));
        }
        self.tree.reap_as_init();

        tokio::select! {
            biased;
            // Signals come first, because one that was sent to every process may have ended the tree already. A signal
            // stays queued until there is a program to forward it to.
            signal = signals.next(), if report.is_some() => {
                if signals.asks_to_stop(signal) {
                    return Some(Event::StopSignal(signal));
                }
                self.pass_on(signal, /* asks_to_stop */ false);
                None
            }
            ended = self.tree.wait() => Some(Event::Ended(ended.map(|status| self.rules.outcome(status)))),
            () = sleep(TICK_INTERVAL) => None,
        }
    }

    /// Whether the program, or what it left behind, is being stopped.
    pub fn is_stopping(&self) -> bool {
        self.rules.is_stopping()
    }

    /// Passes a request to stop on to the program.
    pub fn forward(&mut self, signal: Signal) {
        self.pass_on(signal, /* asks_to_stop */ true);
    }

    /// If the program has exited with an error, makes the next steps stop what it left behind.
    pub fn stop_if_failed(&mut self) {
        self.apply(Input::StopIfFailed(program_in(self.tree.report())));
    }

    /// Asks a program that has failed its health check to stop. The next steps kill it if it does not.
    pub fn stop_unhealthy(&mut self) {
        self.apply(Input::CheckFailed);
    }

    /// Makes the next steps stop the program, with all of `--kill-after`, unless it is being stopped already.
    pub fn hand_over(&mut self) {
        self.apply(Input::Handover);
    }

    /// Whether the program was asked to stop because of [`Self::hand_over`].
    pub fn is_handed_over(&self) -> bool {
        self.rules.is_handed_over()
    }

    /// Asks every process to stop that has not been asked yet.
    pub fn ask_all_to_stop(&mut self) {
        self.apply(Input::LastCall);
    }

    fn pass_on(&mut self, signal: Signal, asks_to_stop: bool) {
        let is_from_terminal = self.terminal.has_sent(signal);
        self.apply(Input::Signal { signal, asks_to_stop, is_from_terminal });
    }

    /// Carries out the actions for `input`. Returns the run's status if they end it, which only a tick can do.
    fn apply(&mut self, input: Input) -> Option<ExitStatus> {
        for action in self.rules.step(input, self.started_at.elapsed()) {
            match action {
                Action::Signal(recipients, signal) => self.send(recipients, signal),
                Action::Warn(warning) => (self.warn)(warning, self.example_for(warning)),
                Action::End(status) => return Some(status),
            }
        }
        None
    }

    fn send(&mut self, recipients: Recipients, signal: Signal) {
        match recipients {
            Recipients::Program { skips_own_group, counts_as_asked } => {
                let found = self.tree.program().map_or_else(|| self.tree.top_processes(), |program| vec![program]);
                // Read this before the signal can end the program.
                let program = program_in(self.tree.report());

                let skipped_group = Process::own().filter(|_| skips_own_group).map(|own| own.group);
                for process in found.iter().filter(|process| Some(process.group) != skipped_group) {
                    process.signal(signal);
                }

                if counts_as_asked {
                    self.asked_pids = found.iter().map(|process| process.pid).collect();
                }
                self.apply(Input::Delivered(signal, program));
            }
            Recipients::NewOrphans => {
                let orphans = self.tree.top_processes();
                for orphan in orphans.iter().filter(|orphan| !self.asked_pids.contains(&orphan.pid)) {
                    orphan.signal(signal);
                }
                self.asked_pids = orphans.iter().map(|orphan| orphan.pid).collect();
            }
            Recipients::Others => self.send_to_others(signal),
            Recipients::Tree => self.tree.signal(signal),
        }
    }

    fn send_to_others(&mut self, signal: Signal) {
        if let Some(command) = self.tree.nested_command() {
            return command.signal(LAST_CALL);
        }

        let mut has_reached_any = false;
        self.tree.for_each_process(|pid| {
            if !self.asked_pids.contains(&pid) {
                send_signal(pid, signal);
                has_reached_any = true;
            }
        });
        if has_reached_any {
            self.apply(Input::ReachedOthers);
        }
    }

    fn example_for(&self, warning: Warning) -> Option<Process> {
        match warning {
            Warning::Waiting { .. } => without_ssh_proxies(self.tree.top_processes()).into_iter().min_by_key(is_helper),
            Warning::HelperLeft => self.tree.top_processes().into_iter().next(),
            Warning::TimeLimitReached | Warning::Killed => None,
        }
    }
}

fn program_in(report: Option<Report>) -> Program {
    match report {
        Some(Report::Running(_)) => Program::Running,
        Some(Report::Outlived(status, leftovers)) => Program::Outlived(ExitStatus::from_raw(status), leftovers),
        Some(Report::NotStarted(_) | Report::Exited(_) | Report::TimedOut) | None => Program::Absent,
    }
}
