//! Reads CPU time from `/proc`.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
pub(crate) use conclave_tests::process::cpu_seconds as seconds_of;

/// Returns this thread's CPU time in microseconds.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub(crate) fn thread_us() -> Result<f64> {
    read(Path::new("/proc/thread-self/schedstat"))
}

/// Returns the CPU time of all live threads in microseconds.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub(crate) fn process_us() -> Result<f64> {
    let tasks = fs::read_dir("/proc/self/task")?;
    tasks.map(|task| read(&task?.path().join("schedstat"))).sum()
}

/// Returns the CPU time of the threads whose names start with `prefix`. It is more precise than [`seconds_of`].
pub(super) fn threads_us(pid: u32, prefix: &str) -> Result<f64> {
    let mut total = 0.0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?.path();
        // A thread may have ended since it was listed.
        if fs::read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with(prefix)) {
            total += read(&task.join("schedstat")).or_else(|error| if task.exists() { Err(error) } else { Ok(0.0) })?;
        }
    }
    Ok(total)
}

/// The CPU time of some servers, and of the commands that this program has run.
pub(super) struct Usage {
    /// Precise, but without the threads that have ended.
    threads: f64,
    /// In steps of 10 ms.
    processes: f64,
    commands: f64,
}

impl Usage {
    pub(super) fn of(pids: &[u32]) -> Result<Self> {
        const TICKS_PER_SECOND: f64 = 100.0;
        let stat = fs::read_to_string("/proc/self/stat")?;
        // The 14th and 15th fields after the name are the times of the children that have ended.
        let children = stat.rsplit_once(')').context("no name")?.1.split_whitespace().skip(13).take(2);
        Ok(Self {
            threads: pids.iter().map(|pid| threads_us(*pid, "")).sum::<Result<f64>>()? / 1e6,
            processes: pids.iter().copied().map(seconds_of).sum::<Result<_>>()?,
            commands: children.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND,
        })
    }

    pub(super) fn seconds_since(&self, before: &Self) -> f64 {
        /// User and system time are each rounded down.
        const ROUNDING: f64 = 0.02;
        let servers = (self.threads - before.threads).max(self.processes - before.processes - ROUNDING);
        servers.max(0.0) + self.commands - before.commands
    }
}

/// Blocks until a process has used at most a tenth of a core for one `period`.
pub(super) fn wait_until_idle(pid: u32, period: Duration) -> Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(600);
    let started = Instant::now();
    let (mut since, mut before) = (started, seconds_of(pid)?);
    while since.elapsed() < period {
        ensure!(started.elapsed() < TIMEOUT, "the server does not become idle");
        thread::park_timeout(Duration::from_millis(10));
        let used = seconds_of(pid)?;
        if used - before > period.as_secs_f64() / 10.0 {
            (since, before) = (Instant::now(), used);
        }
    }
    Ok(())
}

/// Time of all cores so far, in ticks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticks {
    /// Time stolen by the hypervisor.
    stolen: f64,
    all: f64,
}

impl Ticks {
    pub(super) fn now() -> Result<Self> {
        let stat = fs::read_to_string("/proc/stat")?;
        let ticks = stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        Ok(Self { stolen: *ticks.get(7).context("no stolen time")?, all: ticks.iter().sum() })
    }

    /// Returns the fraction of CPU time stolen since this sample.
    pub(super) fn stolen_since(self) -> Result<f64> {
        let now = Self::now()?;
        Ok((now.stolen - self.stolen) / (now.all - self.all))
    }
}

/// Returns the microseconds in a `schedstat` file.
fn read(path: &Path) -> Result<f64> {
    let text = fs::read_to_string(path).context("read the scheduler's count")?;
    let ns: u64 = text.split_whitespace().next().context("an empty count")?.parse()?;
    Ok(ns as f64 / 1e3)
}
