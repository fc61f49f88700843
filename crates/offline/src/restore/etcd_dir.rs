//! Builds a member from the data directory of a stopped etcd member, next to etcd's files, which are only read.
//!
//! One member converts its data ([`EtcdDir::convert`]). The others start empty and receive that data as a snapshot,
//! either as voters ([`EtcdDir::follow`]) or like newly added members ([`EtcdDir::prepare_to_join`]).
//!
//! A [`ConversionSource`] describes the converted data to the other members. Its random `attempt` lets a member reject
//! peers that are left over from an abandoned conversion of the same cluster.
//!
//! All three paths call `etcd::block`, which creates a file that keeps etcd from starting in this directory again.

use std::{
    fs::{self, File},
    path::Path,
};

use conclave_node::datadir::{Conversion, ConversionSource, Identity, Origin, OriginKind, RestoreDir, etcd};
use conclave_replica::log::{LogOptions, LogStore};
use conclave_state::{
    alarm,
    bump::Bump,
    etcd_file::{InvalidFile, LoadOptions, Membership, V2Snapshot, Wal, replay},
    members::{self, Change, Configuration, Joined, Member},
    state::{Point, State},
};
use conclave_storage::{
    engine::{Batch, Engine, EngineOptions, Key, MetaKey},
    fs::RealIo,
    types::MemberId,
};

use super::{
    RestoreFailed, Stage,
    data_dir::{create_log, unix_seconds_now},
    etcd_database::EtcdDatabase,
    locked_file::LockedFile,
};
use crate::conversion::{ConversionError, EtcdPaths, files_with_extension, io_error};

/// An etcd member's verified database and WAL. etcd cannot start on them while this value lives.
pub struct EtcdDir {
    pub wal: Wal,
    pub membership: Membership,
    pub paths: EtcdPaths,
    database: EtcdDatabase,
    /// Whether etcd's v2 store may hold keys, which a conversion leaves behind.
    may_have_v2_keys: bool,
}

fn invalid(path: &Path) -> impl Fn(InvalidFile) -> ConversionError {
    move |source| ConversionError::Invalid { path: path.to_owned(), source }
}

impl EtcdDir {
    /// Reads and checks everything. `progress` receives the number of bytes read.
    ///
    /// # Errors
    /// Names the file that is missing, in use or corrupt.
    pub fn open(paths: &EtcdPaths, progress: &mut dyn FnMut(Stage, u64)) -> Result<Self, ConversionError> {
        Self::open_with_database(paths, &paths.database(), progress)
    }

    pub(crate) fn open_with_database(
        paths: &EtcdPaths,
        db: &Path,
        progress: &mut dyn FnMut(Stage, u64),
    ) -> Result<Self, ConversionError> {
        let file = File::open(db).map_err(io_error(db))?;
        let file = LockedFile::try_shared(file).ok_or_else(|| ConversionError::EtcdRunning(db.to_owned()))?;
        // Only a saved snapshot ends with a digest. A member's database does not.
        let digest_is_optional = true;
        let progress = &mut |bytes| progress(Stage::Checking, bytes);
        let database = EtcdDatabase::check(file, digest_is_optional, progress, &mut |_| {}).map_err(invalid(db))?;

        let wal = read_wal(paths, database.file.consistent_index())?;
        // etcd's `.snap` files hold its old v2 store. The one that the WAL continues helps to determine the members.
        // The check for v2 keys uses the newest of all.
        let base = newest_v2_snapshot(paths, |snapshot| snapshot.is_base_of(&wal))?;
        let membership = Membership::read(&database.file, &wal, &base).map_err(invalid(db))?;
        let may_have_v2_keys = newest_v2_snapshot(paths, |_| true)?.may_have_keys(&wal);
        Ok(Self { wal, membership, paths: paths.clone(), database, may_have_v2_keys })
    }

    pub(crate) fn database_revision(&self) -> i64 {
        self.database.contents.point.revision.0
    }

    /// etcd's major and minor version.
    pub(crate) fn release(&self) -> Option<(u32, u32)> {
        self.database.contents.setup.release
    }

