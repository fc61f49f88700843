//! Reloads certificates, keys and passwords when their files change, so that they can be rotated without a restart.
//!
//! Each use calls [`Live::current`]. That compares each file's metadata, its *stamp*, with the stamp from the
//! last load, and loads the files again if any differs. If the load fails, as when a certificate was replaced but its
//! key not yet, the previous value is kept together with the error.
//!
//! A half-written file can be valid, like the first of two certificates. A decision that cannot be taken back therefore
//! uses the *settled* value, whose files stayed unchanged for [`SETTLING_TIME`].

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use arc_swap::{ArcSwap, Guard};

/// A file that changed this recently may be incomplete. It may also change again with the same timestamp, whose
/// resolution is milliseconds, or seconds on network file systems.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// A value loaded from files, and its loader.
pub struct Live<T> {
    /// `None` if the value never changes.
    source: Option<Source<T>>,
    state: ArcSwap<State<T>>,
}

struct Source<T> {
    /// Names the files in the log, such as `TLS`.
    kind: &'static str,
    files: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    created: Instant,
    /// The second after `created` in which [`Live::recent`] last checked the files.
    checked_s: AtomicU64,
}

impl<T> fmt::Debug for Live<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The value may be secret.
        f.debug_struct("Live").finish_non_exhaustive()
    }
}

/// The result of the latest load.
pub struct State<T> {
    /// One entry for each file, which is `None` if the file was missing.
    stamps: Vec<Option<Stamp>>,
    /// Set if the files had not settled, which forces a reload.
    settles_at: Option<Instant>,
    /// The last successfully loaded value.
    pub value: Arc<T>,
    /// The last value that was loaded from settled files, or else the first value. It is never newer than `value`.
    pub settled: Arc<T>,
    /// Why the current files could not be loaded.
    pub error: Option<String>,
}

impl<T> State<T> {
    fn first(value: T, stamps: Vec<Option<Stamp>>, settles_at: Option<Instant>) -> ArcSwap<Self> {
        let value = Arc::new(value);
        ArcSwap::from_pointee(Self { stamps, settles_at, settled: Arc::clone(&value), value, error: None })
    }
}

/// Metadata that changes with a file's content. Uses ctime, which tools cannot set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    device: u64,
    inode: u64,
    length: u64,
    changed_secs: i64,
    changed_nanos: i64,
}

impl Stamp {
    fn of(file: &Path) -> Option<Self> {
        let meta = fs::metadata(file).ok()?;
        Some(Self {
            device: meta.dev(),
            inode: meta.ino(),
            length: meta.len(),
            changed_secs: meta.ctime(),
            changed_nanos: meta.ctime_nsec(),
        })
    }

    /// Zero if the file's clock is ahead of this machine's.
    fn age(&self) -> Duration {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let secs = Duration::from_secs(self.changed_secs.try_into().unwrap_or_default());
        let nanos = Duration::from_nanos(self.changed_nanos.try_into().unwrap_or_default());
        now.saturating_sub(secs + nanos)
    }
}

/// Call before reading the files, so that later changes are detected next time.
fn stamps_of(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    files.iter().map(|file| Stamp::of(file)).collect()
}

/// Returns when the files will have settled, or `None` if they have.
fn settles_at(stamps: &[Option<Stamp>]) -> Option<Instant> {
    let age = stamps.iter().flatten().map(Stamp::age).min()?;
    Some(Instant::now() + SETTLING_TIME.checked_sub(age)?)
}

impl<T> Live<T> {
    /// # Errors
    /// Fails if the initial load fails.
    pub fn new<E: fmt::Display>(
        kind: &'static str,
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // A pipe can be read only once.
        if files.iter().any(|file| fs::metadata(file).is_ok_and(|meta| !meta.is_file())) {
            return load().map(Self::fixed);
        }

        let stamps = stamps_of(&files);
        let settles_at = settles_at(&stamps);
        let state = State::first(load()?, stamps, settles_at);
        let load = Box::new(move || load().map_err(|error| error.to_string()));
        let source = Source { kind, files, load, created: Instant::now(), checked_s: AtomicU64::new(0) };
        Ok(Self { source: Some(source), state })
    }

    /// Wraps a value that has no files.
    pub fn fixed(value: T) -> Self {
        Self { source: None, state: State::first(value, Vec::new(), None) }
    }

