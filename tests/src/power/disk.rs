//! Disks in files: a medium, a volatile cache in front of it, a file system behind loop devices, and what is left of it
//! when the power goes.
//!
//! ```text
//! NAME/          the member's file system, mounted from
//! NAME.cache/image   a file on a second file system, whose page cache is the cache of the device: a flush of the member's
//!                file system syncs the image, and what was not flushed lies in memory. Mounted from
//! NAME.medium    the medium: what is in here has reached the device for good
//! ```
//!
//! A cut takes the medium as it is. Gone is what the member's file system did not write, and what it wrote and did not
//! flush, as on a disk with a write cache; parts of it survive, in whatever order the kernel liked.
//!
//! The media lie on a third file system, the *shelf*, which can clone a file in one step (xfs). A clone is taken while the
//! file systems are at work, whatever call is half done. Where there is no such file system the medium is copied after the
//! processes have ended, which is a power cut too, but never one in the middle of a sync: a process does not end before
//! its sync has.
//!
//! Everything is mounted in a mount namespace of this program's own ([`run_inside`]), which goes with its last process,
//! and the mounts and loop devices with it, however that comes about.

use std::{
    env,
    fs::{self, File},
    io::{Read, Write},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

/// Tells the program that it is in its own mount namespace, and which folder is its.
const INSIDE: &str = "CONCLAVE_POWER_INSIDE";
/// Images are sparse; this is a bound on what all of them may take together.
const SHELF_BYTES: u64 = 24 << 30;
/// Nobody lives so long: the journal is committed when somebody syncs, and not for reasons of time.
const COMMIT_SECONDS: u32 = 600;

/// What lies on a member's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(super) fn make(self, image: &Path) -> Result<()> {
        let image = image.display();
        match self {
            // Tables are written at once: a lazy thread that does it later would commit the journal now and then.
            Self::Ext4 => run(&format!("mkfs.ext4 -q -F -E lazy_itable_init=0,lazy_journal_init=0 {image}")),
            Self::Xfs => run(&format!("mkfs.xfs -q -f {image}")),
        }
    }

    fn options(self) -> String {
        match self {
            Self::Ext4 => format!("loop,commit={COMMIT_SECONDS}"),
            // The image and its clone carry the same identity.
            Self::Xfs => "loop,nouuid".to_owned(),
        }
    }
}

pub(super) fn run(line: &str) -> Result<()> {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().expect("a program"));
    let output = command.args(words).stdin(Stdio::null()).output().with_context(|| line.to_owned())?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Whether an image can be mounted here. Leaves nothing behind.
///
/// # Errors
/// Why not.
pub fn possible() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "not root");
    let folder = tempfile::tempdir()?;
    let (image, at) = (folder.path().join("image"), folder.path().join("at"));
    make_image(&image, 16 << 20)?;
    FileSystem::Ext4.make(&image)?;
    fs::create_dir(&at)?;
    // Mounted and gone again with the namespace of the one program that mounts it.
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

/// The folder that this program was given, if it is inside.
#[must_use]
pub fn inside() -> Option<PathBuf> {
    env::var_os(INSIDE).map(PathBuf::from)
}

/// Runs this program again, with the same arguments, in a mount namespace, with a folder that goes afterwards unless the
/// run fails.
///
/// # Errors
/// If it cannot be started.
pub fn run_inside() -> Result<ExitStatus> {
    let folder = tempfile::Builder::new().prefix("conclave-power-").tempdir()?;
    let status = Command::new("unshare")
        .args(["--mount", "--propagation", "private"])
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(INSIDE, folder.path())
        .status()
        .context("unshare")?;
    if !status.success() {
        eprintln!("kept: {}", folder.keep().display());
    }
    Ok(status)
}

pub(super) fn make_image(path: &Path, bytes: u64) -> Result<()> {
    Ok(File::create_new(path)?.set_len(bytes)?)
}

/// Where images lie.
#[derive(Debug)]
pub struct Shelf {
    at: PathBuf,
    moments: bool,
}

impl Shelf {
    /// In this folder, with clones where that is possible. To be called inside.
    ///
    /// # Errors
    /// If nothing can be mounted.
    pub fn make(folder: &Path) -> Result<Self> {
        let (image, at) = (folder.join("shelf.img"), folder.join("shelf"));
        fs::create_dir(&at)?;
        make_image(&image, SHELF_BYTES)?;
        let moments = run(&format!("mkfs.xfs -q -m reflink=1 {}", image.display())).is_ok();
        if moments {
            run(&format!("mount -o loop,discard {} {}", image.display(), at.display()))?;
        }
        Ok(Self { at, moments })
    }

    /// Whether an image can be taken in one step, while it is written to.
    #[must_use]
    pub fn takes_moments(&self) -> bool {
        self.moments
    }
}

impl Drop for Shelf {
    fn drop(&mut self) {
        if self.moments {
            // What holds it now goes with the namespace.
            let _ = run(&format!("umount {}", self.at.display()));
        }
        let _ = fs::remove_file(self.at.with_extension("img"));
        let _ = fs::remove_dir(&self.at);
    }
}

