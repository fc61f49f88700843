//! Builds a member from the data directory of a stopped etcd member, next to etcd's files, which are only read.

use std::{
    error::Error,
    fmt::Display,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use conclave_node::datadir::{ETCD_DATABASE, ETCD_WAL, Identity, Origin, OriginKind, RestoreDir};
use conclave_state::{
    alarm,
    etcd_file::{Contents, EtcdFile, Membership, Wal, replay},
    members::{self, Change, Configuration, Joined, Member},
    state::{Point, State},
};
use conclave_storage::engine::{Batch, Engine, EngineOptions, Key, MetaKey};

use super::{
    Stage,
    data_dir::{make_log, now},
    locked_file::LockedFile,
};

/// An etcd member's verified database and WAL. etcd cannot start on them while this value lives.
pub struct EtcdDir {
    pub wal: Wal,
    pub membership: Membership,
    path: PathBuf,
    database: EtcdFile<LockedFile>,
    contents: Contents,
}

fn in_file<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}

impl EtcdDir {
    /// Reads and checks everything. `progress` receives the number of bytes read.
    ///
    /// # Errors
    /// Names the file that is missing, in use or corrupt.
    pub fn open(path: &Path, wal_dir: Option<&Path>, progress: &mut dyn FnMut(Stage, u64)) -> Result<Self, String> {
        let db = path.join(ETCD_DATABASE);
        let file = File::open(&db).map_err(in_file(&db))?;
        let Some(file) = LockedFile::try_shared(file) else {
            return Err(in_file(&db)("etcd is still running on it"));
        };
        let mut database = EtcdFile::open(file, true).map_err(in_file(&db))?;
        let contents = database.check(&mut |bytes| progress(Stage::Checking, bytes)).map_err(in_file(&db))?;
        let wal = read_wal(wal_dir.unwrap_or(&path.join(ETCD_WAL)), database.consistent_index())?;
        let membership = Membership::read(&mut database, &wal).map_err(in_file(&db))?;
        let (_, member) = wal.ids();
        if contents.alarms.iter().any(|alarm| (alarm.kind, alarm.member) == (alarm::Kind::CORRUPT, member)) {
            return Err(in_file(&db)("etcd has raised a CORRUPT alarm for this member"));
        }
        Ok(Self { wal, membership, path: path.to_owned(), database, contents })
    }

    /// Creates the member as the cluster's first voter. The other members keep their IDs and join like added ones.
    /// The Raft log goes to `log_dir` if one is given. Returns the number of replayed WAL entries.
    ///
    /// # Errors
    /// If a file cannot be read or written. The directory is then marked unfinished, and the conversion can be repeated.
    pub fn convert(
        mut self,
        options: &EngineOptions,
        log_dir: Option<&Path>,
        progress: &mut dyn FnMut(Stage, u64),
    ) -> Result<usize, Box<dyn Error>> {
        let building = RestoreDir::begin(&self.path)?;
        log_dir.map_or(Ok(()), |log_dir| building.link_log(log_dir))?;
        let engine = building.open_store(&conclave_disk::RocksDb, options)?;
        self.database.load(&engine, &mut |bytes| progress(Stage::Writing, bytes))?;
        self.write_members(&engine)?;
        let mut state = State::open(engine.clone());
        state.set_watched(false);
        let replayed = replay(&mut state, &self.contents, &self.wal)?;
        let Point { index, term, revision, compacted, .. } =
            Point::of_view(&engine.view()).expect("every entry was applied in full");
        engine.flush();
        drop((state, engine));

        let ((cluster, member), incarnation) = (self.wal.ids(), rand::random());
        make_log(&building.log_dir(), incarnation, (index, term), term)?;
        let (how, by) = (OriginKind::Restored { snapshot: self.contents.digest }, env!("CARGO_PKG_VERSION").to_owned());
        let origin =
            Origin { how, cluster, index, term, revision, began: revision, compacted, unix_seconds: now(), by };
        // The first voter greets no other member: they cannot start before it has admitted them.
        building.finish(&Identity {
            origin: Some(origin),
            initialised: true,
            ..Identity::new(cluster, member, incarnation)
        })?;
        Ok(replayed)
    }

    fn write_members(&self, engine: &Engine) -> Result<(), &'static str> {
        let (_, own) = self.wal.ids();
        let (mut batch, mut configuration) = (Batch::new(engine.view()), Configuration::of_voters(&[own]));
        self.membership.removed.iter().for_each(|id| members::remove(&mut batch, *id));
        for member in &self.membership.members {
            if member.id == own {
                members::put(&mut batch, &Member { learner: false, ..member.clone() });
                members::put_initial_members(&mut batch, &[member.address()]);
            } else {
                members::put(&mut batch, &Member { joined: Joined::Unclaimed, ..member.clone() });
                configuration = configuration.after(Change::Learner(member.id)).ok_or("a member is listed twice")?;
            }
        }
        let point = Point { conf_state: configuration.encode(), ..self.contents.point.clone() };
        batch.put(&Key::Meta(MetaKey::Applied), point.into_value());
        // Znodes can only come from a snapshot that etcdutl has restored.
        conclave_state::znode::mark_restored(&mut batch, 0);
        engine.write(batch);
        Ok(())
    }
}

fn read_wal(dir: &Path, applied: u64) -> Result<Wal, String> {
    let mut segments = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.and_then(|all| all.map(|one| Ok(one?.path())).collect()).map_err(in_file(dir))?,
    };
    // SEQUENCE-INDEX.wal, with 16 hexadecimal digits each.
    segments.retain(|path| {
        path.file_name().is_some_and(|name| name.len() == 37) && path.extension() == Some("wal".as_ref())
    });
    segments.sort();
    let last = segments.last().ok_or("no WAL files found; set the --wal-dir that etcd used").map_err(in_file(dir))?;
    let mut wal = Wal::new(applied);
    for path in &segments {
        wal.read_segment(File::open(path).map_err(in_file(path))?, path == last).map_err(in_file(path))?;
    }
    Ok(wal)
}
