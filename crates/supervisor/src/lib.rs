//! Runs a program so that it cannot outlive `conclavectl`. The *tree* is the program with all its descendants.
//!
//! ```text
//! conclavectl → watchdog → program → its descendants
//! ```
//!
//! The watchdog is this executable again. It is a subreaper, so it adopts the orphans of the tree. If `conclavectl`
//! dies, the watchdog kills the tree.
//!
//! In a terminal, the program stays in the process group of `conclavectl`, so that it can read from the terminal.
//!
//! - [`Tree`] runs a program under a lock or registration. The watchdog exits only when the tree is empty, and if the
//!   watchdog dies, `conclavectl` kills the tree. [`Running`] adds signals and daemons.
//! - [`run_within`] runs a health check's command, and leaves nothing of it behind.
//! - [`run`] runs every other program. The watchdog exits with the program, which may leave daemons behind.
//!
//! The decisions are pure, and tested in virtual time: [`times`] says when a program must stop, and `rules` which
//! process gets which signal. The caller prints the warnings, and passes [`watchdog::FLAG`] on to [`watchdog::run`].

mod deadline;
mod descendants;
mod error;
mod leftovers;
mod orphans;
mod processes;
mod rules;
mod running;
mod signals;
pub mod times;
pub mod watchdog;

#[cfg(test)]
mod tests;

use std::{
    ffi::OsString,
    fs::File,
    io,
    os::{
        fd::AsRawFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    process::{Child, Command, ExitStatus, Output},
    time::Duration,
};

pub use error::Error;
pub use orphans::keep_reaping_orphans;
pub use processes::Process;
pub use rules::{Options, Warning};
pub use running::{Event, Running};
use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{Pid, Signal, getpid, set_child_subreaper},
};
pub use signals::Stop;
use tokio::{
    signal::unix::{self, SignalKind},
    time::Instant,
};
use watchdog::Report;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The variable by which `lock` tells `service register` that it is its program. No further process inherits it.
pub const UNDER_LOCK: &str = "CONCLAVE_UNDER_LOCK";
/// The variable with the path of the lock's proof of death, if it has one. It reaches as far as [`UNDER_LOCK`].
pub const PROOF_FILE: &str = "CONCLAVE_PROOF_FILE";
/// Passes a password file's path and earlier values, as JSON, to a `conclavectl` that this one runs.
/// No other program gets it.
pub const EARLIER_PASSWORDS: &str = "CONCLAVE_EARLIER_PASSWORDS";
/// Tells a nested command that its lock is about to kill it. A process that does not expect this signal ignores it.
pub const LAST_CALL: Signal = Signal::URG;

/// Runs a program that holds no lock, and blocks until it exits. `prepare` sets its environment, input and output.
///
/// If this process ends first, the program and its descendants get SIGTERM and then SIGKILL. Processes that remain after
/// the program has exited, such as a key agent or a restarted service, keep running.
pub fn run(words: &[OsString], prepare: impl FnOnce(&mut Command)) -> io::Result<Output> {
    run_until(words, /* deadline */ None, prepare)
}

/// Like [`run`], but also ends the program and its descendants at `deadline`. The status is then that of SIGKILL.
pub fn run_until(
    words: &[OsString],
    deadline: Option<Instant>,
    prepare: impl FnOnce(&mut Command),
) -> io::Result<Output> {
    // Holding the list from before the start keeps the reaper from taking a watchdog that exits at once.
    let mut awaited = orphans::awaited_children();
    let (watchdog, report) = spawn_watchdog(watchdog::WAIT_FOR_PROGRAM, words, deadline, prepare)?;
    let pid = Pid::from_child(&watchdog);
    awaited.push(pid);
    drop(awaited);

    let output = watchdog.wait_with_output();
    orphans::awaited_children().retain(|other| *other != pid);
    let output = output?;
    Ok(Output { status: exit_status(output.status, &report)?, ..output })
}

