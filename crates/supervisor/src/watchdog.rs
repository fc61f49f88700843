//! The process between `conclavectl` and its program. If `conclavectl` dies, the watchdog stops the *tree*: the program
//! and its descendants.
//!
//! `conclavectl` starts the watchdog by running its own executable with [`FLAG`]. The watchdog starts the user's
//! program. It is a Linux *subreaper*: a descendant whose parent exits becomes the watchdog's child, so no daemon can
//! escape it. It writes the program's state, a `Report`, to an in-memory file that `conclavectl` reads.
//!
//! For a program under a lock, that file also holds a `deadline`, at which the watchdog kills all its descendants.

use std::{ffi::OsString, fs::File, io, os::unix::fs::FileExt, process::Command, time::Duration};

use rustix::{
    io::Errno,
    process::{Pid, Signal, getpid, getppid, set_child_subreaper, set_parent_process_death_signal, setsid},
};
use tokio::signal::unix::{self, SignalKind};

use crate::{
    Error, POLL_INTERVAL, Stop,
    deadline::{self, MAX_TIMER},
    descendants,
    leftovers::Leftovers,
    processes::{self, Process},
};

/// The first argument of a watchdog. The mode, the parent's ID, the parent's descriptor of the report file and the
/// command line follow.
pub const FLAG: &str = "--internal-watchdog";
/// The mode in which the watchdog exits with its last descendant.
pub(super) const WAIT_FOR_TREE: &str = "tree";
/// The mode in which it exits with the program.
pub(super) const WAIT_FOR_PROGRAM: &str = "program";
/// The time between SIGTERM and SIGKILL in the mode [`WAIT_FOR_PROGRAM`]. The other mode sends no SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The longest time between two checks for whether the remaining processes have become daemons or helpers.
const MAX_DAEMON_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the program. The watchdog's exit code could not tell the program's failure from its own.
///
/// Stored at the start of the report file, as a tag byte and an `i32`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// With the program's process ID.
    Running(i32),
    /// With the error number.
    NotStarted(i32),
    /// With the raw wait status.
    Exited(i32),
    /// The program has exited with this status, and the watchdog waits for the processes that it left behind.
    Outlived(i32, Leftovers),
    /// The deadline has passed, so the watchdog kills the tree.
    TimedOut,
}

impl Report {
    fn write(self, file: &File) -> io::Result<()> {
        // No tag is 0, because these bytes read as zeros if only the deadline, further on, has been written.
        let (tag, number) = match self {
            Self::NotStarted(errno) => (1, errno),
            Self::Exited(status) => (2, status),
            Self::Running(pid) => (3, pid),
            Self::Outlived(status, Leftovers::Background) => (4, status),
            Self::TimedOut => (5, 0),
            Self::Outlived(status, Leftovers::Daemons) => (6, status),
            Self::Outlived(status, Leftovers::Helpers) => (7, status),
        };
        file.write_all_at(&[&[tag][..], &number.to_ne_bytes()].concat(), 0)
    }

    /// Returns `None` until the watchdog has written its first report.
    pub(super) fn read(file: &File) -> Option<Self> {
        // A read during a write could mix old and new bytes, so read until two results agree.
        loop {
            let report = Self::read_once(file);
            if Self::read_once(file) == report {
                return report;
            }
        }
    }

    fn read_once(file: &File) -> Option<Self> {
        let mut bytes = [0; 1 + size_of::<i32>()];
        file.read_exact_at(&mut bytes, 0).ok()?;
        let [tag, number @ ..] = bytes;
        let number = i32::from_ne_bytes(number);
        match tag {
            1 => Some(Self::NotStarted(number)),
            2 => Some(Self::Exited(number)),
            3 => Some(Self::Running(number)),
            4 => Some(Self::Outlived(number, Leftovers::Background)),
            5 => Some(Self::TimedOut),
            6 => Some(Self::Outlived(number, Leftovers::Daemons)),
            7 => Some(Self::Outlived(number, Leftovers::Helpers)),
            _ => None,
        }
    }
}

/// Runs the watchdog. `args` are the arguments after [`FLAG`].
pub async fn run(args: &[OsString]) -> Result<(), Error> {
    // Catch the terminating signals and ignore them. The parent decides what a signal means.
    let _signals = Stop::new()?;
    watch(args).await.map_err(Error::Watchdog)
}