/// What was not there any more after cuts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lost {
    /// Files that nobody synced.
    pub markers: usize,
    /// Files of the raft log that are missing, shorter or other than what the member had written.
    pub log_files: usize,
    /// The same of the engine.
    pub engine_files: usize,
}

impl Lost {
    pub fn add(&mut self, other: Self) {
        self.markers += other.markers;
        self.log_files += other.log_files;
        self.engine_files += other.engine_files;
    }
}

/// One member's disk, mounted.
#[derive(Debug)]
pub struct Disk {
    medium: PathBuf,
    /// What a cut left of it.
    left: PathBuf,
    cache: PathBuf,
    at: PathBuf,
    file_system: FileSystem,
    cuts: usize,
}

/// In the cache's file system, which holds nothing else.
const IMAGE: &str = "image";

impl Disk {
    /// A new one.
    ///
    /// # Errors
    /// If it cannot be made or mounted.
    pub fn make(shelf: &Shelf, name: &str, file_system: FileSystem, bytes: u64) -> Result<Self> {
        let on_shelf = |suffix: &str| shelf.at.join(format!("{name}{suffix}"));
        let (medium, left) = (on_shelf(".medium"), on_shelf(".left"));
        let disk = Self { medium, left, cache: on_shelf(".cache"), at: on_shelf(""), file_system, cuts: 0 };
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
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// One file that is synced, and then one that is not.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn write_markers(&mut self) -> Result<()> {
        self.cuts += 1;
        let mut synced = File::create(self.at.join("synced"))?;
        write!(synced, "{}", self.cuts)?;
        synced.sync_all()?;
        File::open(&self.at)?.sync_all()?;
        let mut unsynced = File::create(self.at.join("unsynced"))?;
        Ok(write!(unsynced, "{}", self.cuts)?)
    }

    /// From now on its file system answers everything with an I/O error, and writes nothing more, not even its journal.
    ///
    /// # Errors
    /// If it cannot be told so.
    pub fn fail(&self) -> Result<()> {
        // On other file systems than xfs too.
        let output = Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.at).output().context("xfs_io")?;
        ensure!(output.status.success(), "xfs_io shutdown: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Mounts it anew, as after a start of the machine. Nothing may use it.
    ///
    /// # Errors
    /// If it cannot be mounted any more.
    pub fn mount_again(&self) -> Result<()> {
        unmount(&self.at)?;
        unmount(&self.cache)?;
        mount(FileSystem::Ext4, &self.medium, &self.cache)?;
        mount(self.file_system, &self.cache.join(IMAGE), &self.at)
    }

    /// The medium of this moment.
    ///
    /// # Errors
    /// If the shelf's file system cannot do that.
    pub fn take_medium(&self) -> Result<()> {
        let (medium, left) = (File::open(&self.medium)?, File::create(&self.left)?);
        Ok(rustix::fs::ioctl_ficlone(&left, &medium)?)
    }

    /// The medium as it is, when no process writes to it any more.
    ///
    /// # Errors
    /// If there is no room for it.
    pub fn copy_medium(&self) -> Result<()> {
        run(&format!("cp --sparse=always {} {}", self.medium.display(), self.left.display()))
    }

    /// Puts what a cut left in the place of what was there. Nothing may use the disk.
    ///
    /// # Errors
    /// If what is left is no file system any more, or lacks what was synced.
    pub fn go_back(&mut self) -> Result<Lost> {
        let (cache, at) = (self.cache.with_extension("cache-left"), self.at.with_extension("at-left"));
        fs::create_dir(&cache)?;
        fs::create_dir(&at)?;
        mount(FileSystem::Ext4, &self.left, &cache)?;
        mount(self.file_system, &cache.join(IMAGE), &at)?;
        let marker = |name: &str| fs::read_to_string(at.join(name)).ok().and_then(|text| text.parse().ok());
        let (synced, unsynced): (Option<usize>, Option<usize>) = (marker("synced"), marker("unsynced"));
        let mut lost = Lost { markers: usize::from(unsynced != Some(self.cuts)), ..Lost::default() };
        lost.log_files = lost_files(&self.at.join("data/log"), &at.join("data/log"))?;
        lost.engine_files = lost_files(&self.at.join("data/kv"), &at.join("data/kv"))?;
        if synced != Some(self.cuts) {
            bail!("what was synced before cut {} is not there: the medium is none of that moment", self.cuts);
        }
        for mounted in [&self.at, &self.cache, &at, &cache] {
            unmount(mounted)?;
        }
        fs::remove_dir(&at)?;
        fs::remove_dir(&cache)?;
        fs::rename(&self.left, &self.medium)?;
        mount(FileSystem::Ext4, &self.medium, &self.cache)?;
        mount(self.file_system, &self.cache.join(IMAGE), &self.at)?;
        Ok(lost)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // What cannot be taken off now goes with the namespace.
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

/// Files of `was` that are not the same in `is`.
fn lost_files(was: &Path, is: &Path) -> Result<usize> {
    let mut lost = 0;
    let Ok(entries) = fs::read_dir(was) else { return Ok(0) };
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
