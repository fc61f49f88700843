//! Steps wall clocks with libfaketime, to check that nothing depends on them. Monotonic clocks are unchanged.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use chrono::{DateTime, TimeDelta, Utc};

/// Maximum clock offset in either direction: about fifty years.
pub const MAX_DAYS: i32 = 18_000;
/// Clock steps in seconds. A member rereads its offset once per second.
pub const STEPS: [i64; 4] = [3_600, -3_600, MAX_DAYS as i64 * 86_400, MAX_DAYS as i64 * -86_400];

/// The library, where Debian puts it.
///
/// # Errors
/// If it is not there.
pub fn library() -> Result<PathBuf> {
    let path = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    fs::canonicalize(&path).context(path)
}

/// One member's wall clock.
#[derive(Debug)]
pub struct Clock(PathBuf);

impl Clock {
    /// Creates a clock with zero offset, stored in `file`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn make(file: &Path) -> Result<Self> {
        let clock = Self(file.to_owned());
        clock.set(0)?;
        Ok(clock)
    }

    /// Returns the command prefix that runs a program with this clock.
    ///
    /// # Errors
    /// Fails if libfaketime is missing.
    pub fn under(&self) -> Result<Vec<String>> {
        // A killed process leaks libfaketime's shared memory, which breaks the next process with that PID.
        let own_memory = ["unshare", "--mount", "sh", "-c", "mount -t tmpfs none /dev/shm && exec \"$@\"", "sh", "env"];
        let settings =
            "FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0 FAKETIME_CACHE_DURATION=0 NO_FAKE_STAT=1";
        let files =
            [format!("LD_PRELOAD={}", library()?.display()), format!("FAKETIME_TIMESTAMP_FILE={}", self.0.display())];
        Ok(own_memory.into_iter().chain(settings.split(' ')).map(str::to_owned).chain(files).collect())
    }

    /// Sets the clock's offset.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set(&self, seconds: i64) -> Result<()> {
        let next = self.0.with_extension("next");
        fs::write(&next, format!("{seconds:+}\n"))?;
        Ok(fs::rename(next, &self.0)?)
    }
}

/// Whether a line of a member's log of this round was written by a clock that had stepped.
#[must_use]
pub fn is_misdated(line: &str) -> bool {
    let stamp =
        line.split_once("\"ts\":\"").and_then(|(_, rest)| rest.split('"').next()?.parse::<DateTime<Utc>>().ok());
    stamp.is_some_and(|stamp| (Utc::now() - stamp).abs() > TimeDelta::minutes(30))
}
