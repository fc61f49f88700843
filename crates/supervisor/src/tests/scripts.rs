//! Golden scripts for the rules. Each line of output is an action, after the seconds since the run began.
//!
//! | Command | Meaning |
//! |---|---|
//! | `start [OPTION...]` | Begins a run, with `kill_after=10` unless given. `children` gives the program some |
//! | `started` | The program begins to run, after the option `starting` |
//! | `wait SECONDS` | Lets time pass |
//! | `signal NAME`, `key NAME` | A process or the terminal sends a signal |
//! | `exit STATUS [leaving=KIND]` | The program exits with a code, or dies of a signal |
//! | `empty` | The last of the remaining processes exits |
//! | `check_failed`, `handover`, `stop_if_failed`, `last_call` | The inputs of those names |

use std::{error::Error, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use goldenscript::{ArgumentConsumer, Command, Context};
use rustix::process::Signal;

use crate::{
    leftovers::Leftovers,
    rules::{Action, Input, Options, Program, Recipients, Rules},
    running::TICK_INTERVAL,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const SIGNALS: [(&str, Signal); 5] = [
    ("HUP", Signal::HUP),
    ("INT", Signal::INT),
    ("KILL", Signal::KILL),
    ("TERM", Signal::TERM),
    ("WINCH", Signal::WINCH),
];

fn signal_named(name: &str) -> Result<Signal> {
    Ok(SIGNALS.iter().find(|(known, _)| *known == name).ok_or("no such signal")?.1)
}

fn name_of(signal: i32) -> &'static str {
    SIGNALS.iter().find(|(_, known)| known.as_raw() == signal).expect("scripts use only these signals").0
}

fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::from_millis((text.parse::<f64>()? * 1_000.0).round() as u64))
}

fn describe_end(status: ExitStatus) -> String {
    match status.signal() {
        Some(signal) => format!("end by {}", name_of(signal)),
        None => format!("end with code {}", status.code().unwrap_or_default()),
    }
}

/// Plays the part of `Running` and of the processes.
struct Run {
    rules: Rules,
    now: Duration,
    program: Program,
    /// Whether a signal for the other processes reaches any.
    has_children: bool,
    is_over: bool,
    /// The actions of the current command, each with its first and last time.
    lines: Vec<(String, Duration, Duration)>,
}

impl Run {
    fn new(options: Options, has_children: bool) -> Self {
        let rules = Rules::new(options);
        Self { rules, now: Duration::ZERO, program: Program::Running, has_children, is_over: false, lines: Vec::new() }
    }

    fn start(args: &mut ArgumentConsumer<'_>) -> Result<Self> {
        let mut options = Options {
            kill_after: seconds(args.take_key("kill_after").unwrap_or("10"))?,
            time_limit: args.take_key("time_limit").map(seconds).transpose()?,
            nested_drain: seconds(args.take_key("drain").unwrap_or("0"))?,
            ..Options::default()
        };
        let mut has_children = false;
        let mut program = Program::Running;
        while let Some(switch) = args.next_pos() {
            match switch {
                "children" => has_children = true,
                "leave_daemons" => options.leave_daemons = true,
                "nested" => options.is_nested = true,
                "starting" => program = Program::Absent,
                "wait_for_daemons" => options.wait_for_daemons = true,
                _ => return Err(format!("no such option: {switch}").into()),
            }
        }
        Ok(Self { program, ..Self::new(options, has_children) })
    }

    fn exit(&mut self, args: &mut ArgumentConsumer<'_>) -> Result<()> {
        let word = args.next_pos().ok_or("which status?")?;
        let status = ExitStatus::from_raw(match word.parse::<i32>() {
            Ok(code) => code << 8,
            Err(_) => signal_named(word)?.as_raw(),
        });
        match args.take_key("leaving") {
            Some("background") => self.program = Program::Outlived(status, Leftovers::Background),
            Some("daemons") => self.program = Program::Outlived(status, Leftovers::Daemons),
            Some("helpers") => self.program = Program::Outlived(status, Leftovers::Helpers),
            Some(other) => return Err(format!("no such leftovers: {other}").into()),
            None => self.end(self.rules.outcome(status)),
        }
        Ok(())
    }

