//! What the scheduler has counted.

use std::{fs, path::Path};

use anyhow::{Context, Result};

/// CPU time of this thread so far, in microseconds.
///
/// # Errors
/// If `/proc` does not say.
pub fn thread_us() -> Result<f64> {
    read(Path::new("/proc/thread-self/schedstat"))
}

/// CPU time of all threads that live, in microseconds.
///
/// # Errors
/// If `/proc` does not say.
pub fn process_us() -> Result<f64> {
    let tasks = fs::read_dir("/proc/self/task")?;
    tasks.map(|task| read(&task?.path().join("schedstat"))).sum()
}

/// CPU time of another process with all threads that it ever had, in seconds.
///
/// # Errors
/// If there is no such process.
pub fn seconds_of(pid: u32) -> Result<f64> {
    /// Ticks a second, for programs on any Linux.
    const USER_HZ: f64 = 100.0;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // Behind the name, which may hold anything: eleven figures, then the times of user and system.
    let (_, fields) = stat.rsplit_once(')').context("a name in brackets")?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    Ok(ticks / USER_HZ)
}

/// Time of all cores so far, in ticks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticks {
    /// What a hypervisor gave to others although this machine had work.
    stolen: f64,
    all: f64,
}

impl Ticks {
    pub(super) fn now() -> Result<Self> {
        let stat = fs::read_to_string("/proc/stat")?;
        let ticks = stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        Ok(Self { stolen: *ticks.get(7).context("no stolen time")?, all: ticks.iter().sum() })
    }

    /// The part of the cores' time that was stolen since then.
    pub(super) fn stolen_since(self) -> Result<f64> {
        let now = Self::now()?;
        Ok((now.stolen - self.stolen) / (now.all - self.all))
    }
}

fn read(path: &Path) -> Result<f64> {
    let text = fs::read_to_string(path).context("read the scheduler's count")?;
    let ns: u64 = text.split_whitespace().next().context("an empty count")?.parse()?;
    Ok(ns as f64 / 1e3)
}
