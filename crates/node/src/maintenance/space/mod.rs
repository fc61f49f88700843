//! Monitors free disk space and keeps a reserve.
//!
//! A full disk must not take the cluster down, but recovering from one (deleting, compacting, disarming the alarm)
//! needs space for log segments, flushes and rewritten files. So writes that add data are rejected early
//! ([`Space::scarce`]), and a [`ballast`] file reserves space that other programs on the volume cannot take.
//!
//! # When the disk fills
//!
//! 1. The monitor sees free space below the threshold.
//! 2. The leader raises NOSPACE if no quorum has space (`auto_alarms`). The engine flushes once, and the log kept for
//!    followers is truncated.
//! 3. If other programs fill the rest, the ballast is deleted.
//! 4. Once space is freed, the ballast is recreated and writes are accepted again.
//!
//! See also `alarm`, the quota, and `docs/operations/disk-full.md`, which lists the writes still made on a full disk.
//!
//! # Invariants
//!
//! - Low space is reported before the disk is full: below [`Floors::scarce`], until 25% more is free (`floors`, process
//!   test `disk_full`). Callers read a cached value and never wait for the disk.
//! - The ballast holds no data and may be deleted at any time, even by hand.
//! - The ballast is released before failing: by the monitor when almost nothing is free, by start-up before opening
//!   anything, and by the log when it needs a file (`log::LogIo::make_room`).
//! - Durability does not depend on this module. The log and the engine stop the process on any failed call.

mod floors;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_storage::{fs::ballast::Ballast, sync::lock};

use floors::Floors;

/// Poll interval: four polls within the second allowed for raising an alarm. At 500 MB/s a disk loses 125 MB between
/// polls, less than the reserve.
const LOOK: Duration = Duration::from_millis(250);

/// The latest disk space measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Bytes available to this member, excluding its ballast.
    pub free: u64,
    /// Size of the file system in bytes.
    pub total: u64,
    /// Free space is below the threshold.
    pub scarce: bool,
}

/// The shared measurement, and the monitor's stop signal.
#[derive(Debug, Default)]
pub(crate) struct SpaceFacts {
    free: AtomicU64,
    total: AtomicU64,
    scarce: AtomicBool,
    stop: Mutex<bool>,
    stopped: Condvar,
}

impl SpaceFacts {
    pub(crate) fn read(&self) -> Space {
        Space { free: self.free.load(Relaxed), total: self.total.load(Relaxed), scarce: self.is_scarce() }
    }

    pub(crate) fn is_scarce(&self) -> bool {
        self.scarce.load(Relaxed)
    }

    pub(crate) fn stop(&self) {
        *lock(&self.stop) = true;
        self.stopped.notify_all();
    }

    /// Waits for one poll interval and returns whether to stop.
    fn wait(&self) -> bool {
        let stop = lock(&self.stop);
        let waited = self.stopped.wait_timeout_while(stop, LOOK, |stop| !*stop);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }

    pub(crate) fn publish(&self, space: Space) {
        self.free.store(space.free, Relaxed);
        self.total.store(space.total, Relaxed);
        self.scarce.store(space.scarce, Relaxed);
    }
}

/// Polls free disk space and manages the ballast.
pub(crate) struct SpaceWatch {
    folder: PathBuf,
    ballast: Option<Ballast>,
    facts: Arc<SpaceFacts>,
    /// Whether a measurement error has been logged. Only the first one is.
    told: bool,
}

impl SpaceWatch {
    /// Creates the monitor and measures once, so that callers never see unmeasured values. Does not create the ballast,
    /// to keep that out of start-up. `None` disables the ballast.
    pub(crate) fn begun(folder: PathBuf, ballast: Option<Ballast>, facts: Arc<SpaceFacts>) -> Self {
        let mut watch = Self { folder, ballast, facts, told: false };
        watch.look(false);
        watch
    }

    /// Runs until stopped.
    pub(crate) fn run(mut self) {
        while !self.facts.wait() {
            self.look(true);
        }
    }

    fn look(&mut self, may_make: bool) {
        let Some((free, total)) = self.measure() else { return };
        let (floors, was) = (Floors::of(total), self.facts.read());
        if let Some(ballast) = &self.ballast {
            if free < floors.last && ballast.let_go() {
                tracing::warn!(target: "conclave", free, "disk is full; deleted the ballast file");
            } else if may_make && free >= floors.ample + floors.ballast && ballast.make(floors.ballast) {
                tracing::info!(target: "conclave", bytes = floors.ballast, "created the ballast file");
            }
        }
        // Measure again after any ballast change, keeping the earlier values on failure.
        let (free, total) = self.measure().unwrap_or((free, total));
        let scarce = floors.is_scarce(free, was.scarce);
        self.facts.publish(Space { free, total, scarce });
        if scarce && !was.scarce {
            tracing::error!(target: "conclave", free, floor = floors.scarce, "disk space is low");
        } else if was.scarce && !scarce {
            tracing::info!(target: "conclave", free, "disk space is no longer low");
        }
    }

    fn measure(&mut self) -> Option<(u64, u64)> {
        match measure(&self.folder) {
            Ok(found) => Some(found),
            Err(error) => {
                if !std::mem::replace(&mut self.told, true) {
                    tracing::warn!(target: "conclave", %error, "cannot measure free disk space");
                }
                None
            }
        }
    }
}

/// Returns the bytes available to non-root users, and the total.
fn measure(folder: &Path) -> std::io::Result<(u64, u64)> {
    let found = rustix::fs::statvfs(folder)?;
    Ok((found.f_bavail.saturating_mul(found.f_frsize), found.f_blocks.saturating_mul(found.f_frsize)))
}

/// Deletes the ballast if the disk is nearly full. Call before start-up opens anything, since it writes.
pub(crate) fn make_room_for_start(folder: &Path) {
    if let Ok((free, total)) = measure(folder)
        && free < Floors::of(total).last
        && Ballast::of(folder).let_go()
    {
        tracing::warn!(target: "conclave", free, "disk is full; deleted the ballast file in order to start");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(folder: &Path) -> SpaceWatch {
        SpaceWatch::begun(folder.to_owned(), Some(Ballast::of(folder)), Arc::default())
    }

    #[test]
    fn free_space_is_measured_at_startup() {
        let temp = tempfile::tempdir().expect("a folder");
        let watch = watch(temp.path());
        let space = watch.facts.read();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert!(!temp.path().join(conclave_storage::fs::ballast::FILE).exists(), "a start makes no ballast");
    }

    #[test]
    fn a_missing_directory_keeps_the_last_measurement() {
        let temp = tempfile::tempdir().expect("a folder");
        let mut watch = watch(temp.path());
        let before = watch.facts.read();
        drop(temp);
        watch.look(true);
        assert_eq!(watch.facts.read(), before);
    }

    #[test]
    fn the_monitor_stops_on_request() {
        let temp = tempfile::tempdir().expect("a folder");
        let watch = watch(temp.path());
        let facts = Arc::clone(&watch.facts);
        let thread = std::thread::spawn(|| watch.run());
        facts.stop();
        thread.join().expect("it does not panic");
    }
}
