//! Runs a program so that none of its processes outlives this one.
//!
//! ```text
//! conclavectl → watchdog → program → its descendants
//! ```
//!
//! The watchdog is this executable again. It is a subreaper, so orphans stay below it, and it exits only when it has no
//! descendants. If `conclavectl` dies, the watchdog kills the tree. If the watchdog dies, `conclavectl` does.
//!
//! The program stays in the process group of `conclavectl`, so it can read from the terminal.

mod processes;
mod signals;
pub(crate) mod watchdog;

use std::{
    ffi::OsString,
    fs::File,
    io,
    os::{
        fd::AsRawFd,
        unix::{
            fs::FileExt,
            process::{CommandExt, ExitStatusExt},
        },
    },
    process::{Child, Command, ExitStatus},
    time::Duration,
};

use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{Pid, Signal, getpid, set_child_subreaper},
};
pub(crate) use signals::Stop;
use tokio::signal::unix::{self, SignalKind};
use watchdog::Report;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running program and all its descendants.
pub(crate) struct Tree {
    watchdog: Child,
    report: File,
    child_exited: unix::Signal,
}

impl Tree {
    /// Starts `words` as a command line. `prepare` sets its environment and input.
    pub(crate) fn spawn(words: &[OsString], prepare: impl FnOnce(&mut Command)) -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        let child_exited = unix::signal(SignalKind::child())?;
        let report = File::from(memfd_create("report", MemfdFlags::CLOEXEC)?);
        // This path still works after an upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("conclave-watchdog").arg(watchdog::FLAG);
        command.arg(std::process::id().to_string()).arg(report.as_raw_fd().to_string()).args(words);
        prepare(&mut command);
        Ok(Self { watchdog: command.spawn()?, report, child_exited })
    }

    fn report(&self) -> Option<Report> {
        let mut bytes = [0; Report::BYTES];
        self.report.read_exact_at(&mut bytes, 0).ok()?;
        Report::decode(bytes)
    }

    /// Whether the program has been started, so that a signal reaches it.
    pub(crate) fn has_started(&self) -> bool {
        self.report().is_some()
    }

    /// Whether the program itself has exited. Its descendants may still run.
    pub(crate) fn program_has_exited(&self) -> bool {
        matches!(self.report(), Some(Report::Exited(_)))
    }

    /// Waits until the tree is empty and returns the program's exit status. Cancel safe.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let watchdog = loop {
            match self.watchdog.try_wait()? {
                Some(status) => break status,
                None => self.child_exited.recv().await,
            };
        };
        if !watchdog.success() {
            processes::kill_all().await;
        }
        match self.report() {
            Some(Report::Exited(status)) if watchdog.success() => Ok(ExitStatus::from_raw(status)),
            Some(Report::NotStarted(errno)) => Err(io::Error::from_raw_os_error(errno)),
            _ => Ok(watchdog),
        }
    }

    /// Sends a signal to every process of the tree.
    pub(crate) fn signal(&self, signal: Signal) {
        processes::signal_descendants(Pid::from_child(&self.watchdog), signal);
    }

    /// Kills the tree and waits until it is empty.
    pub(crate) async fn kill(&mut self) -> io::Result<ExitStatus> {
        // A process can fork between being listed and being killed.
        while self.watchdog.try_wait()?.is_none() {
            self.signal(Signal::KILL);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.wait().await
    }
}
