//! Deletes large files in small steps.
//!
//! A file system mounted with `discard` trims an entire file at once and stalls all syncs meanwhile: half a second for
//! 700 MB. Files are therefore unlinked immediately and truncated gradually (`docs/internals/decisions/storage.md`).
//! There is no delay when disk space is low, and nothing is left behind if the process exits.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock, Mutex, PoisonError,
        mpsc::{self, SyncSender},
    },
    thread,
};

/// Bytes freed per step, which takes one to three milliseconds with `discard`.
const STEP_BYTES: u64 = 1 << 20;
/// Maximum queued files, each holding a descriptor. Further files are freed at once.
pub const MAX_WAITING: usize = 256;
/// Free space below which files are freed at once: four times the low-space threshold (`node::maintenance::space`).
const MIN_FREE_BYTES: u64 = 1 << 30;

/// The queue of the thread that shrinks files. If the thread cannot start, files are freed at once.
static WAITING: LazyLock<SyncSender<File>> = LazyLock::new(|| {
    let (waiting, files) = mpsc::sync_channel(MAX_WAITING);
    let _ =
        thread::Builder::new().name("removal".to_owned()).spawn(move || files.iter().for_each(|file| shrink(&file)));
    waiting
});

type Pause = Arc<dyn Fn(u64) + Send + Sync>;

/// Process-wide, like the thread. Unset until a member runs.
static THROTTLE: Mutex<Option<Pause>> = Mutex::new(None);

/// Sets the function that pauses after each step. It receives the number of bytes freed.
pub fn set_throttle(pause: impl Fn(u64) + Send + Sync + 'static) {
    *THROTTLE.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(pause));
}

/// Unlinks a file and frees its space in the background. Open handles see the file shrink.
///
/// # Errors
/// Fails if the file does not exist or cannot be removed.
pub fn remove_file(path: &Path) -> io::Result<()> {
    unlink(path).map(release)
}

/// Opens a file that is about to be removed, so that [`release`] can free its space.
///
/// # Errors
/// Fails if the file does not exist or is not writable.
pub fn hold(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).open(path)
}

/// Closes a held file. If it was unlinked, its space is freed in the background.
pub fn release(file: File) {
    if length_to_shrink(&file).is_some() {
        let _ = WAITING.try_send(file);
    }
}

/// Removes a directory's files in the background, except those named in `keep`, then the directory if it is empty.
/// Calls `done` with the result.
pub fn remove_files(dir: PathBuf, keep: &'static [&'static str], done: impl FnOnce(io::Result<()>) + Send + 'static) {
    let remove_all = move |dir: &Path| {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() && !keep.iter().any(|name| entry.file_name() == *name) {
                shrink(&unlink(&entry.path())?);
            }
        }
        match fs::remove_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        }
    };
    thread::spawn(move || done(remove_all(&dir)));
}

fn unlink(path: &Path) -> io::Result<File> {
    let file = hold(path)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// Returns the file's length if it should be shrunk. A file that still has a link is in use, for example by a
/// hard-linked copy of the directory.
fn length_to_shrink(file: &File) -> Option<u64> {
    let metadata = file.metadata().ok()?;
    let disk = rustix::fs::fstatvfs(file).ok()?;
    let is_ample = disk.f_bavail.saturating_mul(disk.f_frsize) >= MIN_FREE_BYTES;
    (metadata.nlink() == 0 && metadata.len() > STEP_BYTES && is_ample).then_some(metadata.len())
}

/// Errors are ignored: closing the file frees the rest.
fn shrink(file: &File) {
    let throttle = THROTTLE.lock().unwrap_or_else(PoisonError::into_inner).clone();
    while let Some(length) = length_to_shrink(file) {
        if file.set_len(length - STEP_BYTES).is_err() {
            return;
        }
        if let Some(pause) = &throttle {
            pause(STEP_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_unlinked_immediately_and_empty_directories_removed() {
        let temp = tempfile::tempdir().expect("create a directory");
        let dir = temp.path().join("folder");
        fs::create_dir(&dir).expect("create a subdirectory");
        for (name, length) in [("small", 1), ("large", 3 * STEP_BYTES + 1), ("larger", 9 * STEP_BYTES)] {
            File::create(dir.join(name)).expect("a file").set_len(length).expect("its length");
        }
        remove_file(&dir.join("larger")).expect("removed");
        assert!(!dir.join("larger").exists());
        fs::create_dir(dir.join("folder")).expect("create a subdirectory");
        for (others, stays) in [(1, true), (0, false)] {
            let (sender, receiver) = mpsc::channel();
            remove_files(dir.clone(), &[], move |done| sender.send(done).expect("the receiver is open"));
            receiver.recv().expect("it ends").expect("removed");
            assert_eq!(fs::read_dir(&dir).map_or(0, Iterator::count), others);
            assert_eq!(dir.exists(), stays);
            let _ = fs::remove_dir(dir.join("folder"));
        }
        assert_eq!(remove_file(&dir).expect_err("it is gone").kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn only_a_file_without_links_is_truncated() {
        let temp = tempfile::tempdir().expect("create a directory");
        let (path, link) = (temp.path().join("file"), temp.path().join("link"));
        File::create(&path).expect("a file").set_len(3 * STEP_BYTES + 1).expect("its length");
        fs::hard_link(&path, &link).expect("another name");
        for (name, remaining) in [(path, 3 * STEP_BYTES + 1), (link, 1)] {
            let file = unlink(&name).expect("removed");
            shrink(&file);
            assert_eq!(file.metadata().expect("it is open").len(), remaining, "on a disk with a GiB to spare");
        }
    }
}