    fn end(&mut self, status: ExitStatus) {
        self.record(describe_end(status));
        self.is_over = true;
    }

    fn tick(&mut self) {
        if !self.is_over {
            self.apply(Input::Tick(self.program));
        }
    }

    fn apply(&mut self, input: Input) {
        for action in self.rules.step(input, self.now) {
            match action {
                Action::Signal(recipients, signal) => self.send(recipients, signal),
                Action::Warn(warning) => self.record(format!("warn {warning:?}")),
                Action::End(status) => self.end(status),
            }
        }
    }

    fn send(&mut self, recipients: Recipients, signal: Signal) {
        let to = match recipients {
            Recipients::Program { skips_own_group: true, .. } => "the program, unless the terminal reached it",
            Recipients::Program { counts_as_asked: true, .. } => "the program, as a request to stop",
            Recipients::Program { .. } => "the program",
            Recipients::NewOrphans => "new orphans",
            Recipients::Others => "the others",
            Recipients::Tree => "the tree",
        };
        self.record(format!("{} to {to}", name_of(signal.as_raw())));

        match recipients {
            Recipients::Program { .. } => self.apply(Input::Delivered(signal, self.program)),
            Recipients::Others if self.has_children => self.apply(Input::ReachedOthers),
            _ => {}
        }
    }

    /// An action that each tick repeats takes one line.
    fn record(&mut self, action: String) {
        let now = self.now;
        match self.lines.iter_mut().find(|(text, _, last)| *text == action && *last + TICK_INTERVAL == now) {
            Some((_, _, last)) => *last = now,
            None => self.lines.push((action, now, now)),
        }
    }
}

impl goldenscript::Runner for Run {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String> {
        let mut args = command.consume_args();
        let name = command.name.as_str();
        match name {
            "start" => *self = Self::start(&mut args)?,
            _ if self.is_over => return Err("the run is over".into()),
            "wait" => {
                let end = self.now + seconds(args.next_pos().ok_or("how long?")?)?;
                while self.now < end {
                    self.now += TICK_INTERVAL;
                    self.tick();
                }
            }
            "signal" | "key" => {
                let signal = signal_named(args.next_pos().ok_or("which signal?")?)?;
                let asks_to_stop = [Signal::TERM, Signal::INT].contains(&signal);
                self.apply(Input::Signal { signal, asks_to_stop, is_from_terminal: name == "key" });
            }
            "exit" => self.exit(&mut args)?,
            "empty" => {
                let Program::Outlived(status, _) = self.program else { return Err("the program runs".into()) };
                self.end(self.rules.outcome(status));
            }
            "started" => self.program = Program::Running,
            "handover" => self.apply(Input::Handover),
            "check_failed" => self.apply(Input::CheckFailed),
            "stop_if_failed" => self.apply(Input::StopIfFailed(self.program)),
            "last_call" => self.apply(Input::LastCall),
            _ => return Err(format!("no such command: {name}").into()),
        }
        args.reject_next()?;
        // `Running` follows each event with a step.
        if name != "wait" {
            self.tick();
        }

        let lines = self.lines.drain(..).map(|(action, first, last)| {
            let repeats =
                if last > first { format!(", each tick until {:.1}", last.as_secs_f64()) } else { String::new() };
            format!("{:.1} {action}{repeats}\n", first.as_secs_f64())
        });
        Ok(lines.collect())
    }
}

fn run(name: &str) {
    let path = format!("{}/src/testscripts/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Run::new(Options::default(), /* has_children */ false), path).expect("the script runs");
}

#[test]
fn a_request_to_stop_ends_in_sigkill() {
    run("stop");
}

#[test]
fn a_launchers_work_takes_its_place() {
    run("launcher");
}

#[test]
fn daemons_are_work_and_helpers_are_not() {
    run("daemon");
}

#[test]
fn ctrl_c_starts_no_timer_while_the_program_runs() {
    run("ctrl_c");
}

#[test]
fn a_nested_command_gets_its_last_call_in_time() {
    run("nested");
}

#[test]
fn a_run_fails_at_its_time_limit() {
    run("time_limit");
}

#[test]
fn an_unhealthy_program_is_killed_within_ten_seconds() {
    run("failed_check");
}

#[test]
fn a_handover_sends_one_term() {
    run("handover");
}