    /// Like [`Self::current`], but checks the files only once a second, and when they settle. For values that every
    /// request needs.
    pub fn recent(&self) -> Guard<Arc<State<T>>> {
        let state = self.state.load();
        let Some(source) = &self.source else { return state };

        let now = Instant::now();
        let now_s = now.duration_since(source.created).as_secs();
        let is_new_second =
            source.checked_s.load(Relaxed) < now_s && source.checked_s.fetch_max(now_s, Relaxed) < now_s;
        let is_due = is_new_second || state.settles_at.is_some_and(|at| at <= now);
        if is_due { Guard::from_inner(self.current()) } else { state }
    }

    /// Returns the current state, reloading if the files changed. Concurrent reloads are harmless.
    pub fn current(&self) -> Arc<State<T>> {
        let previous = self.state.load_full();
        let Some(Source { kind, files, load, .. }) = &self.source else { return previous };
        let stamps = stamps_of(files);
        let settles_at = match previous.settles_at {
            _ if stamps != previous.stamps => settles_at(&stamps),
            Some(at) => (Instant::now() < at).then_some(at),
            None => return previous,
        };

        let (value, error) = match load() {
            Ok(value) => (Arc::new(value), None),
            Err(reason) => (Arc::clone(&previous.value), Some(reason)),
        };
        match (&previous.error, &error) {
            (before, Some(reason)) if before.as_ref() != Some(reason) => {
                tracing::warn!(target: "conclave", reason, "failed to reload {kind} files");
            }
            (Some(_), None) => {
                tracing::info!(target: "conclave", ?files, "{kind} files are valid again")
            }
            // Just after a change, every call reloads. Only the first one is logged.
            (None, None) if previous.settles_at.is_none() => {
                tracing::info!(target: "conclave", ?files, "reloaded {kind} files");
            }
            _ => {}
        }

        // A write may have begun during the load.
        let is_settled = error.is_none() && settles_at.is_none() && stamps == stamps_of(files);
        let settled = Arc::clone(if is_settled { &value } else { &previous.settled });
        let state = Arc::new(State { stamps, settles_at, value, settled, error });
        // A slow reload must not replace the result of a later one.
        self.state.compare_and_swap(&previous, Arc::clone(&state));
        state
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn number(file: &Path) -> std::io::Result<Live<u32>> {
        let path = file.to_owned();
        let load = move || fs::read_to_string(&path)?.parse::<u32>().map_err(|_| std::io::Error::other("no number"));
        Live::new("test", vec![file.to_owned()], load)
    }

    #[test]
    fn valid_changes_reload_and_invalid_ones_keep_the_old_value() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("n");
        fs::write(&file, "1").unwrap();
        let live = number(&file).unwrap();
        // These writes have the same length and possibly the same timestamp.
        for n in 2..9 {
            fs::write(&file, n.to_string()).unwrap();
            assert_eq!(*live.current().value, n);
        }
        fs::write(&file, "x").unwrap();
        assert_eq!(*live.current().value, 8);
        assert_eq!(live.current().error.as_deref(), Some("no number"));
        fs::remove_file(&file).unwrap();
        assert!(live.current().error.as_ref().unwrap().contains("No such file"));
        fs::write(&file, "9").unwrap();
        assert_eq!((*live.current().value, live.current().error.is_none()), (9, true));
    }

    #[test]
    fn a_value_settles_once_its_file_has_stayed_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("n");
        fs::write(&file, "1").unwrap();
        let live = number(&file).unwrap();

        fs::write(&file, "2").unwrap();
        assert_eq!((*live.current().value, *live.current().settled), (2, 1));
        let before_change = Instant::now();
        fs::write(&file, "23").unwrap();
        while *live.recent().settled == 1 {
            assert!(before_change.elapsed() < Duration::from_secs(60));
            std::thread::sleep(Duration::from_millis(20));
        }
        // File systems use a coarser clock.
        assert!(before_change.elapsed() > SETTLING_TIME - Duration::from_millis(100));
        assert_eq!(*live.recent().settled, 23);

        fs::write(&file, "4").unwrap();
        live.current();
        fs::remove_file(&file).unwrap();
        assert_eq!((*live.current().value, *live.current().settled), (4, 23));
    }

    #[test]
    fn the_initial_load_must_succeed() {
        assert!(number(Path::new("/nowhere/at/all")).is_err());
    }

    #[test]
    fn a_pipe_is_read_once() {
        use std::{io::Write, os::fd::AsRawFd};

        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"7").unwrap();
        drop(writer);

        let state = number(Path::new(&format!("/dev/fd/{}", reader.as_raw_fd()))).unwrap().current();
        assert_eq!((*state.value, &state.error), (7, &None));
    }
}
