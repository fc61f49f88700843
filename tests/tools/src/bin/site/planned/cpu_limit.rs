//! Limits a process to a quarter of a core as a container does: it is paused once it has used its share of a period.
//!
//! This uses signals, because many hosts that run tests do not let them create control groups.

use std::{
    os::fd::OwnedFd,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use conclave_tests::process::cpu_seconds;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

const PERIOD: Duration = Duration::from_millis(100);
const SHARE: Duration = Duration::from_millis(25);
/// The kernel reports CPU time in steps of this size.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Limits the process until it ends.
pub(super) fn apply(pid: u32) -> Result<()> {
    let process = pidfd_open(Pid::from_raw(pid.try_into()?).context("no process has the ID 0")?, PidfdFlags::empty())?;
    let used_seconds = cpu_seconds(pid)?;
    thread::spawn(move || enforce(pid, &process, used_seconds));
    Ok(())
}

/// Fails once the process is gone.
fn enforce(pid: u32, process: &OwnedFd, mut allowed_seconds: f64) -> Result<()> {
    loop {
        let period_end = Instant::now() + PERIOD;
        let time_left = || period_end.saturating_duration_since(Instant::now());
        // Unused time lapses, and excess is taken from the next periods.
        allowed_seconds = allowed_seconds.min(cpu_seconds(pid)?) + SHARE.as_secs_f64();

        while !time_left().is_zero() {
            let may_run = cpu_seconds(pid)? < allowed_seconds;
            pidfd_send_signal(process, if may_run { Signal::CONT } else { Signal::STOP })?;
            thread::park_timeout(if may_run { time_left().min(CHECK_INTERVAL) } else { time_left() });
        }
    }
}
