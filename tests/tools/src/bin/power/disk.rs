//! File-backed disks with a volatile write cache, for power loss tests.
//!
//! ```text
//! NAME/          the member's file system, mounted from
//! NAME.cache/image   a file on a second file system, whose page cache is the cache of the device: a flush of the member's
//!                file system syncs the image, and unflushed data stays in memory. Mounted from
//! NAME.medium    the medium: data that has durably reached the device
//! ```
//!
//! A power cut captures the medium. As on a disk with a write cache, unwritten and unflushed data is lost, except for
//! parts that the kernel happened to write back.
//!
//! The media are stored on a third file system, the *shelf* (xfs), which can clone a file atomically, even during a
//! system call. Without xfs, the medium is copied after the processes exit. That never interrupts a sync, because a
//! process finishes its sync before it exits.
//!
//! All mounts are in a private mount namespace ([`run_inside`]), so they and the loop devices are released when its
//! last process exits.

use std::{
    env,
    fs::{self, File},
    io::{Read, Write},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

/// Set to the working directory when the program runs in its mount namespace.
const INSIDE: &str = "CONCLAVE_POWER_INSIDE";
/// Limit on the total space used by the sparse images.
const IMAGE_STORE_BYTES: u64 = 24 << 30;
/// Longer than any mount lasts, so that only syncs commit the journal.
const COMMIT_SECONDS: u32 = 600;

/// A member's file system type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(super) fn make(self, image: &Path) -> Result<()> {
        let image = image.display();
        match self {
            // Disable lazy initialization, whose background thread would commit the journal.
            Self::Ext4 => run(&format!("mkfs.ext4 -q -F -E lazy_itable_init=0,lazy_journal_init=0 {image}")),
            Self::Xfs => run(&format!("mkfs.xfs -q -f {image}")),
        }
    }

    fn options(self) -> String {
        match self {
            Self::Ext4 => format!("loop,commit={COMMIT_SECONDS}"),
            // The image and its clone have the same UUID.
            Self::Xfs => "loop,nouuid".to_owned(),
        }
    }
}

fn run(line: &str) -> Result<()> {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().expect("a program"));
    let output = command.args(words).stdin(Stdio::null()).output().with_context(|| line.to_owned())?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Checks that images can be mounted, and cleans up.
///
/// # Errors
/// Returns the reason if they cannot.
pub(crate) fn possible() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "not root");
    let dir = tempfile::tempdir()?;
    let (image, at) = (dir.path().join("image"), dir.path().join("at"));
    make_image(&image, 16 << 20)?;
    FileSystem::Ext4.make(&image)?;
    fs::create_dir(&at)?;
    // The mount disappears with this command's namespace.
    let mount = format!("mount -o loop {} {}", image.display(), at.display());
    let status = Command::new("unshare")
        .args(["--mount", "--propagation", "private"])
        .args(mount.split(' '))
        .stderr(Stdio::null())
        .status()
        .context("unshare")?;
    ensure!(status.success(), "`{mount}` failed");
    Ok(())
}

/// Returns the working directory if running in the mount namespace.
#[must_use]
pub(crate) fn inside() -> Option<PathBuf> {
    env::var_os(INSIDE).map(PathBuf::from)
}

/// Re-executes this program in a mount namespace. Its temporary directory is kept on failure.
///
/// # Errors
/// Fails if it cannot be started.
pub(crate) fn run_inside() -> Result<ExitStatus> {
    let dir = tempfile::Builder::new().prefix("conclave-power-").tempdir()?;
    let status = Command::new("unshare")
        .args(["--mount", "--propagation", "private"])
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(INSIDE, dir.path())
        .status()
        .context("unshare")?;
    if !status.success() {
        eprintln!("kept: {}", dir.keep().display());
    }
    Ok(status)
}

fn make_image(path: &Path, bytes: u64) -> Result<()> {
    Ok(File::create_new(path)?.set_len(bytes)?)
}

/// The file system that stores the disk images.
#[derive(Debug)]
pub(crate) struct ImageStore {
    at: PathBuf,
    atomic_clones: bool,
}

