//! The time at which the watchdog kills a program, because the program's lock is about to expire.
//!
//! `conclavectl` keeps postponing this deadline while it renews the lock. If it is paused, as by Ctrl-Z, the deadline
//! passes. The two processes share it through the in-memory file that also holds the watchdog's report. It is stored as
//! milliseconds since the machine started, because an `Instant` cannot be passed to another process and misses a suspend.

use std::{fs::File, io, os::unix::fs::FileExt, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// The position in the file, after the report.
const OFFSET: u64 = 8;
/// Timers stand still during a suspend, so the watchdog reads the clock at least this often.
pub(super) const MAX_TIMER: Duration = Duration::from_millis(500);

pub(super) fn write(file: &File, deadline: Instant) -> io::Result<()> {
    // In this order, a pause between the two clock readings can only make the deadline earlier.
    let now_ms = now_ms();
    let remaining = deadline.saturating_duration_since(Instant::now());
    let deadline_ms = now_ms.saturating_add(u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX));
    file.write_all_at(&deadline_ms.to_ne_bytes(), OFFSET)
}

/// Returns the time until the deadline, which is zero if it has passed, or `None` if there is no deadline.
pub(super) fn remaining(file: &File) -> Option<Duration> {
    let now_ms = now_ms();
    // A read during a write could mix old and new bytes, so read until two results agree.
    loop {
        let deadline_ms = read_ms(file)?;
        if read_ms(file)? == deadline_ms {
            return Some(Duration::from_millis(deadline_ms.saturating_sub(now_ms)));
        }
    }
}

fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

fn read_ms(file: &File) -> Option<u64> {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, OFFSET).ok()?;
    Some(u64::from_ne_bytes(bytes))
}
