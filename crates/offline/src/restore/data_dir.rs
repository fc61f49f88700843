//! Restores a backup into a data directory for a member of a new cluster.
//!
//! All three entry points take the same steps, and differ in what the caller has done already:
//!
//! 1. [`Source::check`] validates the file, and leaves a summary of it in `Source::held`.
//! 2. [`RestoreDir::begin`] locks the directory and marks it as unfinished, so that no member starts in it.
//! 3. `fill` loads the file, replays any increments, replaces the old members by the new ones, and creates an empty log.
//! 4. `complete` writes the member's identity and removes the mark.

use std::{
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use conclave_node::{
    datadir::{DataDirError, Identity, Origin, OriginKind, RestoreDir},
    startup::{InitialMember, error::StartError, initial_members::InitialMembers},
};
use conclave_replica::log::{self, LogFailed, LogOptions, LogStore};
use conclave_state::{
    bump::{self, Bump},
    etcd_file::LoadOptions,
    members::Member,
    mvcc::Position,
    state::{BootstrapParams, Point, starting_position},
    version::{self, AgreedVersions},
};
use conclave_storage::{
    engine::{Batch, Engine, EngineOptions, OpenError},
    fs::RealIo,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};

use super::{BadFile, BadIncrement, Increments, SnapshotSummary, Source};
use crate::{census::Census, owner::OwnerGuard};

/// Restore options.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    pub file: PathBuf,
    /// Accept a file without a trailing digest.
    pub bare: bool,
    /// Changes made after the file, which must then be a Conclave snapshot.
    pub increments: Option<Increments>,
    pub data_dir: PathBuf,
    /// This member's name in `initial`.
    pub name: String,
    pub initial: Vec<InitialMember>,
    pub token: String,
    pub bump: Bump,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreFailed {
    #[error(transparent)]
    File(#[from] BadFile),
    #[error(transparent)]
    Directory(#[from] DataDirError),
    #[error(transparent)]
    Members(#[from] StartError),
    #[error("adding {bump} to revision {revision} exceeds the largest revision; lower --bump-revision")]
    Revision { revision: Revision, bump: u64 },
    #[error(transparent)]
    Increment(#[from] BadIncrement),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Log(#[from] log::OpenError),
    #[error(transparent)]
    LogFailed(#[from] LogFailed),
}

/// The current stage of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Checking,
    Writing,
}

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub members: Vec<Member>,
    /// See [`Source::members`].
    pub source_members: Vec<Member>,
    pub origin: Origin,
    /// Describes the file, except that the counts include the increments.
    pub held: SnapshotSummary,
}

impl Restore {
    /// Validates the file, then creates the data directory. `progress` receives the completed and total bytes.
    ///
    /// # Errors
    /// A failure before step 4 removes what the restore created. After a later failure or a crash, no member can start
    /// in the directory, and the restore can be repeated.
    pub fn run(&self, progress: &mut dyn FnMut(Stage, u64, u64)) -> Result<Restored, RestoreFailed> {
        RestoreDir::may_begin(&self.data_dir)?;
        let source = Source::check(&self.file, self.bare, &mut |at, total| progress(Stage::Checking, at, total))?;
        self.make(source, progress)
    }

    /// The second half of [`Restore::run`], for a file that is already validated.
    ///
    /// # Errors
    /// See [`Restore::run`].
    pub fn make(&self, source: Source, progress: &mut dyn FnMut(Stage, u64, u64)) -> Result<Restored, RestoreFailed> {
        self.check(&source)?;
        self.complete(RestoreDir::begin(&self.data_dir)?, source, progress)
    }

    /// Like [`Restore::run`], for files that the caller has downloaded into the data directory.
    ///
    /// # Errors
    /// See [`Restore::run`].
    pub fn run_in(
        &self,
        building: RestoreDir,
        progress: &mut dyn FnMut(Stage, u64, u64),
    ) -> Result<Restored, RestoreFailed> {
        let source = Source::check(&self.file, self.bare, &mut |at, total| progress(Stage::Checking, at, total));
        let checked = source.map_err(RestoreFailed::from).and_then(|source| self.check(&source).map(|()| source));
        match checked {
            Ok(source) => self.complete(building, source, progress),
            Err(error) => {
                building.abandon();
                Err(error)
            }
        }
    }

    /// Checks that the increments and options fit the file.
    fn check(&self, source: &Source) -> Result<(), RestoreFailed> {
        if let Some(increments) = &self.increments {
            increments.check(&source.held.meta)?;
        }
        // A trial run, which rejects an invalid member list or revision bump before the file is loaded.
        self.derive_cluster(&source.held, &source.held.point, self.bump).map(drop)
    }

    /// Fills and finishes the directory, or abandons it.
    fn complete(
        &self,
        building: RestoreDir,
        source: Source,
        progress: &mut dyn FnMut(Stage, u64, u64),
    ) -> Result<Restored, RestoreFailed> {
        // If root restores into another user's directory, dropping this guard gives the new files to that user.
        let _owner = OwnerGuard::if_needed(&self.data_dir);
        let incarnation = rand::random();
        match self.fill(&building, source, incarnation, progress) {
            Ok(created) => {
                let origin = Some(created.origin.clone());
                building.finish(&Identity { origin, ..Identity::new(created.cluster, created.member, incarnation) })?;
                Ok(created)
            }
            Err(error) => {
                building.abandon();
                Err(error)
            }
        }
    }

    /// Writes the log and state durably.
    fn fill(
        &self,
        building: &RestoreDir,
        mut source: Source,
        log_id: u64,
        progress: &mut dyn FnMut(Stage, u64, u64),
    ) -> Result<Restored, RestoreFailed> {
        let engine = building.open_store(&conclave_disk::RocksDb, &EngineOptions::default())?;
        // A bump discards the history, but replayed transactions may read past revisions first.
        let with_history = self.bump == Bump::By(0) || self.increments.is_some();
        let total = source.held.bytes;
        let options = LoadOptions { with_history, temp_dir: &self.data_dir };
        let mut state = source.load(engine.clone(), options, &mut |at| progress(Stage::Writing, at, total))?;
        if let Some(increments) = &self.increments {
            increments.apply(&source.held.meta, &mut state)?;
        }

        let point = Point::of_view(&state.read_view().view).expect("every entry was applied in full");
        if self.increments.is_some() {
            let census = Census::of_store(&state.read_view().view);
            source.held.keys = census.keys;
            source.held.counts = census.counts();
        }

        if self.bump == Bump::ToClock {
            allow_clock_bump(&engine, &source.held);
        }
        let bump = self.bump.at_level(version::cluster(&engine.view()).level);
        let (origin, initial) = self.derive_cluster(&source.held, &point, bump)?;
        state.rebootstrap(&BootstrapParams { members: initial.all.clone(), bump });
        drop((state, engine));
        create_log(&building.log_dir(), log_id, (point.index, point.term), point.term)?;
        Ok(Restored {
            cluster: initial.cluster(),
            member: initial.this,
            members: initial.all,
            source_members: source.members,
            origin,
            held: source.held,
        })
    }

    /// Returns the new cluster's origin and members. `point` is the position of the restored state, after any increments.
    ///
    /// The member and cluster IDs are derived from the origin, so only members that restored the same data form a cluster.
    fn derive_cluster(
        &self,
        summary: &SnapshotSummary,
        point: &Point,
        bump: Bump,
    ) -> Result<(Origin, InitialMembers), RestoreFailed> {
        let Point { index, term, revision, compacted, .. } = *point;
        let bumped = starting_position(Position { revision, compacted }, bump)
            .ok_or(RestoreFailed::Revision { revision, bump: bump.amount() })?;

        // If increments were replayed, the file's digest no longer identifies the data. Add the index and not the
        // revision, because an entry can change the state without creating a revision.
        let snapshot =
            if index == summary.point.index { summary.digest.clone() } else { format!("{}+{index}", summary.digest) };
        let origin = Origin {
            how: OriginKind::Restored { snapshot },
            cluster: summary.meta.cluster,
            index,
            term,
            revision,
            began: bumped.revision,
            compacted: bumped.compacted,
            bumps_to_clock: bump == Bump::ToClock,
            unix_seconds: unix_seconds_now(),
            by: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let initial = InitialMembers::of(&self.initial, &self.name, &self.token, &origin)?;
        Ok((origin, initial))
    }
}

/// Raises the feature level to the one that the clock's bump needs, if the data has no level to keep for a rollback.
///
/// That is so for a file that etcd wrote, and for data whose cluster never agreed on a level. The new cluster would
/// raise the level itself, but only once all of its members have started.
fn allow_clock_bump(engine: &Engine, file: &SnapshotSummary) {
    let is_from_etcd = file.setup.release.is_some();
    if is_from_etcd || version::cluster(&engine.view()).level == AgreedVersions::FIRST.level {
        let mut batch = Batch::new(engine.view());
        version::require_level(&mut batch, bump::LEVEL);
        engine.write(batch);
    }
}

/// Returns the fixed bump that takes data at `revision` to where the clock's bump would take it now.
#[must_use]
pub fn amount_to_clock(revision: Revision) -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let unix_ms = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
    bump::target(revision, unix_ms).0.abs_diff(revision.0)
}

pub(super) fn unix_seconds_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Creates an empty log that starts after `base` and has no vote.
pub(super) fn create_log(dir: &Path, log_id: u64, base: (LogIndex, Term), term: Term) -> Result<(), RestoreFailed> {
    let options = LogOptions { segment_bytes: LogOptions::SEGMENT_BYTES, log_id, must_exist: false };
    let (mut log, _) = LogStore::open(RealIo::new(dir), options)?;
    Ok(log.start_after(base, term)?)
}