impl ImageStore {
    /// Creates image storage, with reflinks if possible. Call inside the mount namespace.
    ///
    /// # Errors
    /// Fails if it cannot be mounted.
    pub(crate) fn make(dir: &Path) -> Result<Self> {
        let (image, at) = (dir.join("shelf.img"), dir.join("shelf"));
        fs::create_dir(&at)?;
        make_image(&image, IMAGE_STORE_BYTES)?;
        let atomic_clones = run(&format!("mkfs.xfs -q -m reflink=1 {}", image.display())).is_ok();
        if atomic_clones {
            run(&format!("mount -o loop,discard {} {}", image.display(), at.display()))?;
        }
        Ok(Self { at, atomic_clones })
    }

    /// Returns whether an image can be cloned atomically while in use.
    #[must_use]
    pub(crate) fn supports_atomic_clone(&self) -> bool {
        self.atomic_clones
    }
}

impl Drop for ImageStore {
    fn drop(&mut self) {
        if self.atomic_clones {
            // A busy mount is released with the namespace.
            let _ = run(&format!("umount {}", self.at.display()));
        }
        let _ = fs::remove_file(self.at.with_extension("img"));
        let _ = fs::remove_dir(&self.at);
    }
}

/// Counts of files affected by power cuts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lost {
    /// Unsynced marker files that were lost.
    pub markers: usize,
    /// Raft log files that are missing, truncated or changed.
    pub log_files: usize,
    /// Engine files that are missing, truncated or changed.
    pub engine_files: usize,
}

impl Lost {
    pub(crate) fn add(&mut self, other: Self) {
        self.markers += other.markers;
        self.log_files += other.log_files;
        self.engine_files += other.engine_files;
    }
}

/// One member's disk, mounted.
#[derive(Debug)]
pub(crate) struct Disk {
    medium: PathBuf,
    /// The medium as captured at a power cut.
    captured: PathBuf,
    cache: PathBuf,
    at: PathBuf,
    file_system: FileSystem,
    cuts: usize,
}

/// The only file in the cache's file system.
const IMAGE: &str = "image";

impl Disk {
    /// Creates and mounts a disk.
    ///
    /// # Errors
    /// Fails if either step fails.
    pub(crate) fn make(images: &ImageStore, name: &str, file_system: FileSystem, bytes: u64) -> Result<Self> {
        let image_path = |suffix: &str| images.at.join(format!("{name}{suffix}"));
        let (medium, captured) = (image_path(".medium"), image_path(".left"));
        let disk = Self { medium, captured, cache: image_path(".cache"), at: image_path(""), file_system, cuts: 0 };
        // An eighth more for the cache's own tables and journal.
        make_image(&disk.medium, bytes + bytes / 8 + (64 << 20))?;
        FileSystem::Ext4.make(&disk.medium)?;
        fs::create_dir(&disk.cache)?;
        mount(FileSystem::Ext4, &disk.medium, &disk.cache)?;
        let image = disk.cache.join(IMAGE);
        make_image(&image, bytes)?;
        file_system.make(&image)?;
        File::open(&image)?.sync_all()?;
        File::open(&disk.cache)?.sync_all()?;
        fs::create_dir(&disk.at)?;
        mount(file_system, &image, &disk.at)?;
        Ok(disk)
    }