    /// The reasons why this member must not take part in a conversion.
    #[must_use]
    pub fn blockers(&self, drop_v2_keys: bool) -> Vec<ConversionError> {
        let (_, local_id) = self.wal.ids();
        let is_corrupt =
            self.database.contents.alarms.contains(&alarm::Alarm { kind: alarm::Kind::CORRUPT, member: local_id });
        let is_member = self.membership.members.iter().any(|member| member.id == local_id);
        let blockers = [
            is_corrupt.then_some(ConversionError::CorruptAlarm),
            (!is_member).then_some(ConversionError::NotAMember(local_id.0)),
            (self.may_have_v2_keys && !drop_v2_keys).then_some(ConversionError::V2Keys),
            etcd::check_names_are_free(&self.paths.data_dir).err().map(Into::into),
        ];
        blockers.into_iter().flatten().collect()
    }

    /// Creates the member with etcd's data and all of etcd's voters. The Raft log goes to `log_dir` if one is given.
    ///
    /// # Errors
    /// If a file cannot be read or written. The directory is then marked unfinished, and the conversion can be repeated.
    pub fn convert(
        self,
        options: &EngineOptions,
        log_dir: Option<&Path>,
        progress: &mut dyn FnMut(Stage, u64),
    ) -> Result<(), ConversionError> {
        let building = self.begin(log_dir)?;
        let engine = building.open_store(&conclave_disk::RocksDb, options)?;
        let Point { index, term, revision, compacted, .. } = self.load(&engine, &self.paths.data_dir, progress)?;
        drop(engine);

        let incarnation = rand::random();
        let last_applied = (index, term);
        create_log(&building.log_dir(), incarnation, last_applied, term)?;

        let (cluster, member) = self.wal.ids();
        let how = OriginKind::Restored { snapshot: self.database.digest.clone() };
        let by = env!("CARGO_PKG_VERSION").to_owned();
        let origin = Origin {
            how,
            cluster,
            index,
            term,
            revision,
            // The converted cluster's first revision is etcd's last.
            began: revision,
            compacted,
            bumps_to_clock: false,
            unix_seconds: unix_seconds_now(),
            by,
        };
        let source = ConversionSource {
            attempt: rand::random(),
            cluster: cluster.0,
            member: member.0,
            voters: self.voters().map(|voter| voter.id.0).collect(),
            log_end: self.wal.end(),
            index: index.0,
            revision: revision.0,
            committed: false,
        };
        self.finish(building, source, incarnation, Some(origin))
    }

    /// Creates the member as a voter of `source`'s cluster that has no data yet.
    ///
    /// Its own Raft configuration leaves it out until a snapshot arrives. It therefore votes, but neither campaigns nor
    /// serves clients, and only a member with the data can lead.
    ///
    /// # Errors
    /// As [`Self::convert`].
    pub fn follow(
        self,
        source: ConversionSource,
        options: &EngineOptions,
        log_dir: Option<&Path>,
    ) -> Result<(), ConversionError> {
        let (_, local_id) = self.wal.ids();
        let others: Vec<_> = source.voters.iter().copied().map(MemberId).filter(|id| *id != local_id).collect();
        if others.is_empty() {
            return Err(ConversionError::InvalidMembers);
        }

        let building = self.begin(log_dir)?;
        let mut state = State::open(building.open_store(&conclave_disk::RocksDb, options)?);
        state.bootstrap(&self.membership.members, Configuration::of_voters(&others).encode().to_vec());
        drop(state);

        let incarnation = rand::random();
        // Opening the log creates it, empty.
        let log = LogOptions { segment_bytes: LogOptions::SEGMENT_BYTES, log_id: incarnation, must_exist: false };
        LogStore::open(RealIo::new(&building.log_dir()), log).map_err(RestoreFailed::from)?;
        // `committed` allows etcd's files to be deleted, so each member sets it only when it has the data.
        self.finish(building, ConversionSource { committed: false, ..source }, incarnation, None)
    }

    /// Prepares the directory for a member that joins like a newly added one.
    ///
    /// # Errors
    /// As [`Self::convert`].
    pub fn prepare_to_join(&self, log_dir: Option<&Path>) -> Result<(), ConversionError> {
        // Clears what an interrupted attempt left.
        self.begin(log_dir)?.abandon();
        Ok(etcd::block(&self.paths.data_dir)?)
    }

    fn begin(&self, log_dir: Option<&Path>) -> Result<RestoreDir, ConversionError> {
        let building = RestoreDir::begin(&self.paths.data_dir)?;
        if let Some(log_dir) = log_dir {
            building.link_log(log_dir)?;
        }
        Ok(building)
    }

