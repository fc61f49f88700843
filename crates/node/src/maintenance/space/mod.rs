//! Monitors free disk space and keeps a reserve.
//!
//! A full disk must not take the cluster down, but recovering from one (deleting, compacting, disarming the alarm)
//! needs space for log segments, flushes and rewritten files. So writes that add data are rejected early
//! ([`Space::is_low`]), and a filler file, the [`Ballast`], reserves space that other programs cannot take.
//!
//! # When the disk fills
//!
//! 1. The monitor sees free space below the threshold.
//! 2. The leader raises NOSPACE if no quorum has space (`auto_alarms`). The engine flushes once, and the log kept for
//!    followers is truncated.
//! 3. If deletions or other programs use half of the rest, the ballast is deleted.
//! 4. Once space is freed, the ballast is recreated and writes are accepted again.
//!
//! See also `alarm`, the quota, and `docs/operations/disk-full.md`, which lists the writes still made on a full disk.
//!
//! # Invariants
//!
//! - Low space is reported before the disk is full. It begins below [`Floors::low`], and ends 25% above that threshold,
//!   so that it does not flap. The process test `disk_full` checks the report.
//! - A deletion is proposed only if the history that it writes fits (`deletions`).
//! - Callers read a cached value and never wait for the disk.
//! - The ballast holds no data and may be deleted at any time, even by hand.
//! - The ballast is deleted before the member fails for lack of space: by the monitor when little is free, by
//!   start-up before opening anything, and by the log when it needs a file (`log::LogIo::release_reserve`).
//! - Durability does not depend on this module. The log and the engine stop the process on any failed call.

mod deletion_size;
pub(crate) mod deletions;
mod floors;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use conclave_storage::{engine::Engine, fs::ballast::Ballast};

use crate::runtime::{queue::TakeResult, shared::Shared};
use floors::Floors;

/// Short enough to raise an alarm within a second. At 500 MB/s a disk loses 125 MB between polls, less than the
/// reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The latest disk space measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Bytes available to this member, excluding its ballast.
    pub free: u64,
    /// Size of the file system in bytes.
    pub total: u64,
    /// Free space is below the threshold.
    pub is_low: bool,
}

/// The shared measurement.
#[derive(Debug, Default)]
pub(crate) struct SpaceStatus {
    free: AtomicU64,
    total: AtomicU64,
    is_low: AtomicBool,
}

impl SpaceStatus {
    pub(crate) fn read(&self) -> Space {
        Space { free: self.free.load(Relaxed), total: self.total.load(Relaxed), is_low: self.is_low() }
    }

    pub(crate) fn is_low(&self) -> bool {
        self.is_low.load(Relaxed)
    }

    pub(crate) fn publish(&self, space: Space) {
        self.free.store(space.free, Relaxed);
        self.total.store(space.total, Relaxed);
        self.is_low.store(space.is_low, Relaxed);
    }
}

/// Polls free disk space and manages the ballast.
pub(crate) struct SpaceMonitor {
    dir: PathBuf,
    ballast: Option<Ballast>,
    status: Arc<SpaceStatus>,
    /// Whether a measurement error has been logged. Only the first one is.
    error_logged: bool,
    /// The space that deleting the ballast has freed. It is meant for recovery, so it does not end the shortage.
    released_bytes: u64,
}

impl SpaceMonitor {
    /// Creates the monitor and measures once, so that callers never see unmeasured values. Does not create the ballast,
    /// to keep that out of start-up. `None` disables the ballast.
    pub(crate) fn measured(dir: PathBuf, ballast: Option<Ballast>, status: Arc<SpaceStatus>) -> Self {
        let mut monitor = Self { dir, ballast, status, error_logged: false, released_bytes: 0 };
        let may_create_ballast = false;
        monitor.poll(may_create_ballast);
        monitor
    }

    /// Runs until the queue of expiries is closed.
    pub(crate) fn run(mut self, shared: &Shared, engine: &Engine) {
        let mut expiries = Vec::new();
        let mut polled = Instant::now();
        let until_poll = |polled: Instant| POLL_INTERVAL.saturating_sub(polled.elapsed());
        while shared.deletions.expiries.take(&mut expiries, Some(until_poll(polled))) != TakeResult::Closed {
            if until_poll(polled).is_zero() {
                polled = Instant::now();
                // `true` allows creating the ballast, which on this thread does not delay start-up.
                self.poll(true);
                shared.update_deletion_allowance(engine);
            }
            for (term, expired) in expiries.drain(..) {
                shared.admit_expiry(term, expired);
            }
        }
    }

