//! Deletes large files in small steps.
//!
//! A file system mounted with `discard` trims an entire file at once and stalls all syncs meanwhile: half a second for
//! 700 MB. Files are therefore unlinked immediately and truncated gradually (`docs/decisions/background-work.md`).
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
const STEP: u64 = 1 << 20;
/// Maximum queued files, each holding a descriptor. Further files are freed at once.
pub const MOST_WAITING: usize = 256;
/// Free space below which files are freed at once: four times the low-space threshold (`node::maintenance::space`).
const AMPLE: u64 = 1 << 30;

/// The queue of the thread that shrinks files. If the thread cannot start, files are freed at once.
static WAITING: LazyLock<SyncSender<File>> = LazyLock::new(|| {
    let (waiting, files) = mpsc::sync_channel(MOST_WAITING);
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
    unlink(path).map(let_go)
}

/// Opens a file that is about to be removed, so that [`let_go`] can free its space.
///
/// # Errors
/// Fails if the file does not exist or is not writable.
pub fn hold(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).open(path)
}

/// Closes a held file. If it was unlinked, its space is freed in the background.
pub fn let_go(file: File) {
    if worth_shrinking(&file).is_some() {
        let _ = WAITING.try_send(file);
    }
}

/// Removes a directory's files in the background, then the directory if it is empty. Calls `done` with the result.
pub fn remove_files(folder: PathBuf, done: impl FnOnce(io::Result<()>) + Send + 'static) {
    let all = move |folder: &Path| {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                shrink(&unlink(&entry.path())?);
            }
        }
        match fs::remove_dir(folder) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        }
    };
    thread::spawn(move || done(all(&folder)));
}

fn unlink(path: &Path) -> io::Result<File> {
    let file = hold(path)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// Returns the file's length if it should be shrunk. A file that still has a link is in use, for example by a
/// hard-linked copy of the directory.
fn worth_shrinking(file: &File) -> Option<u64> {
    let (found, disk) = (file.metadata().ok()?, rustix::fs::fstatvfs(file).ok()?);
    let is_ample = disk.f_bavail.saturating_mul(disk.f_frsize) >= AMPLE;
    (found.nlink() == 0 && found.len() > STEP && is_ample).then_some(found.len())
}

/// Errors are ignored: closing the file frees the rest.
fn shrink(file: &File) {
    let throttle = THROTTLE.lock().unwrap_or_else(PoisonError::into_inner).clone();
    while let Some(length) = worth_shrinking(file) {
        if file.set_len(length - STEP).is_err() {
            return;
        }
        if let Some(pause) = &throttle {
            pause(STEP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_unlinked_immediately_and_empty_directories_removed() {
        let temp = tempfile::tempdir().expect("a folder");
        let folder = temp.path().join("folder");
        fs::create_dir(&folder).expect("a folder in it");
        for (name, length) in [("small", 1), ("large", 3 * STEP + 1), ("larger", 9 * STEP)] {
            File::create(folder.join(name)).expect("a file").set_len(length).expect("its length");
        }
        remove_file(&folder.join("larger")).expect("removed");
        assert!(!folder.join("larger").exists());
        fs::create_dir(folder.join("folder")).expect("a folder in it");
        for (others, stays) in [(1, true), (0, false)] {
            let (tell, told) = mpsc::channel();
            remove_files(folder.clone(), move |done| tell.send(done).expect("somebody listens"));
            told.recv().expect("it ends").expect("removed");
            assert_eq!(fs::read_dir(&folder).map_or(0, Iterator::count), others);
            assert_eq!(folder.exists(), stays);
            let _ = fs::remove_dir(folder.join("folder"));
        }
        assert_eq!(remove_file(&folder).expect_err("it is gone").kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn only_a_file_without_links_is_truncated() {
        let temp = tempfile::tempdir().expect("a folder");
        let (path, link) = (temp.path().join("file"), temp.path().join("link"));
        File::create(&path).expect("a file").set_len(3 * STEP + 1).expect("its length");
        fs::hard_link(&path, &link).expect("another name");
        for (name, left) in [(path, 3 * STEP + 1), (link, 1)] {
            let file = unlink(&name).expect("removed");
            shrink(&file);
            assert_eq!(file.metadata().expect("it is open").len(), left, "on a disk with a GiB to spare");
        }
    }
}
