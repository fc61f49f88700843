//! Size-based log rotation. Uses the file names of lumberjack, etcd's rotation package, so that existing tools still
//! find old files.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::mpsc::{SyncSender, sync_channel},
    thread,
};

use chrono::{Local, NaiveDateTime, TimeDelta, Utc};
use flate2::{Compression, write::GzEncoder};

use crate::config::Rotation;

/// lumberjack's default maximum size, in MiB.
const DEFAULT_SIZE_MIB: u32 = 100;

/// The timestamp format in rotated file names: `etcd-2026-12-17T23-54-11.801.log`.
const STAMP: &str = "%Y-%m-%dT%H-%M-%S%.3f";

pub(super) struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    max_bytes: u64,
    file: File,
    size: u64,
    /// Wakes the thread that compresses and removes old files, so that this work never blocks logging.
    cleanup: SyncSender<()>,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let size = file.metadata()?.len();
        let max_bytes = u64::from(if rotation.maxsize == 0 { DEFAULT_SIZE_MIB } else { rotation.maxsize }) << 20;

        // One pending wakeup is enough, because the thread scans all files.
        let (cleanup, wakes) = sync_channel(1);
        let old = RotatedFiles { path: path.to_owned(), rotation };
        thread::Builder::new().name("log-files".to_owned()).spawn(move || {
            for () in wakes {
                // Failures are retried on the next wakeup.
                let _ = old.clean_up();
            }
        })?;

        let rotating = Self { path: path.to_owned(), rotation, max_bytes, file, size, cleanup };
        rotating.request_cleanup();
        Ok(rotating)
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + line.len() as u64 > self.max_bytes {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.size += line.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let mode = self.file.metadata()?.permissions().mode();
        match fs::rename(&self.path, self.rotated_path()) {
            // The file was removed, or an earlier rotation renamed it and then failed to create the new one.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        self.file = OpenOptions::new().create(true).append(true).mode(mode).open(&self.path)?;
        self.size = 0;
        self.request_cleanup();
        Ok(())
    }

    fn rotated_path(&self) -> PathBuf {
        let now = if self.rotation.localtime { Local::now().naive_local() } else { Utc::now().naive_utc() };
        let (stem, extension) = stem_and_extension(&self.path);
        self.path.with_file_name(format!("{stem}-{}{extension}", now.format(STAMP)))
    }

    fn request_cleanup(&self) {
        // A full channel means that a wakeup is pending.
        let _ = self.cleanup.try_send(());
    }
}

/// Splits `etcd.log` into `etcd` and `.log`.
fn stem_and_extension(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    name.rfind('.')
        .map_or_else(|| (name.clone(), String::new()), |dot| (name[..dot].to_owned(), name[dot..].to_owned()))
}

/// The rotated files.
struct RotatedFiles {
    path: PathBuf,
    rotation: Rotation,
}

impl RotatedFiles {
    /// Removes the files beyond `maxbackups` or older than `maxage` days, and compresses the rest if configured. A limit
    /// of 0 means none.
    fn clean_up(&self) -> io::Result<()> {
        let Rotation { maxage, maxbackups, localtime, compress, .. } = self.rotation;
        let now = if localtime { Local::now().naive_local() } else { Utc::now().naive_utc() };
        let max_age = TimeDelta::days(i64::from(maxage));
        for (newer_files, (when, path)) in self.newest_first()?.into_iter().enumerate() {
            let is_surplus = maxbackups > 0 && newer_files >= maxbackups as usize;
            let is_expired = maxage > 0 && now - when > max_age;
            if is_surplus || is_expired {
                fs::remove_file(path)?;
            } else if compress && path.extension().is_none_or(|extension| extension != "gz") {
                gzip_file(&path)?;
            }
        }
        Ok(())
    }

