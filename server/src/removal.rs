//! Large files go in small steps.
//!
//! A file system that tells its disk of free space (`discard`) does so for all of a file at once, and whoever syncs
//! anything meanwhile waits: half a second for 700 MB. So a file loses its name at once, and its length bit by bit
//! (`docs/decisions/background-work.md`). Nothing waits here where space is short, and a process that ends leaves nothing behind.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        LazyLock,
        mpsc::{self, SyncSender},
    },
    thread,
    time::{Duration, Instant},
};

/// One to three milliseconds of a disk that is told.
const STEP: u64 = 1 << 20;
/// Rests are so many times as long as the step before them.
const REST: u32 = 9;
/// With it, some 35 MB a second at least.
const LONGEST_REST: Duration = Duration::from_millis(25);
/// Files that wait for their turn, each with a descriptor. More go as a whole.
pub const MOST_WAITING: usize = 256;
/// A file goes as a whole if less is free than this: four times what makes a member refuse growth (`node::space`).
const AMPLE: u64 = 1 << 30;

/// To the one thread that shrinks files. If it cannot be started, nobody listens, and files go as a whole.
static WAITING: LazyLock<SyncSender<File>> = LazyLock::new(|| {
    let (waiting, files) = mpsc::sync_channel(MOST_WAITING);
    let _ =
        thread::Builder::new().name("removal".to_owned()).spawn(move || files.iter().for_each(|file| shrink(&file)));
    waiting
});

/// Removes a file: its name is gone at once, and its space comes back in the background. Who still has it open finds it shorter.
///
/// # Errors
/// If there is no such file, or it may not be removed.
pub fn remove_file(path: &Path) -> io::Result<()> {
    unlink(path).map(let_go)
}

/// Keeps the space of a file that somebody else is about to remove, for [`let_go`].
///
/// # Errors
/// If there is no such file, or it may not be written.
pub fn hold(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).open(path)
}

/// Closes a file that was held. If it has no name any more, its space comes back in the background.
pub fn let_go(file: File) {
    if worth_shrinking(&file).is_some() {
        let _ = WAITING.try_send(file);
    }
}

/// Removes the files in a folder, and the folder unless it holds others, in the background. `done` hears how it went.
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

/// Its length. A file that still has a name is somebody's: a copy of the folder by hard links, say.
fn worth_shrinking(file: &File) -> Option<u64> {
    let (found, disk) = (file.metadata().ok()?, rustix::fs::fstatvfs(file).ok()?);
    let is_ample = disk.f_bavail.saturating_mul(disk.f_frsize) >= AMPLE;
    (found.nlink() == 0 && found.len() > STEP && is_ample).then_some(found.len())
}

/// A failure is none: the file goes as a whole when it is closed.
fn shrink(file: &File) {
    while let Some(length) = worth_shrinking(file) {
        let began = Instant::now();
        if file.set_len(length - STEP).is_err() {
            return;
        }
        thread::sleep((began.elapsed() * REST).min(LONGEST_REST));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_go_at_once_and_folders_with_their_last_file() {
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
    fn only_a_file_without_a_name_is_made_shorter() {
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
