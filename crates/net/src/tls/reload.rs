//! Reloads TLS configuration when its files change, so that certificates can be rotated without a restart.
//!
//! Each handshake calls [`Live::current`]. That compares each file's metadata, its *stamp*, with the stamp from the
//! last load, and loads the files again if any differs. If the load fails, as when a certificate was replaced but its
//! key not yet, the previous value is kept together with the error.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use arc_swap::ArcSwap;

use super::error::TlsError;

/// A file changed this recently may change again with the same timestamp. Timestamp resolution is milliseconds, or
/// seconds on network file systems.
const RECENT_SECS: i64 = 2;

/// A value loaded from files, and its loader.
pub(super) struct Live<T> {
    files: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>,
    state: ArcSwap<State<T>>,
}

/// The result of the latest load.
pub(super) struct State<T> {
    /// One entry for each file, which is `None` if the file was missing. The whole field is `None` if a file had
    /// changed too recently to rely on its stamp, which forces a reload.
    stamps: Option<Vec<Option<Stamp>>>,
    /// The last successfully loaded value.
    pub(super) value: Arc<T>,
    /// Why the current files could not be loaded.
    pub(super) error: Option<String>,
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
    pub(super) fn new(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let stamps = stamps(&files);
        let value = Arc::new(load()?);
        let state = ArcSwap::from_pointee(State { stamps, value, error: None });
        Ok(Self { files, load: Box::new(load), state })
    }

    /// Returns the current state, reloading if the files changed. Concurrent reloads are harmless.
    pub(super) fn current(&self) -> Arc<State<T>> {
        let previous = self.state.load_full();
        let current_stamps = stamps(&self.files);
        if current_stamps.is_some() && previous.stamps == current_stamps {
            return previous;
        }

        let (value, error) = match (self.load)() {
            Ok(value) => (Arc::new(value), None),
            Err(reason) => (Arc::clone(&previous.value), Some(reason.to_string())),
        };
        match (&previous.error, &error) {
            (before, Some(reason)) if before.as_ref() != Some(reason) => {
                tracing::warn!(target: "conclave", reason, "failed to reload TLS files");
            }
            (Some(_), None) => {
                tracing::info!(target: "conclave", files = ?self.files, "TLS files are valid again")
            }
            // Just after a change, every call reloads. Only the first one is logged.
            (None, None) if previous.stamps.is_some() => {
                tracing::info!(target: "conclave", files = ?self.files, "reloaded TLS files");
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
    use crate::tls::File;

    fn number(file: &Path) -> Live<u32> {
        let named = File::new("--number", file);
        let load = move || named.pem_text()?.trim().parse::<u32>().map_err(|_| named.fail("no number"));
        Live::new(vec![file.to_owned()], load).unwrap()
    }

    #[test]
    fn valid_changes_reload_and_invalid_ones_keep_the_old_value() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("n");
        fs::write(&file, "1").unwrap();
        let live = number(&file);
        // These writes have the same length and possibly the same timestamp.
        for n in 2..9 {
            fs::write(&file, n.to_string()).unwrap();
            assert_eq!(*live.current().value, n);
        }
        fs::write(&file, "x").unwrap();
        assert_eq!(*live.current().value, 8);
        assert_eq!(live.current().error, Some(format!("--number {}: no number", file.display())));
        fs::remove_file(&file).unwrap();
        assert!(live.current().error.as_ref().unwrap().contains("No such file"));
        fs::write(&file, "9").unwrap();
        assert_eq!((*live.current().value, live.current().error.is_none()), (9, true));
    }

    #[test]
    fn the_initial_load_must_succeed() {
        let missing = File::new("--missing", Path::new("/nowhere/at/all"));
        assert!(Live::new(vec![missing.path.clone()], move || missing.read()).is_err());
    }
}