    fn newest_first(&self) -> io::Result<Vec<(NaiveDateTime, PathBuf)>> {
        let (stem, extension) = stem_and_extension(&self.path);
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut found = Vec::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let stamp = name.strip_suffix(".gz").unwrap_or(&name);
            let stamp = stamp.strip_prefix(&format!("{stem}-")).and_then(|rest| rest.strip_suffix(&extension));
            if let Some(when) = stamp.and_then(|stamp| NaiveDateTime::parse_from_str(stamp, STAMP).ok()) {
                found.push((when, path));
            }
        }
        found.sort_by(|a, b| b.cmp(a));
        Ok(found)
    }
}

/// Compresses `path` to `path.gz` and removes it. Renames last, so that a crash leaves no partial `.gz` file.
fn gzip_file(path: &Path) -> io::Result<()> {
    let mut from = File::open(path)?;
    let unfinished = PathBuf::from(format!("{}.gz.partial", path.display()));
    let mode = from.metadata()?.permissions().mode();
    let target = OpenOptions::new().create(true).write(true).truncate(true).mode(mode).open(&unfinished)?;
    let mut gzip = GzEncoder::new(target, Compression::default());
    io::copy(&mut from, &mut gzip)?;
    gzip.finish()?.sync_all()?;
    fs::rename(&unfinished, unfinished.with_extension(""))?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        time::{Duration, Instant},
    };

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .expect("the directory")
            .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    fn until(condition: impl Fn() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < Duration::from_secs(20), "it never came");
            thread::yield_now();
        }
    }

    #[test]
    fn the_largest_maximum_age_keeps_every_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let old = "etcd-1970-01-01T00-00-00.000.log";
        fs::write(dir.path().join(old), "").expect("an old file");
        let rotation = Rotation { maxage: u32::MAX, ..Rotation::default() };
        RotatedFiles { path: dir.path().join("etcd.log"), rotation }.clean_up().expect("the clean-up");
        assert_eq!(names(dir.path()), [old]);
    }

    #[test]
    fn a_removed_file_is_recreated_at_the_next_rotation() {
        let dir = tempfile::tempdir().expect("create a directory");
        let path = dir.path().join("etcd.log");
        let mut log = RotatingFile::open(&path, Rotation { maxsize: 1, ..Rotation::default() }).expect("open the log");
        log.write(&vec![b'a'; 1 << 20]).expect("fill the file");
        fs::remove_file(&path).expect("remove the file");

        log.write(b"next").expect("rotate and write");
        assert_eq!(fs::read(&path).expect("read the new file"), b"next");
    }

    /// After two rotations, only the newer old file is kept and compressed. Unrelated files are untouched.
    #[test]
    fn a_full_file_is_rotated() {
        let dir = tempfile::tempdir().expect("create a directory");
        let path = dir.path().join("etcd.log");
        fs::write(dir.path().join("etcd-notes.log"), "mine").expect("written");
        let rotation = Rotation { maxsize: 1, maxbackups: 1, compress: true, ..Rotation::default() };
        let mut log = RotatingFile::open(&path, rotation).expect("opened");
        let line = |letter: u8| vec![letter; 700 << 10];
        log.write(&line(b'a')).expect("written");
        for letter in *b"bc" {
            // Names have millisecond resolution, so wait to avoid a collision.
            let before = log.rotated_path();
            until(|| log.rotated_path() != before);
            log.write(&line(letter)).expect("written");
        }
        until(|| {
            let names = names(dir.path());
            names.len() == 3 && names[0].ends_with(".log.gz")
        });
        assert_eq!(fs::read(&path).expect("the file"), line(b'c'));
        let gz = File::open(dir.path().join(&names(dir.path())[0])).expect("the old file");
        let mut old = Vec::new();
        flate2::read::GzDecoder::new(gz).read_to_end(&mut old).expect("gzip");
        assert_eq!(old, line(b'b'));
        // A restart appends to the existing file.
        drop(log);
        let mut again = RotatingFile::open(&path, rotation).expect("opened");
        again.write(b"more\n").expect("written");
        assert!(fs::read(&path).expect("the file").ends_with(b"cmore\n"));
    }
}