    /// Blocks etcd, records `source`, and then writes the identity, which lets the member start. `incarnation` is the
    /// random number that identifies this data directory.
    fn finish(
        &self,
        building: RestoreDir,
        source: ConversionSource,
        incarnation: u64,
        origin: Option<Origin>,
    ) -> Result<(), ConversionError> {
        let dir = &self.paths.data_dir;
        etcd::block(dir)?;
        building.record_conversion_attempt(source.attempt)?;
        let recorded = match Conversion::read(dir)? {
            Some(recorded) => recorded,
            None => Conversion::new(dir)?,
        };
        Conversion { source: Some(source), ..recorded }.write(dir)?;

        // The etcd data shows that this is the member's own directory, so the checks of a first start are not needed.
        let (cluster, member) = self.wal.ids();
        Ok(building.finish(&Identity { origin, initialised: true, ..Identity::new(cluster, member, incarnation) })?)
    }

    /// Durably fills an empty store with the database and the tail of the WAL.
    pub(crate) fn load(
        &self,
        engine: &Engine,
        temp_dir: &Path,
        progress: &mut dyn FnMut(Stage, u64),
    ) -> Result<Point, ConversionError> {
        let options = LoadOptions { with_history: true, temp_dir };
        let loaded = self.database.load(engine, options, &mut |bytes| progress(Stage::Writing, bytes));
        loaded.map_err(invalid(&self.paths.database()))?;
        self.adopt_members_and_znodes(engine)?;

        let mut state = State::open(engine.clone());
        state.set_watched(false);
        replay(&mut state, &self.database.contents, &self.wal).map_err(|source| match source {
            InvalidFile::Ambiguous { .. } => ConversionError::Ambiguous { source, flags: self.paths.flags() },
            source => ConversionError::Invalid { path: self.paths.wal(), source },
        })?;
        engine.flush();
        Ok(Point::of_view(&engine.view()).expect("every entry was applied in full"))
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.membership.members.iter().filter(|member| !member.learner)
    }

    /// Writes the member table and Raft's configuration, and marks any znodes as restored. etcd's voters become the
    /// initial members. Its learners join like added members.
    fn adopt_members_and_znodes(&self, engine: &Engine) -> Result<(), ConversionError> {
        let mut batch = Batch::new(engine.view());
        self.membership.removed.iter().for_each(|id| members::remove(&mut batch, *id));

        let mut initial_members: Vec<_> = self.voters().map(Member::address).collect();
        initial_members.sort_unstable();
        members::put_initial_members(&mut batch, &initial_members);
        self.voters().for_each(|voter| members::put(&mut batch, voter));

        let mut configuration = Configuration::of_voters(&self.voters().map(|voter| voter.id).collect::<Vec<_>>());
        for learner in self.membership.members.iter().filter(|member| member.learner) {
            // `Unclaimed` leaves the learner's ID free for its new data directory to claim when it joins.
            members::put(&mut batch, &Member { joined: Joined::Unclaimed, ..learner.clone() });
            configuration = configuration.after(Change::Learner(learner.id)).ok_or(ConversionError::InvalidMembers)?;
        }

        let point = Point { conf_state: configuration.encode(), ..self.database.contents.point.clone() };
        batch.put(&Key::Meta(MetaKey::Applied), point.into_value());
        // etcd's data holds znodes only if etcdutl restored a snapshot that had them. As after any restore, their zxid
        // must move past those that clients may have seen.
        conclave_state::znode::mark_restored(&mut batch, Bump::By(0));
        engine.write(batch);
        Ok(())
    }
}

fn read_wal(paths: &EtcdPaths, applied: u64) -> Result<Wal, ConversionError> {
    let segments = paths.wal_segments()?;
    let last = segments.last().ok_or_else(|| ConversionError::NoWal(paths.wal()))?;
    let mut wal = Wal::new(applied);
    for path in &segments {
        let file = File::open(path).map_err(io_error(path))?;
        let is_last = path == last;
        wal.read_segment(file, is_last).map_err(invalid(path))?;
    }
    Ok(wal)
}

/// Returns the newest `.snap` file that can be decoded and that `is_wanted` accepts, or else an empty snapshot.
fn newest_v2_snapshot(
    paths: &EtcdPaths,
    is_wanted: impl Fn(&V2Snapshot) -> bool,
) -> Result<V2Snapshot, ConversionError> {
    for path in files_with_extension(&paths.data_dir.join(etcd::SNAPSHOTS), "snap")?.iter().rev() {
        let bytes = fs::read(path).map_err(io_error(path))?;
        if let Some(snapshot) = V2Snapshot::decode(bytes.into())
            && is_wanted(&snapshot)
        {
            return Ok(snapshot);
        }
    }
    Ok(V2Snapshot::default())
}
