//! Room on the disk: noticed before it runs out, and a part of it held back.
//!
//! A full disk must not take the cluster down, and the way out of it (deletes, a compaction, the alarm that is taken off)
//! needs disk itself: for the raft log's next segment, a flush of the engine, a compaction that rewrites files. So growth
//! is refused while there is still room ([`Space::scarce`]), and a ballast file holds room that no other program on the
//! same volume can take ([`ballast`]), which is let go when the rest is used up.
//!
//! *Invariants*
//! - *Scarce is told before full*: below [`Floors::scarce`] free bytes, and until a quarter more is free again
//!   (`floors`, process test `disk_full`). Who asks reads a number; nobody waits for the disk.
//! - *The ballast is no data*: it may be gone at any time, and whoever deletes it by hand has harmed nothing.
//! - *Letting go comes before giving up*: the watch lets go when little is left, a start before it opens anything, and the
//!   raft log when it needs a file and has none (`log::LogIo::make_room`).
//! - *Nothing durable depends on this*: the log and the engine stop the process when a call fails, whatever the watch says.
//!
//! *Life of a full disk*: the watch sees less than the floor → the leader raises NOSPACE if no quorum has space
//! (`auto_alarms`), the engine flushes once and the raft log
//! is cut closely, which gives back what was kept for followers → if others fill the rest, the ballast goes → somebody
//! frees space → the ballast is made again, growth is allowed.
//!
//! *Not here*: the alarm that tells the other members (`alarm`), how large the key space may be (the quota), what is
//! written when there is no room all the same (`docs/operations/disk-full.md` has the table).

mod ballast;
mod floors;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use floors::Floors;

use super::thread::lock;

pub(super) use ballast::Ballast;

/// How often it is looked: four times within the second in which an alarm is to be raised. At 500 MB/s a disk loses 125 MB
/// between two looks, less than is held back.
const LOOK: Duration = Duration::from_millis(250);

/// What the watch saw last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Bytes that this member may still take, without its ballast.
    pub free: u64,
    /// Bytes of the file system.
    pub total: u64,
    /// Free space is below the threshold.
    pub scarce: bool,
}

/// The facts, for anybody; and the end of the thread.
#[derive(Debug, Default)]
pub(super) struct SpaceFacts {
    free: AtomicU64,
    total: AtomicU64,
    scarce: AtomicBool,
    stop: Mutex<bool>,
    stopped: Condvar,
}

impl SpaceFacts {
    pub(super) fn read(&self) -> Space {
        Space { free: self.free.load(Relaxed), total: self.total.load(Relaxed), scarce: self.is_scarce() }
    }

    pub(super) fn is_scarce(&self) -> bool {
        self.scarce.load(Relaxed)
    }

    pub(super) fn stop(&self) {
        *lock(&self.stop) = true;
        self.stopped.notify_all();
    }

    /// Whether to stop, after a while.
    fn wait(&self) -> bool {
        let stop = lock(&self.stop);
        let waited = self.stopped.wait_timeout_while(stop, LOOK, |stop| !*stop);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }

    pub(super) fn publish(&self, space: Space) {
        self.free.store(space.free, Relaxed);
        self.total.store(space.total, Relaxed);
        self.scarce.store(space.scarce, Relaxed);
    }
}

/// Looks now and then.
pub(super) struct SpaceWatch {
    folder: PathBuf,
    ballast: Option<Ballast>,
    facts: Arc<SpaceFacts>,
    /// A file system that cannot be asked is told of once.
    told: bool,
}

impl SpaceWatch {
    /// Looks for the first time, so that nobody is told that there is room before somebody looked. No ballast is made: a
    /// start is not the time for it. `ballast`: none is held if there is none.
    pub(super) fn begun(folder: PathBuf, ballast: Option<Ballast>, facts: Arc<SpaceFacts>) -> Self {
        let mut watch = Self { folder, ballast, facts, told: false };
        watch.look(false);
        watch
    }

    /// Runs until it is told to stop.
    pub(super) fn run(mut self) {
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
        // After what was just done; a call that fails now leaves the numbers of a moment ago.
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

/// Free bytes for who is not root, and all bytes.
fn measure(folder: &Path) -> std::io::Result<(u64, u64)> {
    let found = rustix::fs::statvfs(folder)?;
    Ok((found.f_bavail.saturating_mul(found.f_frsize), found.f_blocks.saturating_mul(found.f_frsize)))
}

/// Before a start opens anything: where next to nothing is left, the ballast goes, for a start writes.
pub(super) fn make_room_for_start(folder: &Path) {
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
    fn it_is_looked_before_anybody_asks() {
        let temp = tempfile::tempdir().expect("a folder");
        let watch = watch(temp.path());
        let space = watch.facts.read();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert!(!temp.path().join(ballast::FILE).exists(), "a start makes no ballast");
    }

    #[test]
    fn a_folder_that_is_gone_changes_nothing() {
        let temp = tempfile::tempdir().expect("a folder");
        let mut watch = watch(temp.path());
        let before = watch.facts.read();
        drop(temp);
        watch.look(true);
        assert_eq!(watch.facts.read(), before);
    }

    #[test]
    fn it_stops_at_once() {
        let temp = tempfile::tempdir().expect("a folder");
        let watch = watch(temp.path());
        let facts = Arc::clone(&watch.facts);
        let thread = std::thread::spawn(|| watch.run());
        facts.stop();
        thread.join().expect("it does not panic");
    }
}