    fn poll(&mut self, may_create_ballast: bool) {
        let Some((free, total)) = self.measure() else { return };
        // The floors are the thresholds of free bytes for a file system of this size.
        let floors = Floors::of(total);
        let previous = self.status.read();
        if let Some(ballast) = &self.ballast {
            if free < floors.release_ballast_below {
                self.released_bytes = self.released_bytes.max(ballast.bytes());
            }
            adjust_ballast(ballast, &floors, free, may_create_ballast);
        }

        // Measure again after any ballast change, keeping the earlier values on failure.
        let (free, total) = self.measure().unwrap_or((free, total));
        let is_low = floors.is_low(free.saturating_sub(self.released_bytes), previous.is_low);
        if !is_low || self.ballast.as_ref().is_some_and(|ballast| ballast.bytes() > 0) {
            self.released_bytes = 0;
        }
        self.status.publish(Space { free, total, is_low });
        if is_low && !previous.is_low {
            tracing::error!(target: "conclave", free, floor = floors.low, "disk space is low");
        } else if previous.is_low && !is_low {
            tracing::info!(target: "conclave", free, "disk space is no longer low");
        }
    }

    /// Returns the free and the total bytes, or `None` if they cannot be measured.
    fn measure(&mut self) -> Option<(u64, u64)> {
        match free_and_total_bytes(&self.dir) {
            Ok(found) => Some(found),
            Err(error) => {
                if !self.error_logged {
                    self.error_logged = true;
                    tracing::warn!(target: "conclave", %error, "cannot measure free disk space");
                }
                None
            }
        }
    }
}

/// Deletes the ballast if the disk is nearly full. Creates or resizes it if that is allowed and would not make space
/// low.
fn adjust_ballast(ballast: &Ballast, floors: &Floors, free: u64, may_create: bool) {
    let bytes = floors.ballast_for(free, ballast.bytes());
    if free < floors.release_ballast_below {
        let was_deleted = ballast.release();
        if was_deleted {
            tracing::warn!(target: "conclave", free, "disk is full; deleted the ballast file");
            return;
        }
    }
    if may_create && free >= floors.resume_at + bytes {
        let was_created = ballast.make(bytes);
        if was_created {
            tracing::info!(target: "conclave", bytes, "created the ballast file");
        }
    }
}

/// Returns the bytes available to non-root users, and the total.
fn free_and_total_bytes(dir: &Path) -> std::io::Result<(u64, u64)> {
    let found = rustix::fs::statvfs(dir)?;
    Ok((found.f_bavail.saturating_mul(found.f_frsize), found.f_blocks.saturating_mul(found.f_frsize)))
}

/// Deletes the ballast if the disk is nearly full. Call before start-up opens anything, because opening writes.
pub(crate) fn free_space_for_start(dir: &Path) {
    let Ok((free, total)) = free_and_total_bytes(dir) else { return };
    if free >= Floors::of(total).release_ballast_below {
        return;
    }

    let was_deleted = Ballast::of(dir).release();
    if was_deleted {
        tracing::warn!(target: "conclave", free, "disk is full; deleted the ballast file in order to start");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn monitor(dir: &Path) -> SpaceMonitor {
        SpaceMonitor::measured(dir.to_owned(), Some(Ballast::of(dir)), Arc::default())
    }

    #[test]
    fn free_space_is_measured_at_startup() {
        let temp = tempfile::tempdir().expect("create a directory");
        let monitor = monitor(temp.path());
        let space = monitor.status.read();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert!(!temp.path().join(conclave_storage::fs::ballast::FILE).exists(), "a start makes no ballast");
    }

    #[test]
    fn a_missing_directory_keeps_the_last_measurement() {
        let temp = tempfile::tempdir().expect("create a directory");
        let mut monitor = monitor(temp.path());
        let before = monitor.status.read();
        drop(temp);
        monitor.poll(true);
        assert_eq!(monitor.status.read(), before);
    }
}
