//! Converts etcd's data into a scratch directory, to measure the conversion and find what would stop it.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use conclave_state::{
    alarm::ActiveAlarms,
    auth,
    etcd_file::EtcdSetup,
    lease,
    members::{self, Member},
    mvcc,
};
use conclave_storage::engine::EngineOptions;

use super::{ConversionError, EtcdPaths, Phase, cleanup::delete, io_error};
use crate::restore::{EtcdDir, LockedFile, Stage};

/// The name is fixed, so that the next run deletes what an interrupted one left.
const SCRATCH: &str = "conversion-check";
/// Room for the first segments of the Raft log, and for the space that a member keeps free.
const HEADROOM_BYTES: u64 = 512 << 20;

/// The options of a dry run.
pub struct DryRun {
    pub paths: EtcdPaths,
    /// A recent snapshot, which stands in for the database of a running etcd.
    pub snapshot: Option<PathBuf>,
    /// Where to write the converted data. Defaults to the data directory.
    pub scratch_dir: Option<PathBuf>,
    pub drop_v2_keys: bool,
}

/// The result of a dry run.
#[derive(Debug, Default)]
pub struct DryRunReport {
    pub revision: i64,
    pub keys: u64,
    pub leases: u64,
    pub has_alarm: bool,
    pub setup: EtcdSetup,
    pub is_etcd_running: bool,
    pub members: Vec<Member>,
    /// The time to read, check and convert the data.
    pub duration: Duration,
    pub store_bytes: u64,
    pub needed_bytes: u64,
    pub free_bytes: u64,
    pub blockers: Vec<ConversionError>,
}

impl DryRun {
    /// Leaves the data directory as it was. `progress` receives the number of bytes read.
    ///
    /// # Errors
    /// If the data cannot be converted at all. Other blockers are in the report.
    pub fn run(&self, progress: &mut dyn FnMut(Stage, u64)) -> Result<DryRunReport, ConversionError> {
        let dir = &self.paths.data_dir;
        match self.paths.phase()? {
            Phase::Unconverted => {}
            Phase::Unrelated => return Err(ConversionError::NoEtcdData(dir.clone())),
            Phase::Joining | Phase::Converted => return Err(ConversionError::AlreadyConverted(dir.clone())),
            Phase::Forked => return Err(ConversionError::Forked { flags: self.paths.flags() }),
            Phase::Undoing => return Err(ConversionError::Undoing { flags: self.paths.flags() }),
        }

        let started = Instant::now();
        let database = self.snapshot.clone().unwrap_or_else(|| self.paths.database());
        let etcd = EtcdDir::open_with_database(&self.paths, &database, progress)?;

        // The check must not fill the disk of a running etcd.
        let parent = self.scratch_dir.as_ref().unwrap_or(dir);
        let scratch = parent.join(SCRATCH);
        delete(&scratch)?;
        let database_bytes = size(&database).map_err(io_error(&database))?;
        // The store's size is not known yet, so allow for twice that of etcd's database.
        ensure_space(parent, 2 * database_bytes + HEADROOM_BYTES)?;

        DirBuilder::new().mode(0o700).create(&scratch).map_err(io_error(&scratch))?;
        let measured = measure(&etcd, &scratch, progress);
        let duration = started.elapsed();
        delete(&scratch)?;
        let measured = measured?;

        // A member that receives the data holds the snapshot and the store at the same time.
        let needed_bytes = measured.store_bytes + database_bytes + HEADROOM_BYTES;
        let mut blockers = etcd.blockers(self.drop_v2_keys);
        blockers.extend(ensure_space(dir, needed_bytes).err());
        let members = etcd.membership.members.clone();
        if members.iter().any(|member| members::is_url_in_use(&members, member.id, &member.peer_urls)) {
            blockers.push(ConversionError::InvalidMembers);
        }
        let is_etcd_running =
            File::open(self.paths.database()).is_ok_and(|file| LockedFile::try_shared(file).is_none());
        Ok(DryRunReport {
            is_etcd_running,
            members,
            duration,
            needed_bytes,
            free_bytes: free_bytes(dir)?,
            blockers,
            ..measured
        })
    }
}

fn measure(
    etcd: &EtcdDir,
    scratch: &Path,
    progress: &mut dyn FnMut(Stage, u64),
) -> Result<DryRunReport, ConversionError> {
    let engine = conclave_disk::open(scratch, &EngineOptions::default())?;
    let point = etcd.load(&engine, scratch, progress)?;
    let view = engine.view();
    let report = DryRunReport {
        revision: point.revision.0,
        keys: mvcc::count_all(&view),
        leases: lease::count(&view),
        has_alarm: ActiveAlarms::read(&view) != ActiveAlarms::default(),
        // The WAL may have changed the database's setting.
        setup: EtcdSetup { release: etcd.release(), is_auth_enabled: auth::status(&view).enabled },
        ..DryRunReport::default()
    };

    // An open store may delete files while they are counted.
    drop((view, engine));
    Ok(DryRunReport { store_bytes: size(scratch).map_err(io_error(scratch))?, ..report })
}

fn size(path: &Path) -> io::Result<u64> {
    if path.is_dir() { fs::read_dir(path)?.map(|entry| size(&entry?.path())).sum() } else { Ok(path.metadata()?.len()) }
}

fn free_bytes(dir: &Path) -> Result<u64, ConversionError> {
    let stats = rustix::fs::statvfs(dir).map_err(|errno| io_error(dir)(errno.into()))?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

fn ensure_space(dir: &Path, needed: u64) -> Result<(), ConversionError> {
    let free = free_bytes(dir)?;
    if free < needed { Err(ConversionError::NoSpace { path: dir.to_owned(), free, needed }) } else { Ok(()) }
}
