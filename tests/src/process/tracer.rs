//! Delays or fails the system calls of a running server, with strace.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use super::{Process, Server};
use crate::drop_in::{file_with, retry_until_ok};

/// Delays a running server's syncs until dropped.
#[derive(Debug)]
pub struct SlowDisk {
    _tracer: Tracer,
}

impl SlowDisk {
    /// Attaches to the Raft log thread only, because tracing slows every system call.
    ///
    /// # Errors
    /// Fails if strace cannot attach.
    pub fn of(server: &Server, delay: Duration) -> Result<Self> {
        let effect = format!("delay_exit={}", delay.as_micros());
        Ok(Self { _tracer: Tracer::attach(server, "log", "fdatasync,fsync", &effect)? })
    }
}

/// Delays or fails system calls of one thread of a running server until dropped.
#[derive(Debug)]
pub struct Tracer(Process);

impl Tracer {
    /// Applies `effect`, in the syntax of strace's `--inject`, to these comma-separated calls.
    ///
    /// # Errors
    /// Fails if strace cannot attach.
    pub fn attach(server: &Server, thread: &str, calls: &str, effect: &str) -> Result<Self> {
        Self::attach_to(&find_thread(server, thread)?, calls, effect, Path::new("/dev/null"))
    }

    /// Keeps the apply thread from applying any entry that is committed after this returns. This does not stall a sole
    /// member, whose log thread also applies entries.
    ///
    /// # Errors
    /// Fails if strace cannot attach, or if the thread never sleeps.
    pub fn stall_apply(server: &Server) -> Result<Self> {
        // Let it finish its current batch, in which it may hold locks that other threads need.
        let thread = find_thread(server, "apply")?;
        retry_until_ok(|| {
            let status = fs::read_to_string(thread.path().join("status"))?;
            ensure!(status.contains("(sleeping)"), "the apply thread is awake:\n{status}");
            Ok(())
        })?;

        // strace delays only the calls that it has seen begin. Attaching makes the thread begin its wait again, but not
        // before it is next scheduled. Until then, a new entry would still wake it.
        let trace = tempfile::NamedTempFile::new()?;
        let tracer = Self::attach_to(&thread, "futex", "delay_exit=600s", trace.path())?;
        file_with(trace.path(), "futex(")?;
        Ok(tracer)
    }

    fn attach_to(thread: &fs::DirEntry, calls: &str, effect: &str, trace: &Path) -> Result<Self> {
        let mut strace = Command::new("strace");
        strace.arg("-o").arg(trace).arg("-p").arg(thread.file_name());
        strace.args([format!("--trace={calls}"), format!("--inject={calls}:{effect}")]).stderr(Stdio::piped());

        let mut tracer = Self(Process::spawn(&mut strace)?);
        let mut message = String::new();
        BufReader::new(tracer.0.stderr.as_mut().expect("piped")).read_line(&mut message)?;
        if message.contains("attached") { Ok(tracer) } else { bail!("{message}") }
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        end_tracer(&mut self.0);
    }
}

/// Returns a thread's directory in `/proc`, whose name is its ID.
fn find_thread(server: &Server, name: &str) -> Result<fs::DirEntry> {
    let mut threads = fs::read_dir(format!("/proc/{}/task", server.pid()))?.flatten();
    threads
        .find(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|found| found.trim() == name))
        .with_context(|| format!("no {name} thread"))
}

/// Detaches strace, and kills it on timeout: it can hang if the traced process exits at the same time.
pub(crate) fn end_tracer(tracer: &mut Process) {
    const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
    let _ = tracer.stop(RELEASE_TIMEOUT);
}