async fn watch(args: &[OsString]) -> io::Result<()> {
    let [mode, parent, report_fd, program, program_args @ ..] = args else { return Err(Errno::INVAL.into()) };
    let parent_id = parent.to_string_lossy().parse::<i32>().map_err(io::Error::other)?;
    let parent_lives = || Pid::as_raw(getppid()) == parent_id;

    // Adopt orphaned descendants. The parent's death also arrives as SIGCHLD, so one signal covers both events.
    let mut sigchld = unix::signal(SignalKind::child())?;
    set_child_subreaper(Some(getpid()))?;
    set_parent_process_death_signal(Some(Signal::CHILD))?;
    // No signal comes if the parent died before that call.
    if !parent_lives() {
        return Ok(());
    }

    let report_path = format!("/proc/{}/fd/{}", parent.display(), report_fd.display());
    let report_file = File::options().read(true).write(true).open(report_path)?;
    if deadline::remaining(&report_file) == Some(Duration::ZERO) {
        return Report::TimedOut.write(&report_file);
    }
    let program = match Program::start(Command::new(program).args(program_args), mode == WAIT_FOR_TREE) {
        Ok(program) => program,
        Err(error) => {
            let errno = error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error());
            return Report::NotStarted(errno).write(&report_file);
        }
    };

    let mut exit_status = None;
    let mut daemon_poll_interval = POLL_INTERVAL;
    while parent_lives() {
        let has_children = processes::reap(|pid, status| {
            if pid.as_raw_nonzero().get() == program.pid {
                exit_status.get_or_insert(status.as_raw());
            }
        });
        let report = match exit_status {
            None => Report::Running(program.pid),
            Some(status) if !has_children || mode == WAIT_FOR_PROGRAM => {
                return Report::Exited(status).write(&report_file);
            }
            // Classifying the leftovers takes time, which the kill must not wait for.
            Some(_) if deadline::remaining(&report_file) == Some(Duration::ZERO) => Report::TimedOut,
            // If the program itself has called `setsid`, its session has its process ID.
            Some(status) => Report::Outlived(status, Leftovers::find(&[program.session, program.pid])),
        };
        report.write(&report_file)?;

        // Without a deadline, only a signal ends the wait.
        let mut pause = deadline::remaining(&report_file).map_or(Duration::MAX, |remaining| remaining.min(MAX_TIMER));
        if pause.is_zero() || report == Report::TimedOut {
            Report::TimedOut.write(&report_file)?;
            break;
        }
        // A daemon usually calls `setsid` and `exec` just after its parent has exited, and no signal announces that.
        if matches!(report, Report::Outlived(..)) {
            pause = pause.min(daemon_poll_interval);
            daemon_poll_interval = (daemon_poll_interval * 2).min(MAX_DAEMON_POLL_INTERVAL);
        }
        let _ = tokio::time::timeout(pause, sigchld.recv()).await;
    }

    // The parent has died or the deadline has passed, so the program must end.
    // A whole tree gets no grace period, because it may run under a lock that is no longer renewed.
    if mode == WAIT_FOR_PROGRAM {
        ask_descendants_to_exit(&mut sigchld).await;
    }
    descendants::kill_all().await;
    Ok(())
}

struct Program {
    pid: i32,
    /// The session in which it was started.
    session: i32,
}

impl Program {
    /// Starts the program, and moves the watchdog out of the process group of `conclavectl`. A SIGKILL for that group
    /// misses the descendants that have left it, so the watchdog must survive to kill them.
    ///
    /// This takes a new session, not only a new group. A process whose parent is in another group of the same session
    /// keeps its own group from being *orphaned*. The program would be such a process, so its exit could orphan the
    /// caller's group. The kernel sends SIGHUP to a newly orphaned group if any of its processes is stopped.
    fn start(command: &mut Command, are_signals_forwarded: bool) -> io::Result<Self> {
        // The program moves too, so that a signal for the group does not reach it both directly and by forwarding.
        // It must stay if there is a terminal, which only that group may read.
        let moves_program = are_signals_forwarded && !processes::has_terminal();
        if moves_program {
            setsid()?;
        }
        let session = Process::own().ok_or(Errno::SRCH)?.session;
        let pid = Pid::from_child(&command.spawn()?).as_raw_nonzero().get();
        if !moves_program {
            setsid()?;
        }
        Ok(Self { pid, session })
    }
}

/// Sends SIGTERM to all descendants, and waits at most [`GRACE_PERIOD`] for them to exit.
async fn ask_descendants_to_exit(sigchld: &mut unix::Signal) {
    descendants::signal(getpid(), Signal::TERM);
    let all_exited = async {
        // `reap` collects the children that have exited, and returns whether any remain.
        while processes::reap(|_, _| {}) {
            sigchld.recv().await;
        }
    };
    let _ = tokio::time::timeout(GRACE_PERIOD, all_exited).await;
}
