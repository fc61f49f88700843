//! Runs the command of `connect` so that it does not outlive the plugin.
//!
//! Signals are forwarded to it. For SIGKILL, which cannot be, the command starts through a second copy of the plugin
//! that sets Linux's parent-death signal.

use std::{
    io::{self, IsTerminal},
    os::unix::process::{CommandExt, ExitStatusExt, parent_id},
    process::{Command, ExitCode},
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{self, SignalKind, signal};

use crate::Done;

/// The signals that ask the plugin to stop.
pub(crate) struct StopSignals([unix::Signal; 3]);

impl StopSignals {
    pub(crate) fn listen() -> io::Result<Self> {
        Ok(Self([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?]))
    }

    pub(crate) async fn next(&mut self) -> Signal {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
            _ = hangup.recv() => Signal::HUP,
        }
    }
}

/// Runs `command` to its end and returns its exit code, as a shell reports it.
pub(crate) async fn run(command: &[String], variables: Vec<(&str, String)>) -> Done<ExitCode> {
    let mut stop = StopSignals::listen()?;
    let mut exits = signal(SignalKind::child())?;
    let mut launcher = Command::new(std::env::current_exe()?);
    launcher.args(["exec-child", &std::process::id().to_string(), "--"]).args(command).envs(variables);
    let mut child = launcher.spawn()?;

    loop {
        if let Some(status) = child.try_wait()? {
            let code = status.code().or_else(|| Some(128 + status.signal()?));
            return Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from));
        }
        tokio::select! {
            _ = exits.recv() => {}
            // A terminal sends Ctrl-C to the command itself.
            signal = stop.next() => if signal != Signal::INT || !io::stdin().is_terminal() {
                kill_process(Pid::from_child(&child), signal)?;
            },
        }
    }
}

/// Replaces this process with `command`. Returns only on failure.
pub(crate) fn exec(parent: u32, command: &[String]) -> Done {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // The signal is not sent for a parent that ended before it was set.
    if parent_id() != parent {
        return Err("the plugin ended before the command started".into());
    }
    let (program, arguments) = command.split_first().ok_or("no command")?;
    Err(format!("cannot run {program}: {}", Command::new(program).args(arguments).exec()).into())
}