/// Runs a program beside a [`Tree`]. Returns `None` if it has not exited within `limit`. Whatever remains of it is killed
/// then, even if this future has been dropped.
pub async fn run_within(
    words: &[OsString],
    limit: Duration,
    prepare: impl FnOnce(&mut Command),
) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    let (mut watchdog, report) = spawn_watchdog(watchdog::WAIT_FOR_TREE, words, Some(deadline), prepare)?;
    // This only collects the watchdog. `Tree::reap_as_init` may do so first, so the result must come from the report.
    tokio::spawn(async move {
        while matches!(watchdog.try_wait(), Ok(None)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });

    loop {
        match Report::read(&report) {
            Some(Report::Exited(status) | Report::Outlived(status, _)) => {
                return Ok(Some(ExitStatus::from_raw(status)));
            }
            Some(Report::NotStarted(errno)) => return Err(io::Error::from_raw_os_error(errno)),
            _ if Instant::now() >= deadline => return Ok(None),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the watchdog and the file to which it writes its [`Report`]. The same file passes the deadline to it.
fn spawn_watchdog(
    mode: &str,
    words: &[OsString],
    deadline: Option<Instant>,
    prepare: impl FnOnce(&mut Command),
) -> io::Result<(Child, File)> {
    let report = File::from(memfd_create("report", MemfdFlags::CLOEXEC)?);
    if let Some(deadline) = deadline {
        deadline::write(&report, deadline)?;
    }
    // This path still works after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("conclave-watchdog").args([watchdog::FLAG, mode]);
    command.arg(std::process::id().to_string()).arg(report.as_raw_fd().to_string()).args(words);
    command.env_remove(EARLIER_PASSWORDS).env_remove(UNDER_LOCK).env_remove(PROOF_FILE);
    prepare(&mut command);
    Ok((command.spawn()?, report))
}

/// Returns the program's exit status, or the watchdog's if the watchdog failed.
fn exit_status(watchdog: ExitStatus, report: &File) -> io::Result<ExitStatus> {
    match Report::read(report) {
        Some(Report::Exited(status)) if watchdog.success() => Ok(ExitStatus::from_raw(status)),
        Some(Report::NotStarted(errno)) => Err(io::Error::from_raw_os_error(errno)),
        Some(Report::TimedOut) => Ok(ExitStatus::from_raw(Signal::KILL.as_raw())),
        _ => Ok(watchdog),
    }
}

/// A running program and all its descendants.
pub struct Tree {
    watchdog: Child,
    report: File,
    child_exited: unix::Signal,
    /// Whether the program is `conclavectl` again, which passes signals on.
    is_nested: bool,
}

impl Tree {
    /// Starts `words` as a command line. `prepare` sets its environment and input.
    ///
    /// The watchdog kills the tree at `deadline`, even if this process is paused.
    pub fn spawn(
        words: &[OsString],
        deadline: Option<Instant>,
        prepare: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        // If the watchdog dies, this process adopts the tree.
        set_child_subreaper(Some(getpid()))?;
        let child_exited = unix::signal(SignalKind::child())?;
        let (watchdog, report) = spawn_watchdog(watchdog::WAIT_FOR_TREE, words, deadline, prepare)?;
        Ok(Self { watchdog, report, child_exited, is_nested: false })
    }

    /// Waits until a signal can reach the program, or until it has failed to start.
    pub async fn started(&mut self) {
        while self.report().is_none() && matches!(self.watchdog.try_wait(), Ok(None)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn report(&self) -> Option<Report> {
        Report::read(&self.report)
    }

    /// Lists the watchdog's children: the program, and the processes whose parent has exited.
    fn top_processes(&self) -> Vec<Process> {
        descendants::children(Pid::from_child(&self.watchdog))
    }

    /// Returns the program, unless it has exited and the watchdog has reaped it.
    fn program(&self) -> Option<Process> {
        let Some(Report::Running(pid)) = self.report() else { return None };
        // The watchdog reports the exit only after it has reaped the program, so another process could have the ID.
        Process::find(pid).filter(|process| process.parent.cast_unsigned() == self.watchdog.id())
    }

    fn nested_command(&self) -> Option<Process> {
        self.is_nested.then(|| self.program()).flatten()
    }

    fn for_each_process(&self, visit: impl FnMut(i32)) {
        descendants::for_each(Pid::from_child(&self.watchdog), visit);
    }

    /// Replaces the deadline that was given to [`Tree::spawn`] with a later one.
    pub fn postpone_deadline(&self, deadline: Instant) {
        // If the write fails, the earlier deadline stays, which is safe.
        let _ = deadline::write(&self.report, deadline);
    }

    /// Whether the watchdog has ended the tree because its deadline passed.
    pub fn has_timed_out(&self) -> bool {
        self.report() == Some(Report::TimedOut)
    }

    /// Waits until the tree is empty and returns the program's exit status. Cancel safe.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let watchdog = loop {
            match self.watchdog.try_wait()? {
                Some(status) => break status,
                None => self.child_exited.recv().await,
            };
        };
        // A watchdog that failed or was killed may have left processes behind.
        if !watchdog.success() {
            descendants::kill_all().await;
        }
        exit_status(watchdog, &self.report)
    }

    /// Returns the exit status of a program that has left processes behind.
    pub fn outlived_status(&self) -> Option<ExitStatus> {
        let Report::Outlived(status, _) = self.report()? else { return None };
        Some(ExitStatus::from_raw(status))
    }

    /// Like [`Self::wait`], but does not wait for the processes that the program leaves behind.
    pub async fn wait_for_program(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.outlived_status() {
                return Ok(status);
            }
            if let Ok(exit) = tokio::time::timeout(POLL_INTERVAL, self.wait()).await {
                return exit;
            }
        }
    }

    /// Sends a signal to every process of the tree. A nested command gets only SIGKILL, because it would repeat any other
    /// signal for its own program.
    pub fn signal(&self, signal: Signal) {
        let watchdog = Pid::from_child(&self.watchdog);
        if signal == Signal::KILL {
            return descendants::kill(watchdog);
        }
        let nested_command = self.nested_command().and_then(|command| Pid::from_raw(command.pid));
        descendants::signal(nested_command.unwrap_or(watchdog), signal);
    }

    /// Ends the watchdog, and lets the remaining processes continue.
    fn detach(&mut self) -> io::Result<()> {
        // They pass to the process that would have adopted them without `conclavectl`.
        set_child_subreaper(None)?;
        self.watchdog.kill()?;
        self.watchdog.wait().map(drop)
    }

    /// As a container's first process, this one adopts orphans from outside the tree. Reaps those that have exited.
    fn reap_as_init(&self) {
        orphans::reap(Some(Pid::from_child(&self.watchdog)));
    }

    /// Kills the tree and waits until it is empty.
    pub async fn kill(&mut self) -> io::Result<ExitStatus> {
        // A process can fork between being listed and being killed.
        while self.watchdog.try_wait()?.is_none() {
            self.signal(Signal::KILL);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.wait().await
    }
}
