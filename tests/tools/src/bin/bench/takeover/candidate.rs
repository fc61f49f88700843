//! A command that waits for a lock, as the first process of a container.

use std::{
    fs,
    ops::RangeInclusive,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::work::hang_file;

const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Dropping it kills the container.
pub(super) struct Candidate {
    runtime: Process,
    command: Command,
    steps: PathBuf,
    /// The container's `/dev/shm`. As in a Pod, it outlasts a restart.
    _memory: TempDir,
}

impl Candidate {
    /// `on_machine` runs its further arguments on a machine. The program of `lock_command` logs to `steps`.
    pub(super) fn start(mut on_machine: Command, lock_command: Vec<String>, steps: PathBuf) -> Result<Self> {
        let memory = tempfile::tempdir_in("/dev/shm")?;
        on_machine.args(["unshare", "--pid", "--kill-child", "--mount-proc"]);
        on_machine.args(["sh", "-c", r#"mount --bind "$0" /dev/shm && exec "$@""#]).arg(memory.path());
        on_machine.args(lock_command).stdin(Stdio::null());

        fs::write(&steps, "")?;
        let runtime = Process::spawn_logged(&mut on_machine, &steps.with_extension("log"))?;
        Ok(Self { runtime, command: on_machine, steps, _memory: memory })
    }

    /// Kills the first process, and waits until the kernel has killed all others.
    pub(super) fn kill(&mut self) -> Result<()> {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.runtime.id()))?;
        let first_process = Pid::from_raw(children.trim().parse()?).context("the container has no process")?;
        kill_process(first_process, Signal::KILL)?;
        self.runtime.wait_within(EXIT_TIMEOUT).map(drop)
    }

    pub(super) fn restart(&mut self) -> Result<()> {
        self.runtime = Process::spawn_logged(&mut self.command, &self.steps.with_extension("log"))?;
        Ok(())
    }

    pub(super) fn hang(&self) -> Result<()> {
        Ok(fs::write(hang_file(&self.steps), "")?)
    }

    /// Returns the times of the program's first and latest step, or `None` if it has not worked.
    pub(super) fn work_period(&self) -> Result<Option<RangeInclusive<f64>>> {
        let log = fs::read_to_string(&self.steps)?;
        let mut times = log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.parse::<f64>().ok());
        Ok(times.next().map(|first| first..=times.next_back().unwrap_or(first)))
    }

    pub(super) fn ensure_running(&self) -> Result<()> {
        ensure!(self.runtime.try_wait()?.is_none(), "{} has exited: {}", self.steps.display(), self.output());
        Ok(())
    }

    pub(super) fn output(&self) -> String {
        self.runtime.output().unwrap_or_default()
    }
}
