//! Reloads certificates, keys and passwords when their files change, so that they can be rotated without a restart.
//!
//! Each use calls [`Live::current`]. That compares each file's metadata, its *stamp*, with the stamp from the
//! last load, and loads the files again if any differs. If the load fails, as when a certificate was replaced but its
//! key not yet, the previous value is kept together with the error.

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Instant, SystemTime},
};

use arc_swap::ArcSwap;

/// A file changed this recently may change again with the same timestamp. Timestamp resolution is milliseconds, or
/// seconds on network file systems.
const RECENT_SECS: i64 = 2;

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
    /// One entry for each file, which is `None` if the file was missing. The whole field is `None` if a file had
    /// changed too recently to rely on its stamp, which forces a reload.
    stamps: Option<Vec<Option<Stamp>>>,
    /// The last successfully loaded value.
    pub value: Arc<T>,
    /// Why the current files could not be loaded.
    pub error: Option<String>,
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

    fn is_recent(&self) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        now.saturating_sub(self.changed_secs) <= RECENT_SECS
    }
}

/// Returns each file's stamp, which a missing file lacks. Returns `None` if any file changed too recently to rely on its stamp.
///
/// Call before reading the files, so that later changes are detected next time.
fn stamps(files: &[PathBuf]) -> Option<Vec<Option<Stamp>>> {
    let current_stamps: Vec<_> = files.iter().map(|file| Stamp::of(file)).collect();
    (!current_stamps.iter().flatten().any(Stamp::is_recent)).then_some(current_stamps)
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

        let stamps = stamps(&files);
        let value = Arc::new(load()?);
        let state = ArcSwap::from_pointee(State { stamps, value, error: None });
        let load = Box::new(move || load().map_err(|error| error.to_string()));
        let source = Source { kind, files, load, created: Instant::now(), checked_s: AtomicU64::new(0) };
        Ok(Self { source: Some(source), state })
    }

    /// Wraps a value that has no files.
    pub fn fixed(value: T) -> Self {
        Self { source: None, state: ArcSwap::from_pointee(State { stamps: None, value: Arc::new(value), error: None }) }
    }

    /// Like [`Self::current`], but checks the files at most once a second. For values that every request needs.
    pub fn recent(&self) -> Arc<State<T>> {
        let is_due = self.source.as_ref().is_some_and(|source| {
            let now_s = source.created.elapsed().as_secs();
            source.checked_s.load(Relaxed) < now_s && source.checked_s.fetch_max(now_s, Relaxed) < now_s
        });
        if is_due { self.current() } else { self.state.load_full() }
    }

    /// Returns the current state, reloading if the files changed. Concurrent reloads are harmless.
    pub fn current(&self) -> Arc<State<T>> {
        let previous = self.state.load_full();
        let Some(Source { kind, files, load, .. }) = &self.source else { return previous };
        let current_stamps = stamps(files);
        if current_stamps.is_some() && previous.stamps == current_stamps {
            return previous;
        }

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
            (None, None) if previous.stamps.is_some() => {
                tracing::info!(target: "conclave", ?files, "reloaded {kind} files");
            }
            _ => {}
        }

        let state = Arc::new(State { stamps: current_stamps, value, error });
        self.state.store(Arc::clone(&state));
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