    /// Where it is mounted.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        &self.at
    }

    /// One file that is synced, and then one that is not.
    ///
    /// # Errors
    /// If they cannot be written.
    pub(crate) fn write_markers(&mut self) -> Result<()> {
        self.cuts += 1;
        let mut synced = File::create(self.at.join("synced"))?;
        write!(synced, "{}", self.cuts)?;
        synced.sync_all()?;
        File::open(&self.at)?.sync_all()?;
        let mut unsynced = File::create(self.at.join("unsynced"))?;
        Ok(write!(unsynced, "{}", self.cuts)?)
    }

    /// Shuts down the file system: every call fails with an I/O error, and not even the journal is written.
    ///
    /// # Errors
    /// Fails if `xfs_io` fails.
    pub(crate) fn fail(&self) -> Result<()> {
        // This also works on file systems other than xfs.
        let output = Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.at).output().context("xfs_io")?;
        ensure!(output.status.success(), "xfs_io shutdown: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Remounts the disk, as after a reboot. It must not be in use.
    ///
    /// # Errors
    /// Fails if it cannot be mounted.
    pub(crate) fn remount(&self) -> Result<()> {
        unmount(&self.at)?;
        unmount(&self.cache)?;
        mount(FileSystem::Ext4, &self.medium, &self.cache)?;
        mount(self.file_system, &self.cache.join(IMAGE), &self.at)
    }

    /// Clones the medium atomically.
    ///
    /// # Errors
    /// Fails if the shelf does not support reflinks.
    pub(crate) fn take_medium(&self) -> Result<()> {
        let (medium, captured) = (File::open(&self.medium)?, File::create(&self.captured)?);
        Ok(rustix::fs::ioctl_ficlone(&captured, &medium)?)
    }

    /// Copies the medium. No process may be writing to it.
    ///
    /// # Errors
    /// Fails if there is not enough space.
    pub(crate) fn copy_medium(&self) -> Result<()> {
        run(&format!("cp --sparse=always {} {}", self.medium.display(), self.captured.display()))
    }

    /// Replaces the disk with the captured medium. The disk must not be in use.
    ///
    /// # Errors
    /// Fails if the capture cannot be mounted or lacks synced data.
    pub(crate) fn restore(&mut self) -> Result<Lost> {
        let (cache, at) = (self.cache.with_extension("cache-left"), self.at.with_extension("at-left"));
        fs::create_dir(&cache)?;
        fs::create_dir(&at)?;
        mount(FileSystem::Ext4, &self.captured, &cache)?;
        mount(self.file_system, &cache.join(IMAGE), &at)?;
        let marker = |name: &str| fs::read_to_string(at.join(name)).ok().and_then(|text| text.parse().ok());
        let (synced, unsynced): (Option<usize>, Option<usize>) = (marker("synced"), marker("unsynced"));
        let mut lost = Lost { markers: usize::from(unsynced != Some(self.cuts)), ..Lost::default() };
        lost.log_files = lost_files(&self.at.join("data/log"), &at.join("data/log"))?;
        lost.engine_files = lost_files(&self.at.join("data/kv"), &at.join("data/kv"))?;
        if synced != Some(self.cuts) {
            bail!("data synced before power loss {} is missing: the disk image is from the wrong time", self.cuts);
        }
        for mounted in [&self.at, &self.cache, &at, &cache] {
            unmount(mounted)?;
        }
        fs::remove_dir(&at)?;
        fs::remove_dir(&cache)?;
        fs::rename(&self.captured, &self.medium)?;
        mount(FileSystem::Ext4, &self.medium, &self.cache)?;
        mount(self.file_system, &self.cache.join(IMAGE), &self.at)?;
        Ok(lost)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Busy mounts are released with the namespace.
        let _ = unmount(&self.at);
        let _ = unmount(&self.cache);
    }
}

fn mount(file_system: FileSystem, image: &Path, at: &Path) -> Result<()> {
    run(&format!("mount -o {} {} {}", file_system.options(), image.display(), at.display()))
}

fn unmount(at: &Path) -> Result<()> {
    run(&format!("umount {}", at.display()))
}

/// Files of `previous` that are not the same in `is`.
fn lost_files(previous: &Path, is: &Path) -> Result<usize> {
    let mut lost = 0;
    let Ok(entries) = fs::read_dir(previous) else { return Ok(0) };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_file() && !same(&entry.path(), &is.join(entry.file_name()))? {
            lost += 1;
        }
    }
    Ok(lost)
}

fn same(a: &Path, b: &Path) -> Result<bool> {
    let Ok(mut b) = File::open(b) else { return Ok(false) };
    let mut a = File::open(a)?;
    if a.metadata()?.len() != b.metadata()?.len() {
        return Ok(false);
    }
    let (mut of_a, mut of_b) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    loop {
        let read = a.read(&mut of_a)?;
        if read == 0 {
            return Ok(true);
        }
        b.read_exact(&mut of_b[..read])?;
        if of_a[..read] != of_b[..read] {
            return Ok(false);
        }
    }
}
