//! Restores into a private temporary directory, for test restores and `revert`.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
};

use conclave_backup::Location;
use conclave_node::{datadir::RestoreDir, startup::InitialMember};
use conclave_offline::restore::{Restore, Restored};
use tempfile::TempDir;

use super::restore::{Input, choose, prepare};
use crate::{
    cli::RestoreTarget,
    commands::restore,
    failure::{Failure, code},
    print::warn,
};

/// How the name of the temporary directory starts.
const DIR_PREFIX: &str = ".conclave-test-restore-";
/// The data directory within the temporary directory.
const DATA_DIR: &str = "data";

/// Opens and locks a directory. The lock ends when the file is closed or the process dies.
fn lock_dir(dir: &Path) -> io::Result<File> {
    let file = File::open(dir)?;
    file.try_lock()?;
    Ok(file)
}

/// Removes the directories that killed commands have left in `within`. They hold unencrypted data.
///
/// A command locks its directory before it creates the data directory inside. So a directory that has a data directory
/// but is not locked is no longer in use.
fn remove_abandoned(within: &Path) {
    let Ok(entries) = fs::read_dir(within) else { return };
    for entry in entries.flatten() {
        let dir = entry.path();
        let is_scratch = entry.file_name().to_string_lossy().starts_with(DIR_PREFIX);
        let is_abandoned = is_scratch && dir.join(DATA_DIR).exists() && lock_dir(&dir).is_ok();
        if is_abandoned && let Err(error) = fs::remove_dir_all(&dir) {
            warn(format_args!("cannot remove the interrupted test restore {}: {error}", dir.display()));
        }
    }
}

/// A temporary directory that only its owner can enter. Dropping it removes the directory.
pub(in crate::commands) struct Scratch {
    dir: TempDir,
    _lock: Option<File>,
}

impl Scratch {
    pub(in crate::commands) fn create(within: &Path) -> Result<Self, Failure> {
        remove_abandoned(within);
        let dir = tempfile::Builder::new()
            .prefix(DIR_PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(within)
            .map_err(|error| Failure::new(code::ERROR, format!("in {}: {error}", within.display())))?;
        // If the file system cannot lock directories, `remove_abandoned` removes nothing, so no lock is needed.
        let lock = lock_dir(dir.path()).ok();
        Ok(Self { dir, _lock: lock })
    }

    pub(in crate::commands) fn data_dir(&self) -> PathBuf {
        self.dir.path().join(DATA_DIR)
    }

    /// The options for a member that never starts. It keeps the revisions and the history.
    pub(super) fn options(&self) -> Restore {
        let name = "trial".to_owned();
        Restore {
            data_dir: self.data_dir(),
            initial: vec![InitialMember { name: name.clone(), peer_urls: vec!["http://localhost:2380".to_owned()] }],
            name,
            ..Restore::default()
        }
    }

    /// Restores what an unattended `backup restore` would for the same arguments, so it never guesses the cluster.
    pub(in crate::commands) async fn restore_backup(
        &self,
        location: &Location,
        name: Option<&str>,
        target: &RestoreTarget,
    ) -> Result<Provenance, Failure> {
        let mut options = self.options();
        let (restore_dir, lineage) = if let Some(snapshot) = &target.snapshot {
            (prepare(&mut options, location, Input::SnapshotFile(snapshot)).await?, Vec::new())
        } else {
            let (choice, until) = choose(location, name, target, /* unattended */ true).await?;
            eprintln!("Using the backup {}.", choice.backup.name);
            (prepare(&mut options, location, Input::Backup(&choice.backup, until)).await?, choice.backup.lineage)
        };
        Ok(Provenance::of(&run_until_dropped(options, restore_dir).await?, lineage))
    }

    pub(in crate::commands) async fn restore_file(&self, file: PathBuf) -> Result<Provenance, Failure> {
        let options = Restore { file, ..self.options() };
        let restore_dir = RestoreDir::begin(&options.data_dir).map_err(|error| restore::failure(&error.into()))?;
        Ok(Provenance::of(&run_until_dropped(options, restore_dir).await?, /* lineage */ Vec::new()))
    }
}

/// The identity of the cluster that a backup or snapshot file came from.
pub(in crate::commands) enum Provenance {
    /// Only a backup has a lineage.
    Cluster { id: u64, lineage: Vec<String> },
    /// A file in etcd's format has the IDs of the members, but not that of the cluster.
    Members(Vec<u64>),
}

impl Provenance {
    fn of(restored: &Restored, lineage: Vec<String>) -> Self {
        match restored.held.meta.cluster.0 {
            0 => Self::Members(restored.source_members.iter().map(|member| member.id.0).collect()),
            id => Self::Cluster { id, lineage },
        }
    }
}

/// Dropping this waits until the restoring thread has halted or ended, so that its directory can be removed.
struct Halt {
    is_requested: Arc<AtomicBool>,
    halted: mpsc::Receiver<()>,
}

impl Drop for Halt {
    fn drop(&mut self) {
        self.is_requested.store(true, Relaxed);
        let _ = self.halted.recv();
    }
}

/// A restore cannot be cancelled. If this future is dropped, its thread stays parked until the process exits.
async fn run_until_dropped(options: Restore, restore_dir: RestoreDir) -> Result<Restored, Failure> {
    let (confirm_halt, halted) = mpsc::channel();
    let is_requested = Arc::new(AtomicBool::new(false));
    let _halt = Halt { is_requested: Arc::clone(&is_requested), halted };

    let done = tokio::task::spawn_blocking(move || {
        restore::with_progress(|show| {
            options.run_in(restore_dir, &mut |stage, bytes_done, total| {
                while is_requested.load(Relaxed) {
                    let _ = confirm_halt.send(());
                    std::thread::park();
                }
                show(stage, bytes_done, total);
            })
        })
    });
    done.await.expect("the task neither panics nor is aborted")
}
